//! The view `space`: the parts of a prefix as a treemap and a table, its notable keys, and its quotas.
//!
//! Each page makes a member scan its index, or reads all keys of an etcd. So the view refreshes only on request.

use std::cmp::Reverse;

use askama::Template;
use bytes::Bytes;
use quorate_base::text::{counted, grouped, percent, size};
use quorate_logic::usage::{level_end, size_bytes, without};
use quorate_proto::insightpb::{KeyUsage, PrefixUsage, UsageRequest, UsageTotals};

use super::name::Name;
use super::problem::ProblemKind;
use super::quotas::{Gauge, Quotas};
use super::reply::render;
use super::request::encode;
use super::treemap::{self, Tile};
use super::{Cluster, Problem, Reply, Request};
use crate::client::usage::{self, Source, Usage};

const SEPARATOR: &[u8] = b"/";
/// Smaller parts would be too small to see. They are added up.
const PARTS_MAX: usize = 40;
const LISTED_KEYS_MAX: usize = 8;
/// Without a prefix in its address, the view skips up to two levels that have only one part, like `/registry/`.
const START_DEPTH: u32 = 3;
const START_PREFIXES_MAX: u32 = 1000;
const SKIPPED_SHARE_MIN: f64 = 0.99;
const PART_NAME_BYTES_MAX: usize = 120;

#[derive(Template)]
#[template(path = "space.html")]
struct Space {
    scope: Scope,
    report: Result<Report, Problem>,
    quotas: Quotas,
}

/// The keys that the page covers.
struct Scope {
    prefix: Bytes,
    separator: Bytes,
}

struct Report {
    usage: Usage,
    totals: UsageTotals,
    /// The largest first, and then the sums of the unlisted ones. Together they are the whole prefix.
    parts: Vec<Part>,
}

/// A prefix one level below, a key at this level, or the sum of the unlisted ones.
struct Part {
    name: Name,
    /// A sum has no link.
    link: Option<String>,
    totals: UsageTotals,
    tile: Tile,
}

struct Link {
    name: Name,
    href: String,
}

pub(super) async fn serve(cluster: &Cluster, request: &Request) -> Result<Reply, Problem> {
    let prefix = request.bytes("prefix");
    let separator = request.bytes("separator").filter(|separator| !separator.is_empty());
    let is_start = prefix.is_none();
    let mut scope = Scope {
        prefix: prefix.unwrap_or_default(),
        separator: separator.unwrap_or(SEPARATOR.into()),
    };
    let request = UsageRequest {
        prefix: scope.prefix.clone(),
        separator: scope.separator.clone(),
        depth: if is_start { START_DEPTH } else { 1 },
        prefix_limit: if is_start { START_PREFIXES_MAX } else { PARTS_MAX as u32 },
        key_limit: PARTS_MAX as u32,
        serializable: cluster.lacks_quorum(),
    };
    quorate_logic::usage::check(&request)
        .map_err(|error| Problem::bad_request(error.to_string()))?;

    let usage = cluster.with_client(async |client| usage::read(client, &request, drop).await);
    let (usage, quotas) = tokio::join!(usage, Quotas::read(cluster, &request.prefix));
    let report =
        usage.map(|usage| Report::new(usage, &mut scope, request.depth)).map_err(|problem| {
            problem.if_denied("Type a prefix of which this user may read all keys.")
        });

    let space = Space { scope, report, quotas };
    let page = Reply::page("Space", render(&space));
    Ok(match &space.report {
        Ok(_) => page,
        // Another scan would burden a store that is already too slow for one.
        Err(problem) if problem.kind == ProblemKind::Failed => page.with_problem(problem).still(),
        Err(problem) => page.with_problem(problem),
    })
}

impl Scope {
    fn href(&self, prefix: &[u8]) -> String {
        match &self.separator[..] {
            SEPARATOR => format!("space?prefix={}", encode(prefix)),
            separator => format!("space?prefix={}&separator={}", encode(prefix), encode(separator)),
        }
    }

    /// Returns a link for each level, from all keys down to the prefix.
    fn crumbs(&self) -> Vec<Link> {
        let mut crumbs = vec![Link { name: Name::new(b"All keys"), href: self.href(b"") }];
        let mut start = 0;
        while start < self.prefix.len() {
            let end = level_end(&self.prefix, start, &self.separator).unwrap_or(self.prefix.len());
            let name = Name::of_key_with_limit(&self.prefix[start..end], PART_NAME_BYTES_MAX);
            crumbs.push(Link { name, href: self.href(&self.prefix[..end]) });
            start = end;
        }
        crumbs
    }

    /// Returns a name without the prefix, unless nothing would be left.
    fn relative(&self, name: &[u8]) -> Name {
        let rest = name.strip_prefix(&self.prefix[..]).filter(|rest| !rest.is_empty());
        Name::of_key_with_limit(rest.unwrap_or(name), PART_NAME_BYTES_MAX)
    }
}

impl Report {
    /// Moves `scope` to the prefix that the report shows.
    fn new(usage: Usage, scope: &mut Scope, depth: u32) -> Self {
        let prefixes = &usage.response.prefixes;
        let empty = PrefixUsage { prefix: scope.prefix.clone(), ..PrefixUsage::default() };
        let mut root = prefixes.first().unwrap_or(&empty);
        // The first child of a prefix follows it in the list.
        for child in prefixes.iter().take(depth as usize).skip(1) {
            let is_only_child =
                root.child_count == 1 && child.depth.checked_sub(1) == Some(root.depth);
            let share = prefix_bytes(child) as f64 / prefix_bytes(root) as f64;
            if !is_only_child || share < SKIPPED_SHARE_MIN {
                break;
            }
            root = child;
        }
        scope.prefix = root.prefix.clone();

        let mut parts = parts(&usage, root, scope);
        parts.retain(|part| size_bytes(&part.totals) > 0);
        let sizes = Vec::from_iter(parts.iter().map(|part| size_bytes(&part.totals)));
        for (part, tile) in parts.iter_mut().zip(treemap::layout(&sizes)) {
            part.tile = tile;
        }
        Self { totals: root.totals.unwrap_or_default(), parts, usage }
    }

    fn key_lists<'a>(&'a self, scope: &Scope) -> [(&'static str, Vec<&'a KeyUsage>); 2] {
        let listed = |keys: &'a [KeyUsage]| {
            let in_scope = keys.iter().filter(|key| key.key.starts_with(&scope.prefix));
            in_scope.take(LISTED_KEYS_MAX).collect()
        };
        let response = &self.usage.response;
        [
            ("Largest keys", listed(&response.largest_keys)),
            ("Most rewritten keys", listed(&response.rewritten_keys)),
        ]
    }

    fn quota_bytes(&self) -> u64 {
        self.usage.response.quota_bytes
    }

    /// Returns the size that counts against the quota of the whole store, if the parts lack the history.
    fn file(&self) -> Option<Gauge> {
        let used = self.usage.store_with_unlisted_history()?.file_bytes;
        let limit = Some(self.quota_bytes()).filter(|bytes| *bytes > 0);
        Some(Gauge { used, limit, show: size })
    }

    fn share(&self, totals: &UsageTotals) -> String {
        percent(size_bytes(totals), size_bytes(&self.totals))
    }

    fn history(&self, totals: &UsageTotals) -> String {
        if self.usage.has_history() { size(totals.history_bytes) } else { "?".to_owned() }
    }
}

fn prefix_bytes(prefix: &PrefixUsage) -> u64 {
    size_bytes(&prefix.totals.unwrap_or_default())
}

fn parts(usage: &Usage, root: &PrefixUsage, scope: &Scope) -> Vec<Part> {
    let part = |name, link, totals| Part { name, link, totals, tile: Tile::default() };
    let mut parts = Vec::new();

    // The listed prefixes one level below.
    let mut unlisted = without(root.totals.unwrap_or_default(), root.direct.unwrap_or_default());
    let is_child = |it: &&PrefixUsage| {
        it.depth.checked_sub(1) == Some(root.depth) && it.prefix.starts_with(&root.prefix)
    };
    for child in usage.response.prefixes.iter().filter(is_child).take(PARTS_MAX) {
        let totals = child.totals.unwrap_or_default();
        unlisted = without(unlisted, totals);
        parts.push(part(scope.relative(&child.prefix), Some(scope.href(&child.prefix)), totals));
    }
    let unlisted_count = root.child_count.saturating_sub(parts.len() as u64);

    // The keys at this level, as far as the two lists of keys name them.
    let mut keys =
        Vec::from_iter(usage.response.largest_keys.iter().chain(&usage.response.rewritten_keys));
    keys.retain(|it| {
        it.key.starts_with(&root.prefix)
            && level_end(&it.key, root.prefix.len(), &scope.separator).is_none()
    });
    let mut other_keys = root.direct.unwrap_or_default();
    for (_, key) in keys.iter().enumerate().filter(|(at, key)| !keys[..*at].contains(key)) {
        let totals = key.totals.unwrap_or_default();
        other_keys = without(other_keys, totals);
        parts.push(part(scope.relative(&key.key), Some(key_href(key)), totals));
    }

    parts.sort_by_key(|part| Reverse(size_bytes(&part.totals)));
    let other_keys_name = match other_keys.keys {
        0 => "deleted keys".to_owned(),
        keys => counted(keys, "other key", "other keys"),
    };
    let unlisted_name = counted(unlisted_count, "other prefix", "other prefixes");
    parts.push(part(Name::new(unlisted_name.as_bytes()), None, unlisted));
    parts.push(part(Name::new(other_keys_name.as_bytes()), None, other_keys));
    parts
}

/// The response has only the start of a long key, which can serve as a prefix.
fn key_href(key: &KeyUsage) -> String {
    let parameter = if key.key_bytes > key.key.len() as u64 { "prefix" } else { "key" };
    format!("keys?{parameter}={}", encode(&key.key))
}

/// Returns the share of the live bytes in percent.
fn live_percent(totals: &UsageTotals) -> f64 {
    100.0 * totals.live_bytes as f64 / size_bytes(totals).max(1) as f64
}

/// Returns bytes as the value of an input. An input cannot hold binary data or line breaks, and stays empty then.
fn typed(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).ok().filter(|text| Name::new(bytes).text == *text).unwrap_or_default()
}
