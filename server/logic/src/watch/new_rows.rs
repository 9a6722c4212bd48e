//! New rows: read from the recent window without the lock of the hub, then added to the event log under it.
//!
//! ```text
//! rows in the window      5.0 put a    6.0 put x    6.1 put a    6.2 put b
//! one step reads          5.0          6.0          6.1
//! the hub afterwards      revision 5, next row 6.2: no watcher gets half of revision 6
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;

use super::event::{Event, Previous, has_previous, key_of};
use super::hub::Hub;
use super::state::State;
use crate::mvcc::read::{RecentRows, View};
use crate::mvcc::{Revision, Row, Rows, RowsError, ScanBounds};

/// The bytes of rows at which one read ends, and the bytes of previous versions.
pub(super) const READ_BYTES_MAX: usize = if cfg!(test) { 400 } else { 4 << 20 };

/// A step ends once its rows match this many groups. This is some milliseconds of work under the lock, and the
/// thread that serves all clients waits for it.
pub(super) const STEP_MATCHES_MAX: usize = if cfg!(test) { 20 } else { 100_000 };

/// The most rows and groups that [`Hub::skip_unwatched`] looks at, so that it takes only microseconds.
const SKIP_ROWS_MAX: usize = 16;
const SKIP_GROUPS_MAX: usize = 2000;

/// The result of [`Hub::read_new_rows`].
pub(super) struct NewRows {
    /// The next row of the hub when the read began.
    from: Revision,
    recent: RecentRows,
    rows: Vec<NewRow>,
}

struct NewRow {
    key: Bytes,
    row: Row,
    previous: Previous,
}

impl NewRow {
    fn main(&self) -> i64 {
        self.row.key.revision().main
    }
}

impl Hub {
    /// Reads the next rows, as many as one step takes, for [`State::add_new_rows`].
    pub(super) fn read_new_rows(
        &self,
        view: &Arc<View>,
        rows: &dyn Rows,
    ) -> Result<NewRows, RowsError> {
        let state = self.lock();
        let from = state.next;
        let pinned = state.hub_pinned();
        drop(state);
        let mut read = Vec::new();
        let mut recent = view.recent_rows(from, read_bounds(view, READ_BYTES_MAX), &mut read);
        let read_count = read.len();
        let (mut new_rows, wants_previous) = self.lock().match_new_rows(read)?;
        recent.has_more |= new_rows.len() < read_count;
        let change = |&at: &usize| (new_rows[at].key.clone(), new_rows[at].main());
        let changes: Vec<_> = wants_previous.iter().map(change).collect();
        // May return less than asked for. The other rows keep `NotRead`, and their watchers read history.
        let found = match read_previous(&changes, READ_BYTES_MAX, pinned, view, rows) {
            // Only the streams that need the damaged row fail, and report it.
            Err(error) if error.is_damage() => Vec::new(),
            found => found?,
        };
        for (at, previous) in wants_previous.into_iter().zip(found) {
            new_rows[at].previous = previous.map_or(Previous::None, Previous::Kv);
        }
        Ok(NewRows { from, recent, rows: new_rows })
    }
}

impl State {
    /// Does the work of [`Hub::skip_unwatched`]. The result equals that of an advance that wakes no stream and moves no pin.
    pub(super) fn skip_unwatched(&mut self, view: &View) -> bool {
        let has_waiting_streams =
            !self.progress_waiting.is_empty() || !self.changed_groups.is_empty();
        let has_compaction = view.compact_revision() > self.hub_pinned();
        if has_waiting_streams || has_compaction || self.groups.len() > SKIP_GROUPS_MAX {
            return false;
        }

        let mut rows = Vec::new();
        let bounds = ScanBounds { rows_max: SKIP_ROWS_MAX, bytes_max: usize::MAX };
        let recent = view.recent_rows(self.next, bounds, &mut rows);
        let is_unwatched = |row| key_of(row).is_some_and(|key| self.count_matches(&key).0 == 0);
        if !recent.is_held || recent.has_more || !rows.iter().all(is_unwatched) {
            return false;
        }

        self.sample_current();
        self.next = Revision::new(recent.current + 1, 0);
        self.revision = recent.current;
        true
    }

    /// Returns the first of these rows, until they match [`STEP_MATCHES_MAX`] groups. Also returns the positions
    /// of the rows whose previous version is wanted.
    fn match_new_rows(&self, rows: Vec<Row>) -> Result<(Vec<NewRow>, Vec<usize>), RowsError> {
        let (mut new_rows, mut wants_previous) = (Vec::with_capacity(rows.len()), Vec::new());
        let mut matches = 0;
        for row in rows {
            if matches >= STEP_MATCHES_MAX {
                break;
            }
            let key = key_of(&row).ok_or(RowsError::Damaged(row.key.revision()))?;
            let (groups, is_previous_wanted) = self.count_matches(&key);
            matches += groups;
            // Decodes the row only if a watcher wants previous versions.
            let has_none = self.previous_wanted > 0 && !has_previous(&row);
            if is_previous_wanted && !has_none {
                wants_previous.push(new_rows.len());
            }
            let previous = if has_none { Previous::None } else { Previous::NotRead };
            new_rows.push(NewRow { key, row, previous });
        }
        Ok((new_rows, wants_previous))
    }

    /// Returns how many groups match `key`, and whether one of them wants previous versions.
    fn count_matches(&self, key: &[u8]) -> (usize, bool) {
        let (mut count, mut is_previous_wanted) = (0, false);
        self.group_index.find(key, &mut |group_id| {
            count += 1;
            is_previous_wanted |= self.previous_wanted > 0
                && self.groups.get(&group_id).is_some_and(|group| group.previous_wanted > 0);
        });
        (count, is_previous_wanted)
    }

    /// Adds rows to the event log and collects the wakers of the streams that have new events. Returns whether
    /// there are more rows.
    pub(super) fn add_new_rows(&mut self, new_rows: NewRows, wakers: &mut Vec<Waker>) -> bool {
        let NewRows { from, recent, rows } = new_rows;
        if self.next != from {
            // The hub has advanced since the read, because its first watcher was created or it skipped rows. Read again.
            return true;
        }
        if !recent.is_held {
            if recent.current >= from.main {
                self.skip_to(recent.current, wakers);
            }
            return false;
        }
        let last = rows.last().map(|new| new.row.key.revision());
        for NewRow { key, row, previous } in rows {
            self.add_event(&key, || Event::new(&row, previous));
        }
        match last.filter(|_| recent.has_more) {
            Some(last) => {
                self.next = last.next();
                self.complete(last.main - 1, wakers);
            }
            None => {
                self.next = Revision::new(recent.current + 1, 0);
                self.complete(recent.current, wakers);
            }
        }
        recent.has_more
    }

    /// Adds an event to the log if a group matches `key`.
    fn add_event(&mut self, key: &[u8], event: impl FnOnce() -> Event) {
        let mut matches = Vec::new();
        self.group_index.find(key, &mut |group_id| matches.push(group_id));
        if matches.is_empty() {
            return;
        }
        let event = event();
        let main = event.revision.main;
        let matches = matches.into_boxed_slice();
        let number = self.log.push(event, matches.clone());
        for &group_id in &matches {
            let Some(group) = self.groups.get_mut(&group_id) else { continue };
            group.events.push(main, number);
            if group.changed_at.is_none() {
                group.changed_at = Some(main);
                self.changed_groups.push(group_id);
            }
        }
        while let Some(matches) = self.log.drop_oldest() {
            for group_id in &matches {
                let Some(group) = self.groups.get_mut(group_id) else { continue };
                group.events.drop_before(self.log.first());
            }
        }
    }

    /// Lets the streams have every event up to `revision`.
    fn complete(&mut self, revision: i64, wakers: &mut Vec<Waker>) {
        self.revision = revision;
        for group_id in std::mem::take(&mut self.changed_groups) {
            let Some(group) = self.groups.get_mut(&group_id) else { continue };
            let Some(changed_at) = group.changed_at.take() else { continue };
            // The events of the next revision wait until it is complete. `newest` alone does not tell, because
            // the log may have dropped them already.
            if changed_at > revision || group.events.newest().is_some_and(|main| main > revision) {
                group.changed_at = Some(changed_at.max(revision + 1));
                self.changed_groups.push(group_id);
            }
            if changed_at > revision {
                continue;
            }
            // The group has no unsent event before `changed_at`. So its watchers do not lag, even if the history
            // since their last event is compacted.
            for stream_id in std::mem::take(&mut group.idle) {
                if let Some(stream) = self.streams.get_mut(&stream_id) {
                    stream.ready.push(group_id, changed_at);
                    wakers.extend(stream.waker.take());
                }
            }
        }
        for stream_id in std::mem::take(&mut self.progress_waiting) {
            if let Some(stream) = self.streams.get_mut(&stream_id) {
                wakers.extend(stream.waker.take());
            }
        }
    }

    /// Continues after `revision`, because the window has evicted rows that the hub has not read. Every watcher
    /// that may need one of them is lagging.
    fn skip_to(&mut self, revision: i64, wakers: &mut Vec<Waker>) {
        self.log.clear();
        self.changed_groups.clear();
        let sent_before = self.revision + 1;
        self.revision = revision;
        self.next = Revision::new(revision + 1, 0);
        let mut stream_ids = BTreeSet::new();
        for group in self.groups.values_mut() {
            group.changed_at = None;
            group.events.reset(revision + 1);
            stream_ids.extend(group.watchers.keys().copied());
        }
        for stream_id in stream_ids {
            let Some(stream) = self.streams.get_mut(&stream_id) else { continue };
            stream.mark_lagging(sent_before, revision);
            wakers.extend(stream.waker.take());
        }
    }
}

/// Returns the bounds of one read of rows.
pub(super) fn read_bounds(view: &View, bytes_max: usize) -> ScanBounds {
    ScanBounds { rows_max: view.step_keys(), bytes_max }
}

/// Reads the versions that `changes` replaced. A change is a key with the main revision of its event, ascending.
///
/// Ends at `bytes_max`, also within a revision. The caller has a pin at `pinned`.
pub(super) fn read_previous(
    changes: &[(Bytes, i64)],
    bytes_max: usize,
    pinned: i64,
    view: &Arc<View>,
    rows: &dyn Rows,
) -> Result<Vec<Option<Bytes>>, RowsError> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    while found.len() < changes.len() && bytes < bytes_max {
        let read = view.previous_step(&changes[found.len()..], bytes_max - bytes, pinned, rows)?;
        bytes += read.iter().flatten().map(Bytes::len).sum::<usize>();
        found.extend(read);
    }
    Ok(found)
}
