//! Range reads, in steps.
//!
//! A range in key order replies with the keys of each step at once, and ends when the limit is reached. A
//! range with another order must examine every key first. It sorts the keys as they
//! come, and then reads the rows of those that sort and limit leave. Only an order by value needs the rows
//! before.
//!
//! ```text
//! in key order       scan, reply   scan, reply  ..                   summary
//! another order      scan, sort    scan, sort   ..   reply, reply .. summary
//! ```
//!
//! Before the first step that replies, [`RangeRead::measure`] can find the size of the reply in the index.

use std::sync::Arc;

use bytes::Bytes;

use super::point::UnreadRows;
use super::sorted::Sorted;
use super::{Pin, ReadError, RowsSize, STEP_KEYS_MAX, View};
use crate::mvcc::index::Version;
use crate::mvcc::stored::{self, KeyValue, Numbers};
use crate::mvcc::{
    KeyRange, KeySpace, RangeEnd, RangeQuery, Revision, Rows, RowsError, Sort, SortTarget,
};

/// The reply to a range without its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeSummary {
    /// The number of keys in the range, regardless of limit and revision bounds.
    pub count: i64,
    /// Whether the limit left out keys.
    pub more: bool,
}

/// A range read in progress.
pub struct RangeRead {
    view: Arc<View>,
    pin: Arc<Pin>,
    query: RangeQuery,
    at: Revision,
    count: Count,
    /// Keys examined so far that exist at `at`.
    seen: i64,
    /// Keys among those that a range in key order has taken for its reply.
    taken: usize,
    /// Whether the limit has left out a key.
    is_cut: bool,
    /// The last key examined.
    after: Option<Bytes>,
    /// The result of [`RangeRead::next_keys`] for a step that could not read their rows.
    unread: Option<(Vec<FoundKey>, bool)>,
    /// Set after the first step of a measurement. The later steps keep no keys, so their bytes have no limit.
    is_measuring: bool,
    phase: Phase,
}

enum Phase {
    /// Scans keys, and replies with them at once.
    InOrder,
    /// Scans keys, and sorts them.
    Sort(Sorted),
    /// Replies with the sorted keys.
    Reply { summary: RangeSummary, rest: Sorted },
}

/// A key of the reply.
pub(super) struct FoundKey {
    pub(super) version: Version,
    /// The key if the reply is made from the index; else empty.
    pub(super) key: Bytes,
    /// The row, if the recent window had it or the sort has read it.
    pub(super) row: Option<Bytes>,
    /// The length of the key's row in the reply.
    pub(super) reply_bytes: usize,
}

impl View {
    /// Starts to read `query` as of `at` (inclusive). `pin` must pin `at.main` or an earlier revision.
    pub fn range(self: &Arc<Self>, query: RangeQuery, at: Revision, pin: Arc<Pin>) -> RangeRead {
        let by_key = Sort { target: SortTarget::Key, descending: false, limit_first: false };
        let is_by_key = query.sort.is_none_or(|sort| sort == by_key);
        let phase = match is_by_key {
            true => Phase::InOrder,
            false => Phase::Sort(Sorted::new(&query, limit(&query))),
        };
        // A read without a limit walks all its keys anyway. Counting them beforehand examines each change since `at`,
        // which takes quadratic time in a transaction that alternates between puts and ranges.
        let may_skip_keys = query.count_only || query.limit > 0;
        let count = if may_skip_keys { Count::NotStarted } else { Count::Unknown };
        RangeRead {
            view: self.clone(),
            pin,
            query,
            at,
            count,
            seen: 0,
            taken: 0,
            is_cut: false,
            after: None,
            unread: None,
            is_measuring: false,
            phase,
        }
    }
}

impl RangeRead {
    /// Reads on. Appends `mvccpb.KeyValue`s in wire form to `out`, without values if the query is
    /// `keys_only`. Returns the summary with the last step.
    ///
    /// # Errors
    /// As [`View::stored`]. A step that fails to read its rows appends nothing, and can be repeated.
    pub fn step(
        &mut self,
        rows: &dyn Rows,
        out: &mut Vec<Bytes>,
    ) -> Result<Option<RangeSummary>, ReadError> {
        let (found, is_last) = self.next_keys()?;
        let start = out.len();
        if self.reads_rows()
            && let Err(error) = append_rows(&found, rows, out)
        {
            out.truncate(start);
            self.unread = Some((found, is_last));
            return Err(self.pin.explain(error));
        }
        let summary = match &self.phase {
            Phase::InOrder => self.summary(),
            Phase::Reply { summary, .. } => *summary,
            Phase::Sort(_) => {
                return self.sort(found, out.split_off(start), is_last).map(|()| None);
            }
        };
        if !self.reads_rows() {
            out.extend(found.iter().map(FoundKey::without_value));
        }
        Ok(is_last.then_some(summary))
    }

    /// Returns whether the next step reads rows, and not only the index.
    pub fn reads_rows(&self) -> bool {
        match &self.phase {
            Phase::Sort(sorted) => sorted.is_by_value(),
            Phase::InOrder | Phase::Reply { .. } => !is_from_index(&self.query),
        }
    }

    /// Returns whether the next step sorts, and so appends nothing.
    pub fn is_sorting(&self) -> bool {
        matches!(self.phase, Phase::Sort(_))
    }

    /// Returns the memory of the sorted keys that are not in the reply yet.
    pub fn sorted_bytes(&self) -> usize {
        match &self.phase {
            Phase::InOrder => 0,
            Phase::Sort(sorted) | Phase::Reply { rest: sorted, .. } => sorted.memory_bytes(),
        }
    }

    /// Adds the next rows of the reply to `size`, without reading them. Returns the summary with the last step.
    ///
    /// [`RangeRead::step`] then begins with the first row. If one step was enough, it does not search the index again.
    ///
    /// # Errors
    /// `Compacted` if the pin has expired.
    ///
    /// # Panics
    /// While the read [is sorting](RangeRead::is_sorting).
    pub fn measure(&mut self, size: &mut RowsSize) -> Result<Option<RangeSummary>, ReadError> {
        assert!(!self.is_sorting(), "only the sort knows the keys of the reply");
        if let Phase::Reply { summary, rest } = &self.phase {
            *size = rest.size();
            return Ok(Some(*summary));
        }
        let (found, is_last) = self.scan()?;
        found.iter().for_each(|found| size.add(found.reply_bytes));
        if !is_last {
            self.is_measuring = true;
            return Ok(None);
        }
        let summary = self.summary();
        self.count = Count::Known(summary.count);
        if std::mem::take(&mut self.is_measuring) {
            self.rewind();
        } else {
            self.unread = Some((found, is_last));
        }
        Ok(Some(summary))
    }

    /// Frees the keys that [`RangeRead::measure`] has kept. The next step finds them again.
    pub fn rewind(&mut self) {
        self.seen = 0;
        self.taken = 0;
        self.after = None;
        self.unread = None;
    }

    /// Returns the keys of the next step, and whether they are the last of their phase.
    fn next_keys(&mut self) -> Result<(Vec<FoundKey>, bool), ReadError> {
        if let Some(unread) = self.unread.take() {
            return Ok(unread);
        }
        let Phase::Reply { rest, .. } = &mut self.phase else { return self.scan() };
        let key_space = self.view.read_pinned(&self.pin)?;
        let (mut found, mut bytes) = (Vec::new(), 0);
        while bytes < self.view.client_step_bytes()
            && found.len() < self.view.step_keys()
            && let Some(mut next) = rest.take_first()
        {
            if next.row.is_none() && !is_from_index(&self.query) {
                next.row = key_space.recent(next.version.revision).cloned();
            }
            bytes += next.reply_bytes;
            found.push(next);
        }
        Ok((found, rest.is_empty()))
    }

    /// Scans the next keys. Returns those that may be in the reply, and whether the scan is complete.
    fn scan(&mut self) -> Result<(Vec<FoundKey>, bool), ReadError> {
        if self.query.keys.end == RangeEnd::Single {
            return Ok((self.find_single()?, true));
        }
        let keys_wanted = self.keys_wanted();
        let reads_values = matches!(&self.phase, Phase::Sort(sorted) if sorted.is_by_value());
        let replies = !self.is_sorting() && !self.is_measuring;
        let Self { query, at, count, seen, is_cut, after, .. } = self;
        let key_space = self.view.read_pinned(&self.pin)?;
        if !count.step(&key_space, &query.keys, *at) {
            return Ok((Vec::new(), false));
        }
        let is_counted = count.known().is_some();
        if query.count_only && is_counted {
            return Ok((Vec::new(), true));
        }
        let bytes_max = self.view.client_step_bytes();
        let (mut found, mut bytes, mut is_complete) = (Vec::new(), 0, false);
        let visit = &mut |key: &[u8], version: &Version| {
            *seen += 1;
            if found.len() >= keys_wanted {
                // The scan goes on only to count the other keys, and to find one that the limit leaves out.
                *is_cut |= is_wanted(query, version);
                is_complete = is_counted && *is_cut;
                return !is_complete;
            }
            if is_wanted(query, version) {
                let next = FoundKey::new(&key_space, query, key, version);
                bytes += if replies || reads_values { next.reply_bytes } else { 0 };
                found.push(next);
            }
            bytes < bytes_max
        };
        let keys_max = self.view.step_keys();
        *after = key_space.index().walk(&query.keys, after.as_deref(), *at, keys_max, visit);
        let is_last = is_complete || after.is_none();
        self.taken += found.len();
        Ok((found, is_last))
    }

    fn find_single(&mut self) -> Result<Vec<FoundKey>, ReadError> {
        let key_space = self.view.read_pinned(&self.pin)?;
        let key = &self.query.keys.start;
        let version = key_space.index().at(key, self.at);
        self.seen = i64::from(version.is_some());
        let wanted = version.filter(|version| is_wanted(&self.query, version));
        let found = wanted.map(|version| FoundKey::new(&key_space, &self.query, key, &version));
        Ok(found.into_iter().collect())
    }

    /// Returns how many more keys can be in the reply.
    fn keys_wanted(&self) -> usize {
        match &self.phase {
            Phase::InOrder => {
                limit(&self.query).map_or(usize::MAX, |limit| limit.saturating_sub(self.taken))
            }
            Phase::Sort(sorted) => sorted.keys_wanted(),
            Phase::Reply { .. } => 0,
        }
    }

    fn summary(&self) -> RangeSummary {
        RangeSummary { count: self.count(), more: self.is_cut }
    }

    fn count(&self) -> i64 {
        self.count.known().unwrap_or(self.seen)
    }

    /// Adds keys to the sort. A sort by value also gets their `rows`.
    fn sort(
        &mut self,
        found: Vec<FoundKey>,
        rows: Vec<Bytes>,
        is_last: bool,
    ) -> Result<(), ReadError> {
        let count = self.count();
        let Phase::Sort(sorted) = &mut self.phase else { return Ok(()) };
        if sorted.is_by_value() {
            for (FoundKey { version, .. }, row) in found.into_iter().zip(rows) {
                let damaged = RowsError::Damaged(version.revision);
                let KeyValue { key, value, numbers } = stored::decode(&row).ok_or(damaged)?;
                let row =
                    if self.query.keys_only { stored::encode(&key, b"", numbers) } else { row };
                let reply_bytes = row.len();
                sorted.add(
                    FoundKey { version, key: Bytes::new(), row: Some(row), reply_bytes },
                    value,
                );
            }
        } else {
            // A slow client would keep the rows in memory after the recent window has evicted them.
            let without_rows = found.into_iter().map(|found| FoundKey { row: None, ..found });
            without_rows.for_each(|found| sorted.add(found, Bytes::new()));
        }
        if is_last {
            let rest = std::mem::replace(sorted, Sorted::new(&self.query, None));
            let summary = RangeSummary { count, more: rest.is_cut() };
            self.phase = Phase::Reply { summary, rest };
        }
        Ok(())
    }
}

fn append_rows(found: &[FoundKey], rows: &dyn Rows, out: &mut Vec<Bytes>) -> Result<(), RowsError> {
    let mut unread = UnreadRows::default();
    for FoundKey { version, row, .. } in found {
        unread.push(version.revision, row.clone(), out);
    }
    unread.read(rows, out)
}

impl FoundKey {
    fn new(key_space: &KeySpace, query: &RangeQuery, key: &[u8], version: &Version) -> Self {
        if is_from_index(query) {
            let reply_bytes = stored::encoded_len(key, b"", numbers_in_index(version));
            let key = Bytes::copy_from_slice(key);
            return Self { version: *version, key, row: None, reply_bytes };
        }
        let row = key_space.recent(version.revision).cloned();
        Self {
            version: *version,
            key: Bytes::new(),
            row,
            reply_bytes: version.stored_bytes as usize,
        }
    }

    /// Returns the row that the index alone can give.
    fn without_value(&self) -> Bytes {
        stored::encode(&self.key, b"", numbers_in_index(&self.version))
    }
}

/// etcd 3.7.3 omits the lease here. That is a regression: clients such as Vitess read leases from `keys_only` ranges.
fn numbers_in_index(version: &Version) -> Numbers {
    Numbers {
        create_revision: version.create_revision,
        mod_revision: version.revision.main,
        version: version.version,
        lease: version.lease,
    }
}

fn is_wanted(query: &RangeQuery, version: &Version) -> bool {
    !query.count_only && query.bounds.admits(version.revision.main, version.create_revision)
}

/// Returns whether the index has everything that the reply needs.
fn is_from_index(query: &RangeQuery) -> bool {
    query.keys_only && query.sort.is_none_or(|sort| sort.target != SortTarget::Value)
}

fn limit(query: &RangeQuery) -> Option<usize> {
    (query.limit > 0).then(|| usize::try_from(query.limit).unwrap_or(usize::MAX))
}

/// Counts the keys of a range at a past revision without a walk, in steps.
///
/// The index knows the number of keys now. The recent window knows which keys were created and deleted since.
///
/// ```text
/// now 10 keys, at 11.0        since 8.0: a created at 9.0, b deleted at 10.0, c created at 11.0
/// count as of 8.0             10 - (1 - 1 + 1) = 9
/// ```
enum Count {
    NotStarted,
    /// `count` is the number at `upto`, less the growth that the changes up to `from` made.
    Counting {
        count: i64,
        from: Revision,
        upto: Revision,
    },
    Known(i64),
    /// The read counts the keys in its walk, because it needs all of them, or because the window has evicted changes.
    Unknown,
}

impl Count {
    /// Examines some of the changes since `at`. Returns whether the count is complete, known or not.
    fn step(&mut self, key_space: &KeySpace, range: &KeyRange, at: Revision) -> bool {
        let (count, from, upto) = match *self {
            Self::NotStarted => {
                let count = i64::try_from(key_space.index().count(range)).unwrap_or(i64::MAX);
                (count, at, Revision::end_of(key_space.current_revision()))
            }
            Self::Counting { count, from, upto } => (count, from, upto),
            Self::Known(_) | Self::Unknown => return true,
        };
        let changes_max = key_space.bounds().read_keys(STEP_KEYS_MAX);
        *self = match key_space.window.growth(range, (from, upto), changes_max) {
            None => Self::Unknown,
            Some((growth, None)) => Self::Known(count - growth),
            Some((growth, Some(from))) => Self::Counting { count: count - growth, from, upto },
        };
        !matches!(self, Self::Counting { .. })
    }

    fn known(&self) -> Option<i64> {
        if let Self::Known(count) = self { Some(*count) } else { None }
    }
}
