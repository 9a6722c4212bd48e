//! Lists the children of a prefix in pages, by a skip-scan.
//!
//! The scan reads a batch of keys without values. If the batch ends inside a child, the scan counts the rest of that
//! child and continues behind it. So a page costs about two requests a row, however many keys the store has.
//!
//! ```text
//! batch 1   a   b/1  b/2 .. b/99     count b/100 .. b/999999     rows: a, b/
//! batch 2   c   d/1                                              rows: c, d/
//! ```
//!
//! Each range also counts the keys up to its end. Quorate takes that number from the inner nodes of its index, but only
//! near the current revision. So the scan pins no revision. etcd walks all those keys, so later batches get a nearer
//! end (a [`Window`]), and a page has a time limit.

use std::time::Duration;

use bytes::Bytes;
use quorate_logic::mvcc::prefix_range;
use quorate_proto::authpb::Permission;
use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb::{AuthRoleGetRequest, AuthUserGetRequest, RangeRequest};
use tokio::time::Instant;

use super::reader::{DENIED, Found, Reader, TOO_LARGE};
use crate::client::{CallError, Connection, FailoverClient};

pub(super) const SEPARATOR: u8 = b'/';
const PAGE_ROWS_MAX: usize = 100;
/// A window narrows if it holds more children of the size of the last child.
const WINDOW_ROWS_MAX: u64 = 16;
/// Counts from the first batch. A page ends with the first row that is complete after this time.
const PAGE_TIME: Duration = Duration::from_millis(300);
/// With every byte percent-encoded, a key of this length still fits the 64 KiB of a URL.
pub(super) const KEY_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Key {
        mod_revision: i64,
    },
    /// All keys with a prefix that ends in the separator.
    Prefix,
    /// All keys that are longer than [`KEY_BYTES_MAX`], and share that many bytes.
    LongKeys,
}

#[derive(Debug)]
pub(super) struct Child {
    /// The key or the prefix, from its first byte.
    pub(super) path: Bytes,
    pub(super) kind: Kind,
    pub(super) keys: u64,
}

#[derive(Debug, Default)]
pub(super) struct Children {
    pub(super) rows: Vec<Child>,
    /// The start of the next page. That page can be empty if this one reached its time limit.
    pub(super) next: Option<Bytes>,
    /// The number of keys from the start of this page to the end of the prefix, unless the list is partial.
    pub(super) keys_left: u64,
    /// Whether the user may read only some keys of the prefix.
    pub(super) is_partial: bool,
}

/// The keys from `start` up to `end`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    start: Bytes,
    end: End,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Never,
}

impl Span {
    /// Converts `key` and `range_end` of the API.
    fn from_wire((start, range_end): (Bytes, Bytes)) -> Self {
        let end = match &range_end[..] {
            b"" => End::Before(successor(&start)),
            b"\0" => End::Never,
            _ => End::Before(range_end),
        };
        Self { start, end }
    }

    fn is_empty(&self) -> bool {
        matches!(&self.end, End::Before(end) if *end <= self.start)
    }

    fn request(&self) -> RangeRequest {
        let range_end = match &self.end {
            End::Before(end) => end.clone(),
            End::Never => Bytes::from_static(b"\0"),
        };
        RangeRequest { key: self.start.clone(), range_end, ..RangeRequest::default() }
    }
}

/// Returns the length of `path` up to its last separator.
pub(super) fn parent_len(path: &[u8]) -> usize {
    path.iter().rposition(|&byte| byte == SEPARATOR).map_or(0, |at| at + 1)
}

/// Returns the least key above `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

impl Child {
    fn of(key: &Bytes, prefix_len: usize, mod_revision: i64) -> Self {
        let head = &key[..key.len().min(KEY_BYTES_MAX)];
        let separator = head.iter().skip(prefix_len).position(|&byte| byte == SEPARATOR);
        let (len, kind) = match separator {
            Some(at) => (prefix_len + at + 1, Kind::Prefix),
            None if head.len() < key.len() => (head.len(), Kind::LongKeys),
            None => (key.len(), Kind::Key { mod_revision }),
        };
        // A copy, so that a row does not keep a whole response in memory.
        Self { path: Bytes::copy_from_slice(&key[..len]), kind, keys: 1 }
    }

    fn span(&self) -> Span {
        let end = Span::from_wire(prefix_range(self.path.clone())).end;
        match self.kind {
            Kind::Key { .. } => Span::from_wire((self.path.clone(), Bytes::new())),
            Kind::Prefix => Span { start: self.path.clone(), end },
            Kind::LongKeys => Span { start: successor(&self.path), end },
        }
    }
}

/// Returns the page of the children of `prefix` that begins at the key `from`.
///
/// If the user may not read the whole prefix, the page has the keys that the user's roles allow.
pub(super) async fn children(
    reader: &Reader<'_>,
    prefix: &Bytes,
    from: &Bytes,
) -> Result<Children, CallError> {
    let mut whole = Span::from_wire(prefix_range(prefix.clone()));
    whole.start = whole.start.max(from.clone());
    let denied = match scan(reader, prefix.len(), std::slice::from_ref(&whole)).await {
        Err(error) if error.is_caused_by(DENIED) => error,
        result => return result,
    };
    let permissions = permissions(reader.client).await.unwrap_or_default();
    let spans = readable_spans(permissions, &whole);
    let is_first_page = from <= prefix;
    if spans.is_empty() && is_first_page {
        return Err(denied);
    }
    Ok(Children { is_partial: true, ..scan(reader, prefix.len(), &spans).await? })
}

/// Each batch moves the start of a span forward, and the time limit ends a page.
async fn scan(
    reader: &Reader<'_>,
    prefix_len: usize,
    spans: &[Span],
) -> Result<Children, CallError> {
    let mut page = Children::default();
    let mut window = Window { prefix_len, depth: 0, widening: 1 };
    let mut deadline = None;
    for mut rest in spans.iter().cloned() {
        while !rest.is_empty() {
            let is_late = deadline.is_some_and(|deadline| Instant::now() > deadline);
            let is_complete = |last: &Child| last.span().end <= End::Before(rest.start.clone());
            if is_late && page.rows.last().is_some_and(is_complete) {
                page.next = Some(rest.start);
                return Ok(page);
            }

            // Group the keys of a batch.
            let span = window.cut(&rest);
            let batch = read_batch(reader, &span).await?;
            deadline.get_or_insert_with(|| Instant::now() + PAGE_TIME);
            page.add(&batch, prefix_len);
            if page.next.is_some() {
                return Ok(page);
            }

            // Skip the other keys of the last child.
            let mut end = span.end;
            let last_key = batch.kvs.last().filter(|_| batch.more);
            if let Some((last_key, last)) = last_key.zip(page.rows.last_mut()) {
                end = end.min(last.span().end);
                let skipped = Span { start: successor(&last_key.key), end: end.clone() };
                if !skipped.is_empty() {
                    let count = RangeRequest { count_only: true, ..skipped.request() };
                    last.keys += reader.range(count).await?.count;
                }
            }
            window.adapt(&batch, &page.rows);
            let End::Before(next) = end else { break };
            rest.start = next;
        }
    }
    Ok(page)
}

impl Children {
    /// Adds keys to the rows. Sets [`Self::next`] if the page is full.
    fn add(&mut self, batch: &Found, prefix_len: usize) {
        self.keys_left = self.keys_left.max(batch.count);
        for kv in &batch.kvs {
            let child = Child::of(&kv.key, prefix_len, kv.numbers.mod_revision);
            let is_full = self.rows.len() == PAGE_ROWS_MAX;
            match self.rows.last_mut() {
                Some(last) if last.path == child.path && last.kind == child.kind => last.keys += 1,
                _ if is_full => {
                    self.next = Some(child.span().start);
                    return;
                }
                _ => self.rows.push(child),
            }
        }
    }
}

/// Limits a batch to the keys that share some bytes with its start, so that the server counts fewer keys.
///
/// The scan continues at the end of each window. So any depth gives the same rows, and only the cost differs.
struct Window {
    prefix_len: usize,
    /// The shared bytes behind the prefix.
    depth: usize,
    /// The bytes that the window gives up at its end. They double with each empty window.
    widening: usize,
}

impl Window {
    fn cut(&self, rest: &Span) -> Span {
        let shared = rest.start.slice(..rest.start.len().min(self.prefix_len + self.depth));
        let end = Span::from_wire(prefix_range(shared)).end.min(rest.end.clone());
        Span { start: rest.start.clone(), end }
    }

    fn adapt(&mut self, batch: &Found, rows: &[Child]) {
        if !batch.kvs.is_empty() {
            self.widening = 1;
        }
        if !batch.more {
            self.depth = self.depth.saturating_sub(self.widening);
            self.widening = self.widening.saturating_mul(2);
            return;
        }
        let row_keys = rows.last().map_or(0, |last| last.keys).max(batch.kvs.len() as u64);
        if batch.count / WINDOW_ROWS_MAX > row_keys {
            // The next children probably share as many bytes as the last two.
            let shared = rows.last_chunk().map_or(0, |[first, second]| {
                first.path.iter().zip(&second.path).take_while(|(a, b)| a == b).count()
            });
            self.depth = shared.saturating_sub(self.prefix_len).max(self.depth + 1);
        }
    }
}

/// Reads one key more than a page has rows, or fewer if the keys are very long.
async fn read_batch(reader: &Reader<'_>, span: &Span) -> Result<Found, CallError> {
    let mut limit = PAGE_ROWS_MAX as i64 + 1;
    loop {
        match reader.range(RangeRequest { limit, keys_only: true, ..span.request() }).await {
            Err(error) if error.is_caused_by(TOO_LARGE) && limit > 1 => limit /= 10,
            result => return result,
        }
    }
}

/// Returns the permissions of the user's roles. Every user may read them, but needs a quorum and the user's name.
async fn permissions(client: &FailoverClient) -> Option<Vec<Permission>> {
    let user = AuthUserGetRequest { name: client.options.credentials.user_name()? };
    let call = async |member: Connection| member.auth().user_get(user.clone()).await;
    let mut permissions = Vec::new();
    for role in client.call("user get", call).await.ok()?.roles {
        let role = AuthRoleGetRequest { role };
        let call = async |member: Connection| member.auth().role_get(role.clone()).await;
        permissions.extend(client.call("role get", call).await.ok()?.perm);
    }
    Some(permissions)
}

/// Returns the readable parts of `whole`: ascending, and without overlaps.
fn readable_spans(permissions: Vec<Permission>, whole: &Span) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    for permission in permissions.into_iter().filter(|it| it.perm_type() != Type::Write) {
        let Span { start, end } = Span::from_wire((permission.key, permission.range_end));
        let span = Span { start: start.max(whole.start.clone()), end: end.min(whole.end.clone()) };
        if !span.is_empty() {
            spans.insert(spans.partition_point(|other| *other < span), span);
        }
    }
    spans.dedup_by(|span, previous| {
        let touches = End::Before(span.start.clone()) <= previous.end;
        if touches && span.end > previous.end {
            previous.end = span.end.clone();
        }
        touches
    });
    spans
}
