//! The groups of one stream that have events for its synced watchers, by their next revision, then by arrival.
//!
//! ```text
//! group 4 changed at revisions 7 and 9, group 6 at revision 8     queue: 4 at 7, 6 at 8
//! pull: the response was full after watcher 29 of group 4         queue: 4 at 7 from watcher 30, 6 at 8
//! pull: the other watchers of group 4 have revision 7             queue: 6 at 8, 4 at 9
//! ```

use std::collections::BTreeMap;

use super::group::GroupId;

/// A group, and the position from which its next events are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadyGroup {
    pub(super) group: GroupId,
    /// The next main revision to send. The synced watchers of the group have every event before this revision, even
    /// if their own cursors are lower.
    pub(super) next: i64,
    /// The watchers with a lower ID have revision `next` too.
    pub(super) next_watch_id: i64,
}

/// A queue that finds each group by its ID.
#[derive(Debug, Default)]
pub(super) struct ReadyGroups {
    /// Each group with the number of its arrival.
    groups: BTreeMap<GroupId, (u64, ReadyGroup)>,
    /// The key is the next revision and the arrival.
    queue: BTreeMap<(i64, u64), GroupId>,
    last_arrival: u64,
}

impl ReadyGroups {
    /// Adds a group after the other groups at the revision `next`.
    pub(super) fn push(&mut self, group: GroupId, next: i64) {
        self.remove(group);
        self.last_arrival += 1;
        self.queue.insert((next, self.last_arrival), group);
        let ready = ReadyGroup { group, next, next_watch_id: i64::MIN };
        self.groups.insert(group, (self.last_arrival, ready));
    }

    /// Lowers the position of a group, so that a new synced watcher gets everything from `next` on. Returns false
    /// if the group is not ready.
    pub(super) fn join(&mut self, group: GroupId, watch_id: i64, next: i64) -> bool {
        let Some(ready) = self.get(group) else { return false };
        if next < ready.next {
            self.set_position(group, next, i64::MIN);
        } else if next == ready.next {
            self.set_position(group, next, ready.next_watch_id.min(watch_id));
        }
        true
    }

    /// Records how far a group was served.
    pub(super) fn set_position(&mut self, group: GroupId, next: i64, next_watch_id: i64) {
        if let Some((arrival, ready)) = self.groups.get_mut(&group) {
            self.queue.remove(&(ready.next, *arrival));
            self.queue.insert((next, *arrival), group);
            (ready.next, ready.next_watch_id) = (next, next_watch_id);
        }
    }

    pub(super) fn first(&self) -> Option<ReadyGroup> {
        let (_, group) = self.queue.first_key_value()?;
        self.get(*group)
    }

    /// Returns the last revision that the first group may send without overtaking another group.
    pub(super) fn turn_upto(&self) -> i64 {
        self.queue.keys().nth(1).map_or(i64::MAX, |(next, _)| *next)
    }

    pub(super) fn get(&self, group: GroupId) -> Option<ReadyGroup> {
        self.groups.get(&group).map(|(_, ready)| *ready)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        if let Some((arrival, ready)) = self.groups.remove(&group) {
            self.queue.remove(&(ready.next, arrival));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_served_by_revision_then_arrival() {
        let mut ready = ReadyGroups::default();
        for (group, next) in [(2, 4), (7, 3), (5, 4)] {
            ready.push(GroupId(group), next);
        }
        assert_eq!(ready.first().map(|ready| ready.group), Some(GroupId(7)));
        ready.remove(GroupId(7));
        let first = ReadyGroup { group: GroupId(2), next: 4, next_watch_id: i64::MIN };
        assert_eq!(ready.first(), Some(first));
        ready.push(GroupId(7), 6);
        ready.remove(GroupId(2));
        assert_eq!(ready.first().map(|ready| ready.group), Some(GroupId(5)));
        ready.remove(GroupId(5));
        ready.remove(GroupId(7));
        assert!(ready.is_empty() && ready.first().is_none() && ready.queue.is_empty());
    }

    #[test]
    fn joining_watcher_lowers_position_of_ready_group() {
        let mut ready = ReadyGroups::default();
        let group = GroupId(1);
        assert!(!ready.join(group, 4, 9), "the group is not ready");
        ready.push(group, 3);
        ready.set_position(group, 5, 30);
        let position =
            |ready: &ReadyGroups| ready.first().map(|ready| (ready.next, ready.next_watch_id));
        for (watch_id, next, expected) in
            [(10, 6, (5, 30)), (40, 5, (5, 30)), (20, 5, (5, 20)), (50, 4, (4, i64::MIN))]
        {
            assert!(ready.join(group, watch_id, next));
            assert_eq!(position(&ready), Some(expected), "watcher {watch_id} from {next}");
        }
    }
}
