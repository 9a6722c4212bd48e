//! The groups of one stream that have events for its synced watchers, first come, first served.
//!
//! ```text
//! group 4 changed at revision 7, then group 9 at revision 8       queue: 4 at 7, 9 at 8
//! pull: the response was full after watcher 29 of group 4         queue: 4 at 7 from watcher 30, 9 at 8
//! pull: the other watchers of group 4 have revision 7             queue: 9 at 8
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
    /// Each group with its key in `queue`.
    groups: BTreeMap<GroupId, (u64, ReadyGroup)>,
    queue: BTreeMap<u64, GroupId>,
    last_arrival: u64,
}

impl ReadyGroups {
    /// Adds a group at the end.
    pub(super) fn push(&mut self, group: GroupId, next: i64) {
        self.remove(group);
        self.last_arrival += 1;
        self.queue.insert(self.last_arrival, group);
        let ready = ReadyGroup { group, next, next_watch_id: i64::MIN };
        self.groups.insert(group, (self.last_arrival, ready));
    }

    /// Lowers the position of a group, so that a new synced watcher gets everything from `next` on. Returns false
    /// if the group is not ready.
    pub(super) fn join(&mut self, group: GroupId, watch_id: i64, next: i64) -> bool {
        let Some((_, ready)) = self.groups.get_mut(&group) else { return false };
        if next < ready.next {
            (ready.next, ready.next_watch_id) = (next, i64::MIN);
        } else if next == ready.next {
            ready.next_watch_id = ready.next_watch_id.min(watch_id);
        }
        true
    }

    /// Records how far a group was served.
    pub(super) fn set_position(&mut self, group: GroupId, next: i64, next_watch_id: i64) {
        if let Some((_, ready)) = self.groups.get_mut(&group) {
            (ready.next, ready.next_watch_id) = (next, next_watch_id);
        }
    }

    pub(super) fn first(&self) -> Option<ReadyGroup> {
        let (_, group) = self.queue.first_key_value()?;
        self.get(*group)
    }

    pub(super) fn get(&self, group: GroupId) -> Option<ReadyGroup> {
        self.groups.get(&group).map(|(_, ready)| *ready)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        if let Some((arrival, _)) = self.groups.remove(&group) {
            self.queue.remove(&arrival);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_served_in_order_of_arrival() {
        let mut ready = ReadyGroups::default();
        for (group, next) in [(7, 3), (2, 4), (5, 4)] {
            ready.push(GroupId(group), next);
        }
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
