//! The view `keys`: a tree of keys, the value, history and lease of one key, and the changes of a prefix.
//!
//! ```text
//! reader     the reads of one request, with or without a quorum
//! tree       lists the children of a prefix
//! history    finds the versions of a key
//! deleted    finds the tombstones of a key or a prefix
//! missing    groups the tombstones of a prefix into deletions
//! undo       the command that undoes a deletion
//! value      lays out a value, or the differences between two
//! changes    finds the changes of a key or a prefix
//! html       the data of the templates
//! ```
//!
//! The route `keys` is the page. `keys.js` fetches the other routes, which are fragments. Only `keys-value` sends
//! a value to the page. The view uses only the etcd API, so it works with etcd and with all releases.

mod changes;
mod deleted;
mod history;
mod html;
mod missing;
mod reader;
mod short_watch;
mod tree;
mod undo;
mod value;

use std::rc::Rc;

use bytes::Bytes;
use quorate_base::text::unquote;
use quorate_logic::mvcc::prefix_range;
use quorate_proto::etcdserverpb::RangeRequest;

use self::deleted::{Effort, Search};
use self::history::{Start, Version};
use self::reader::{COMPACTED, DENIED, Reader, TOO_LARGE};
use self::tree::{Children, KEY_BYTES_MAX, SEPARATOR};
use self::undo::Undo;
use self::value::Format;
use super::name::Name;
use super::problem::ProblemKind;
use super::reply::render;
use super::{Cluster, Problem, Reply, Request};
use crate::client::CallError;
use crate::yaml::Secrets;

/// A typed text that is a live prefix counts as a deleted key only for this many revisions after the deletion.
const LIVE_PREFIX_REVISIONS_MAX: i64 = 500;

/// The parameters of all routes. A missing parameter is empty or 0.
struct Query {
    prefix: Bytes,
    has_prefix: bool,
    key: Bytes,
    /// The start of a page of children, behind the prefix.
    from: Bytes,
    /// The prefix or key that the user has typed.
    find: Bytes,
    revision: i64,
    /// The `create_revision` of the generation before which a page of versions begins.
    before: i64,
    /// The effort for the deleted keys of a prefix that also has live keys.
    effort: Effort,
    lease: i64,
    format: Option<Format>,
    is_diff: bool,
    secrets: Secrets,
    /// The start of a page of a value.
    line: usize,
}

impl Query {
    fn of(request: &Request) -> Result<Self, Problem> {
        let bytes = |name| request.bytes(name).unwrap_or_default();
        let query = Self {
            prefix: bytes("prefix"),
            has_prefix: request.bytes("prefix").is_some(),
            key: bytes("key"),
            from: bytes("from"),
            find: unescape(bytes("find")),
            revision: request.parsed("rev")?.unwrap_or(0).max(0),
            before: request.parsed("before")?.unwrap_or(0),
            effort: request.bytes("whole").map_or(Effort::Brief, |_| Effort::Full),
            lease: request.parsed("lease")?.unwrap_or(0),
            format: Format::ALL.into_iter().find(|format| bytes("format") == format.name()),
            is_diff: request.bytes("diff").is_some(),
            secrets: request.bytes("secrets").map_or(Secrets::Hidden, |_| Secrets::Shown),
            line: request.parsed("line")?.unwrap_or(0),
        };
        if [&query.prefix, &query.key, &query.find].iter().any(|it| it.len() > KEY_BYTES_MAX) {
            return Err(Problem::bad_request("Read keys above 16 KiB with `quorate ctl get`."));
        }
        Ok(query)
    }
}

/// Reads a key as the page shows it, also without its quotes. Any other text stands for its own bytes.
fn unescape(typed: Bytes) -> Bytes {
    let whole = |quoted: &str| match unquote(quoted)? {
        (bytes, "") => Some(Bytes::from(bytes)),
        _ => None,
    };
    let text = str::from_utf8(&typed).ok();
    text.and_then(|text| whole(text).or_else(|| whole(&format!("\"{text}\"")))).unwrap_or(typed)
}

pub(super) async fn serve(cluster: &Rc<Cluster>, request: &Request) -> Result<Reply, Problem> {
    match request.route() {
        "keys.css" => return Ok(Reply::css(include_str!("../assets/keys.css"))),
        "keys.js" => return Ok(Reply::script(include_str!("../assets/keys.js"))),
        _ => {}
    }
    let query = Query::of(request)?;
    let read = async |client: &_| {
        let reader = Reader::new(client);
        let html = match request.route() {
            "keys" => return Ok(Reply::page("Keys", page(cluster, &reader, &query).await?)),
            "keys-children" => children(&reader, &query).await?,
            "keys-key" => details(cluster, &reader, &query.key, query.revision).await?,
            "keys-history" => versions(&reader, &query).await?,
            "keys-value" => value(&reader, &query).await?,
            "keys-lease" => lease_keys(&reader, &query).await?,
            "keys-changes" => changes(&reader, &query).await?,
            _ => return Ok(Problem::not_found("The console has no such page.").into()),
        };
        Ok(Reply::fragment(format!("<div data-stale=\"{}\">{html}</div>", reader.is_stale())))
    };
    cluster.with_client(read).await
}

async fn page(cluster: &Cluster, reader: &Reader<'_>, query: &Query) -> Result<String, CallError> {
    // A user may be allowed to read only one of the two cards, so each card shows its own denial.
    let denial = |error: CallError| {
        let problem = cluster.explain(&error);
        if problem.kind != ProblemKind::NoPermission {
            return Err(error);
        }
        let remedy = "The user's roles cannot be read without a quorum. Type a prefix that the user may read.";
        Ok(if reader.is_stale() { problem.if_denied(remedy) } else { problem })
    };

    // Choose the key and the prefix.
    let mut key = query.key.clone();
    let mut prefix = query.prefix.clone();
    let mut revision = query.revision;
    if !query.find.is_empty() {
        match typed_key(reader, &query.find).await {
            Some(seen_at) => {
                key = query.find.clone();
                revision = seen_at;
            }
            None => prefix = query.find.clone(),
        }
    }
    let begins_at_key = !key.is_empty() && !query.has_prefix;
    if begins_at_key {
        prefix = key.slice(..tree::parent_len(&key));
    }

    // List the prefix. Among many siblings, the list begins at the key.
    let mut listed = tree::children(reader, &prefix, &prefix).await;
    let lacks_key = |page: &Children| page.next.as_ref().is_some_and(|next| *next <= key);
    let mut has_earlier = false;
    if begins_at_key && listed.as_ref().is_ok_and(lacks_key) {
        let from_key = tree::children(reader, &prefix, &key).await?;
        has_earlier = !from_key.rows.is_empty();
        if has_earlier {
            listed = Ok(from_key);
        }
    }
    let deleted = match &listed {
        Ok(children) => Some(deleted_keys(cluster, reader, &prefix, children, query.effort).await),
        Err(_) => None,
    };
    let rows = match listed {
        Ok(children) => Ok(html::Rows::new(&prefix, &children)),
        Err(error) => Err(denial(error)?.if_denied("Type a prefix that this user may read.")),
    };

    let details = match key.is_empty() {
        true => None,
        false => Some(match details(cluster, reader, &key, revision).await {
            Ok(html) => html,
            Err(error) => render(&denial(error)?),
        }),
    };
    Ok(render(&html::Page {
        crumbs: html::crumbs(&prefix),
        prefix: &prefix,
        key: &key,
        has_earlier,
        rows,
        deleted,
        details,
        is_stale: reader.is_stale(),
    }))
}

async fn deleted_keys<'a>(
    cluster: &'a Cluster,
    reader: &Reader<'_>,
    prefix: &'a Bytes,
    children: &Children,
    effort: Effort,
) -> html::DeletedKeys<'a> {
    let effort = if children.rows.is_empty() { Effort::Full } else { effort };
    // A watch needs the permission for its whole range.
    let is_denied = children.is_partial;
    let missing = if is_denied { None } else { missing::find(reader, prefix, effort).await };
    html::DeletedKeys { prefix, missing, is_denied, effort, variables: cluster.variables() }
}

/// Returns `None` if a typed text is only a prefix. Returns 0 for a key, and its last revision for a deleted key.
async fn typed_key(reader: &Reader<'_>, text: &Bytes) -> Option<i64> {
    if text.ends_with(&[SEPARATOR]) {
        return None;
    }
    if history::version(reader, text, 0).await.ok()?.is_some() {
        return Some(0);
    }

    // A prefix without its last separator is rarely a key too, so its list does not wait for the whole history.
    let (key, range_end) = prefix_range(Bytes::from([&text[..], &[SEPARATOR]].concat()));
    let count = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    let is_live_prefix = reader.range(count).await.is_ok_and(|found| found.count > 0);
    let revisions_max = if is_live_prefix { LIVE_PREFIX_REVISIONS_MAX } else { i64::MAX };
    Some(deleted::of_key(reader, text, revisions_max).await.revision()? - 1)
}

async fn children(reader: &Reader<'_>, query: &Query) -> Result<String, CallError> {
    let from = [&query.prefix[..], &query.from].concat().into();
    let children = tree::children(reader, &query.prefix, &from).await?;
    Ok(render(&html::Rows::new(&query.prefix, &children)))
}

/// Describes a key. If the key does not exist, its history begins before its latest deletion.
///
/// If `seen_at` is a revision before that generation of the key, the history begins there instead.
async fn details(
    cluster: &Cluster,
    reader: &Reader<'_>,
    key: &Bytes,
    mut seen_at: i64,
) -> Result<String, CallError> {
    let mut history = history::page(reader, key, Start::At(0)).await?;
    let current = history.versions.first().copied();
    let mut search = Search::Nothing { compacted_at: 0 };
    let mut undo = None;
    if current.is_none() {
        search = deleted::of_key(reader, key, i64::MAX).await;
        if let Search::Found(deleted_at) = search {
            let obstacle = undo::obstacle(reader, key, deleted_at).await?;
            undo = Some(obstacle.map_or_else(|| Ok(Undo::of_key(key, deleted_at)), Err));
            history = history::page(reader, key, Start::At(deleted_at - 1)).await?;
            let is_earlier = |last: &Version| (1..last.numbers.create_revision).contains(&seen_at);
            if !history.versions.first().is_some_and(is_earlier) {
                seen_at = deleted_at - 1;
            }
        }
        let is_listed = search.revision().is_some_and(|deleted_at| deleted_at - 1 == seen_at);
        if seen_at > 0 && !is_listed {
            history = history::page(reader, key, Start::At(seen_at)).await?;
        }
    }
    let lease = match current.map(|version| version.numbers.lease) {
        // The other facts are useful without the time to live, which only a leader knows.
        Some(id) if id != 0 && !reader.is_stale() => reader.lease(id, false).await.ok(),
        _ => None,
    };
    let versions = html::Versions::new(key, history);
    let name = Name::of_key_with_limit(key, html::TITLE_BYTES_MAX);
    let variables = cluster.variables();
    Ok(render(&html::Details { name, current, seen_at, search, undo, variables, lease, versions }))
}

async fn versions(reader: &Reader<'_>, query: &Query) -> Result<String, CallError> {
    let start =
        if query.before > 0 { Start::Before(query.before) } else { Start::At(query.revision) };
    let history = history::page(reader, &query.key, start).await?;
    Ok(render(&html::Versions::new(&query.key, history)))
}

async fn value(reader: &Reader<'_>, query: &Query) -> Result<String, CallError> {
    let read = async |revision| match history::with_value(reader, &query.key, revision).await {
        Err(error) if error.is_caused_by(COMPACTED) => Ok(None),
        result => result,
    };
    let Some(new) = read(query.revision).await? else {
        return Ok(render(&html::GoneValue { key: &query.key }));
    };
    // The page may have been open for a long time, so a value that it offers as current may be outdated by now.
    let current = history::version(reader, &query.key, 0).await?;
    let old = if query.is_diff { read(new.numbers.mod_revision - 1).await? } else { None };
    if query.is_diff && old.is_none() {
        return Ok(html::note("The version before is gone: the store has been compacted."));
    }
    let old = old.as_ref().map(|old| &old.value[..]);
    Ok(render(&html::Value {
        key: &query.key,
        revision: query.revision,
        mod_revision: new.numbers.mod_revision,
        current_mod_revision: current.map(|current| current.numbers.mod_revision),
        bytes: new.value.len() as u64,
        is_diff: query.is_diff,
        is_equal: old == Some(&new.value[..]),
        is_continued: query.line > 0,
        listing: value::listing(&new.value, old, query.format, query.secrets, query.line),
    }))
}

async fn lease_keys(reader: &Reader<'_>, query: &Query) -> Result<String, CallError> {
    Ok(match reader.lease(query.lease, true).await {
        Ok(lease) if lease.ttl < 0 => html::note("The lease has expired or was revoked."),
        Ok(lease) => render(&html::LeaseKeys::new(lease.keys, &query.key)),
        Err(error) if error.is_caused_by(TOO_LARGE) => {
            html::note("The lease has too many keys to list here.")
        }
        Err(error) if error.is_caused_by(DENIED) => {
            html::note("The lease has keys that this user may not read.")
        }
        Err(error) => return Err(error),
    })
}

async fn changes(reader: &Reader<'_>, query: &Query) -> Result<String, CallError> {
    let (key, range_end) = match query.key.is_empty() {
        true => prefix_range(query.prefix.clone()),
        false => (query.key.clone(), Bytes::new()),
    };
    let changes = changes::since(reader, key, range_end, query.revision).await?;
    Ok(render(&html::ChangeList { changes }))
}
