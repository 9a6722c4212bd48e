//! Groups: watchers of the same keys, on all streams.
//!
//! A thousand watchers of one prefix are one group. The hub finds them with one search, and stores and encodes
//! each of their events once.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::event_log::GroupEvents;
use super::interval_tree::IntervalTree;
use super::stream::StreamId;
use crate::mvcc::{KeyRange, RangeEnd};

/// The memory of a group with the watchers of one stream, beside its keys.
const GROUP_BYTES: usize = 1 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GroupId(pub(super) u64);

#[derive(Debug)]
pub(super) struct Group {
    pub(super) range: KeyRange,
    pub(super) events: GroupEvents,
    /// The watch IDs of each stream.
    pub(super) watchers: BTreeMap<StreamId, BTreeSet<i64>>,
    /// The streams that have every event of the group. The next event wakes them.
    pub(super) idle: BTreeSet<StreamId>,
    /// The number of watchers that want previous versions.
    pub(super) previous_wanted: usize,
    /// The main revision of the first event since the idle streams were last woken.
    pub(super) changed_at: Option<i64>,
}

impl Group {
    /// Returns a group without watchers. It will have every matching event from the revision `complete_from` on.
    pub(super) fn new(range: KeyRange, complete_from: i64) -> Self {
        Self {
            range,
            events: GroupEvents::new(complete_from),
            watchers: BTreeMap::new(),
            idle: BTreeSet::new(),
            previous_wanted: 0,
            changed_at: None,
        }
    }

    /// Returns the memory that the group would take if it had only one stream.
    pub(super) fn bytes(&self) -> usize {
        let end_bytes = if let RangeEnd::Before(end) = &self.range.end { end.len() } else { 0 };
        GROUP_BYTES + self.range.start.len() + end_bytes
    }

    /// Adds a watcher. Returns whether it is the first of its stream.
    pub(super) fn add(&mut self, stream: StreamId, watch_id: i64) -> bool {
        let watch_ids = self.watchers.entry(stream).or_default();
        let is_first = watch_ids.is_empty();
        watch_ids.insert(watch_id);
        is_first
    }

    pub(super) fn remove(&mut self, stream: StreamId, watch_id: i64) {
        let Some(watch_ids) = self.watchers.get_mut(&stream) else { return };
        watch_ids.remove(&watch_id);
        if watch_ids.is_empty() {
            self.watchers.remove(&stream);
            self.idle.remove(&stream);
        }
    }
}

/// Finds the groups that match a key: groups of one key in a map, groups of a range in an interval tree.
#[derive(Debug)]
pub(super) struct GroupIndex {
    keys: BTreeMap<Bytes, GroupId>,
    ranges: IntervalTree<GroupId>,
}

impl GroupIndex {
    pub(super) fn new(seed: u64) -> Self {
        Self { keys: BTreeMap::new(), ranges: IntervalTree::new(seed) }
    }

    /// Returns the group of exactly this range.
    pub(super) fn get(&self, range: &KeyRange) -> Option<GroupId> {
        match &range.end {
            RangeEnd::Single => self.keys.get(&range.start).copied(),
            RangeEnd::Before(end) => self.ranges.get(&range.start, Some(end)),
            RangeEnd::Unbounded => self.ranges.get(&range.start, None),
        }
    }

    /// Adds the group of a range that has none.
    pub(super) fn insert(&mut self, range: &KeyRange, group: GroupId) {
        match &range.end {
            RangeEnd::Single => drop(self.keys.insert(range.start.clone(), group)),
            RangeEnd::Before(end) => {
                self.ranges.insert(range.start.clone(), Some(end.clone()), group);
            }
            RangeEnd::Unbounded => self.ranges.insert(range.start.clone(), None, group),
        }
    }

    /// Removes the group of exactly this range.
    pub(super) fn remove(&mut self, range: &KeyRange) {
        match &range.end {
            RangeEnd::Single => drop(self.keys.remove(&range.start)),
            RangeEnd::Before(end) => self.ranges.remove(&range.start, Some(end)),
            RangeEnd::Unbounded => self.ranges.remove(&range.start, None),
        }
    }

    /// Calls `found` with each group that matches `key`.
    pub(super) fn find(&self, key: &[u8], found: &mut dyn FnMut(GroupId)) {
        if let Some(group) = self.keys.get(key) {
            found(*group);
        }
        self.ranges.find(key, found);
    }
}
