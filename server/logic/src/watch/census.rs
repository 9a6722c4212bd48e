//! Lists the watchers of the hub in steps, so that a count of all watchers never holds the lock for long.

use std::ops::Bound::{Excluded, Unbounded};

use super::hub::Hub;
use super::stream::StreamId;
use crate::mvcc::KeyRange;

/// The place of a watcher in the order of all watchers.
#[derive(Clone, Copy)]
pub struct WatcherPosition {
    pub stream: StreamId,
    watch_id: i64,
}

pub struct ListedWatcher {
    pub position: WatcherPosition,
    pub range: KeyRange,
}

impl Hub {
    /// Returns up to `limit` watchers that follow the watcher at `last`, or the first watchers.
    pub fn watchers_after(
        &self,
        last: Option<WatcherPosition>,
        limit: usize,
    ) -> Vec<ListedWatcher> {
        let state = self.lock();
        let streams = state.streams.range(last.map_or(StreamId(0), |last| last.stream)..);
        let watchers = streams.flat_map(|(&id, stream)| {
            let listed = last.filter(|last| last.stream == id);
            let start = listed.map_or(Unbounded, |last| Excluded(last.watch_id));
            let watchers = stream.watchers.range((start, Unbounded));
            watchers
                .map(move |(&watch_id, it)| (WatcherPosition { stream: id, watch_id }, it.group))
        });
        let listed = watchers.filter_map(|(position, group)| {
            Some(ListedWatcher { position, range: state.groups.get(&group)?.range.clone() })
        });
        listed.take(limit).collect()
    }
}
