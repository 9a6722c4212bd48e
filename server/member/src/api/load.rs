//! Counts each request for its client and for its keys, so that `Insight.Top` can name the sources of load.
//!
//! | load | is counted |
//! |---|---|
//! | a call, with its errors, its slowness and the bytes of its `operations` | at its end, by `grpc`, also for the JSON gateway |
//! | the bytes of a `RangeStream` or a snapshot | as they are sent, by `grpc` |
//! | a renewal, or a request for a watcher | by its stream |
//! | events | as they are sent, for the prefix that their watcher watches |
//! | watchers | only when `Insight.Top` asks |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use quorate_logic::mvcc::{KeyRange, RangeEnd};
use quorate_logic::watch::{Delivery, Hub, StreamId};

use super::caller::Caller;
use super::operations::Operation;
use crate::load::{Batch, Counts, Dimension, LONG_SLOT_SECONDS, Measure, Name, Recorder, Tree};

/// The watchers that a count visits under one lock of the hub.
const WATCHERS_PER_STEP: usize = 512;

/// The load of this member.
pub(crate) struct Load {
    started: Instant,
    /// The time of the recorders at the start. It aligns their slots with those of the other members.
    offset: Duration,
    /// Lets one `Insight.Top` at a time merge the slots.
    pub(super) merging: Arc<tokio::sync::Mutex<()>>,
    prefixes: Recorder,
    clients: Recorder,
    /// The caller of each open watch stream.
    watch_streams: Mutex<BTreeMap<StreamId, Caller>>,
}

/// The load of one window, in both dimensions.
#[derive(Default)]
pub(super) struct LoadTrees {
    pub(super) prefixes: Tree,
    pub(super) clients: Tree,
    pub(super) length: Duration,
}

impl Load {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            offset: offset_in_slot(SystemTime::now()),
            merging: Arc::default(),
            prefixes: Recorder::new(Dimension::Prefixes),
            clients: Recorder::new(Dimension::Clients),
            watch_streams: Mutex::default(),
        }
    }

    fn clock(&self, at: Instant) -> Duration {
        self.offset + at.saturating_duration_since(self.started)
    }

    /// Counts a call that ended `at` some time. Its `outcome` counts once for the client, and once for each operation.
    pub(super) fn count_call(
        &self,
        at: Instant,
        client: &Name,
        operations: &[Operation],
        outcome: Counts,
    ) {
        let now = self.clock(at);
        let mut of_client = outcome;
        for operation in operations {
            let mut counts = outcome;
            counts += operation.bytes;
            self.prefixes.count(now, &operation.name, counts);
            of_client += operation.bytes;
        }
        self.clients.count(now, client, of_client);
    }

    /// Counts a request that arrived on an open stream.
    pub(super) fn count_message(&self, caller: &Caller, keys: Option<&Name>, is_refused: bool) {
        let now = self.clock(Instant::now());
        let counts = Counts::of(Measure::Requests, 1).with(Measure::Errors, is_refused.into());
        if let Some(keys) = keys {
            self.prefixes.count(now, keys, counts);
        }
        self.clients.count(now, &client_name(caller), counts);
    }

    pub(super) fn count_events(&self, caller: &Caller, deliveries: &[Delivery]) {
        if deliveries.is_empty() {
            return;
        }
        let now = self.clock(Instant::now());
        let mut of_client = Counts::default();
        for Delivery { range, events, bytes } in deliveries {
            let counts = Counts::of(Measure::Events, *events).with(Measure::ReadBytes, *bytes);
            self.prefixes.count(now, &range_name(range), counts);
            of_client += counts;
        }
        self.clients.count(now, &client_name(caller), of_client);
    }

    pub(super) fn open_watch_stream(&self, stream: StreamId, caller: &Caller) {
        self.watch_streams.lock().insert(stream, caller.clone());
    }

    pub(super) fn close_watch_stream(&self, stream: StreamId) {
        // The caller is dropped after the lock is released.
        let _caller = self.watch_streams.lock().remove(&stream);
    }

    /// Returns the load of each window. Each also has the watchers that exist now.
    pub(super) fn windows(&self, hub: &Hub, window_seconds: &[u32]) -> Vec<LoadTrees> {
        let watchers = self.watchers(hub);
        let now = self.clock(Instant::now());
        let window = |&seconds: &u32| {
            let prefixes = self.prefixes.window(now, seconds.into());
            let clients = self.clients.window(now, seconds.into());
            LoadTrees {
                prefixes: prefixes.tree.merged(&watchers.prefixes),
                clients: clients.tree.merged(&watchers.clients),
                length: clients.length.min(self.started.elapsed()),
            }
        };
        window_seconds.iter().map(window).collect()
    }

    fn watchers(&self, hub: &Hub) -> LoadTrees {
        let one = Counts::of(Measure::Watchers, 1);
        let mut trees = LoadTrees::default();
        let mut batch = Batch::default();
        let mut watchers = hub.watchers_after(None, WATCHERS_PER_STEP);
        while let Some(last) = watchers.last().map(|watcher| watcher.position) {
            for watcher in &watchers {
                batch.push(&range_name(&watcher.range), one);
            }
            trees.prefixes = trees.prefixes.merged(&batch.take(Dimension::Prefixes));

            let streams = self.watch_streams.lock();
            for caller in watchers.iter().filter_map(|it| streams.get(&it.position.stream)) {
                batch.push(&client_name(caller), one);
            }
            drop(streams);
            trees.clients = trees.clients.merged(&batch.take(Dimension::Clients));

            watchers = hub.watchers_after(Some(last), WATCHERS_PER_STEP);
        }
        trees
    }
}

/// Returns the time since the last multiple of a long slot in Unix time.
///
/// The client divides the sum of all members by one length, so their windows have to begin together.
fn offset_in_slot(now: SystemTime) -> Duration {
    let unix = now.duration_since(UNIX_EPOCH).unwrap_or_default();
    Duration::new(unix.as_secs() % LONG_SLOT_SECONDS, unix.subsec_nanos())
}

fn client_name(caller: &Caller) -> Name {
    Name::of_client(caller.user(), caller.account.address())
}

fn range_name(range: &KeyRange) -> Name {
    let range_end = match &range.end {
        RangeEnd::Single => &b""[..],
        RangeEnd::Before(end) => end,
        RangeEnd::Unbounded => b"\0",
    };
    Name::of_keys(&range.start, range_end)
}

#[cfg(test)]
mod tests {
    use quorate_logic::watch::{Filter, Interest};

    use super::*;
    use crate::api::context::tests::context;

    #[test]
    fn each_watcher_counts_once_across_steps() {
        let context = context();
        let hub = context.handle().watches().hub();
        for watchers in [WATCHERS_PER_STEP + 7, 0, WATCHERS_PER_STEP - 7, 3] {
            let stream = hub.open(String::new());
            context.load().open_watch_stream(stream, &Caller::default());
            for at in 0..watchers {
                let interest = Interest {
                    range: KeyRange::single(format!("w/{at}").into()),
                    start_revision: 0,
                    watch_id: 0,
                    filter: Filter { no_put: false, no_delete: false, prev_kv: false },
                    progress_notify: false,
                    fragment: false,
                };
                hub.create(stream, interest, context.handle().view()).unwrap();
            }
        }
        let LoadTrees { prefixes, clients, .. } = context.load().watchers(hub);
        let expected = Counts::of(Measure::Watchers, 2 * WATCHERS_PER_STEP as u64 + 3);
        assert_eq!(prefixes.levels[0].rows()[0].counts, expected);
        assert_eq!(clients.total, expected);
    }

    #[test]
    fn members_of_any_age_begin_slots_together() {
        let now = UNIX_EPOCH + Duration::from_millis(1_800_000_004_250);
        for age_ms in [0, 700, 14_999, 15_000, 86_412_345] {
            let age = Duration::from_millis(age_ms);
            let clock = offset_in_slot(now - age) + age;
            assert_eq!(clock.as_millis() % 15_000, 4250, "{age_ms}");
        }
    }
}
