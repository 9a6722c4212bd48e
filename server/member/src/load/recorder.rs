//! Keeps the load of the last minutes.
//!
//! ```text
//! request -> batch of its thread -> slot of one second -> slot of 15 seconds -> dropped
//!                     when full, or in the next second    after 10 s            after 5 min
//! ```
//!
//! No timer drives these steps: the next request or reader does. The memory is bounded by 33 slots, each with at most
//! `LEVELS_MAX` summaries of `ROWS_MAX` rows, and by one batch for each thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;

use super::{Batch, Counts, Dimension, Name, Tree};

/// A window up to this length begins at a whole second. A longer window begins with a long slot.
const SHORT_WINDOW_SECONDS_MAX: u64 = 10;
pub(crate) const LONG_SLOT_SECONDS: u64 = 15;
pub const WINDOW_SECONDS_MAX: u64 = 300;
/// Further threads share the batches.
const SHARDS: usize = 32;

static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SHARD: usize = NEXT_SHARD.fetch_add(1, Relaxed) % SHARDS;
}

/// Counts the load in one dimension. All times are durations since a moment before the start of the member.
pub(crate) struct Recorder {
    dimension: Dimension,
    shards: Box<[Shard]>,
    /// A thread that needs both locks takes its shard first.
    history: Mutex<History>,
}

/// The batch of one thread, on cache lines of its own. Only a reader competes for the lock.
#[derive(Default)]
#[repr(align(128))]
struct Shard(Mutex<Pending>);

#[derive(Default)]
struct Pending {
    batch: Batch,
    /// The second in which the batch was filled.
    second: u64,
}

/// Slots by their first second. A reader clones the pointers, and merges the trees without the lock.
type Slots = BTreeMap<u64, Arc<Tree>>;

#[derive(Default)]
struct History {
    short: Slots,
    long: Slots,
    /// The latest time that a thread has reported. Another thread may have read the clock earlier, and still arrive later.
    now: Duration,
}

/// The load up to now.
pub(crate) struct Window {
    pub(crate) tree: Tree,
    pub(crate) length: Duration,
}

impl Recorder {
    pub(crate) fn new(dimension: Dimension) -> Self {
        let shards = (0..SHARDS).map(|_| Shard::default()).collect();
        Self { dimension, shards, history: Mutex::default() }
    }

    pub(crate) fn count(&self, now: Duration, name: &Name, counts: Counts) {
        let mut pending = self.shards[SHARD.with(|shard| *shard)].0.lock();
        if pending.batch.is_full() || pending.second < now.as_secs() {
            self.flush(&mut pending, now);
            pending.second = now.as_secs();
        }
        pending.batch.push(name, counts);
    }

    #[cold]
    fn flush(&self, pending: &mut Pending, now: Duration) {
        if pending.batch.is_empty() {
            return;
        }
        let tree = pending.batch.take(self.dimension);
        let mut history = self.history.lock();
        add(&mut history.short, pending.second, Arc::new(tree));
        history.advance(now);
    }

    /// Returns the load of the last `seconds`. The window begins with a slot, so it is a little longer, unless the clock is younger.
    pub(crate) fn window(&self, now: Duration, seconds: u64) -> Window {
        for shard in &self.shards {
            self.flush(&mut shard.0.lock(), now);
        }
        let mut history = self.history.lock();
        history.advance(now);
        let mut start = history.now.as_secs().saturating_sub(seconds.min(WINDOW_SECONDS_MAX));
        let mut slots = Vec::new();
        if seconds > SHORT_WINDOW_SECONDS_MAX {
            start = long_slot_of(start);
            slots.extend(history.long.range(start..).map(|(_, tree)| Arc::clone(tree)));
        }
        slots.extend(history.short.range(start..).map(|(_, tree)| Arc::clone(tree)));
        let length = history.now - Duration::from_secs(start);
        drop(history);

        Window { tree: slots.iter().fold(Tree::default(), |sum, slot| sum.merged(slot)), length }
    }

    #[cfg(test)]
    pub(super) fn slot_count(&self) -> usize {
        let history = self.history.lock();
        history.short.len() + history.long.len()
    }
}

impl History {
    /// Merges old short slots into long slots, and drops the slots that no window includes.
    fn advance(&mut self, now: Duration) {
        self.now = self.now.max(now);
        let short_from = self.now.as_secs().saturating_sub(SHORT_WINDOW_SECONDS_MAX);
        while let Some(oldest) = self.short.first_entry().filter(|slot| *slot.key() < short_from) {
            add(&mut self.long, long_slot_of(*oldest.key()), oldest.remove());
        }
        let long_from = long_slot_of(self.now.as_secs().saturating_sub(WINDOW_SECONDS_MAX));
        self.long.retain(|start, _| *start >= long_from);
    }
}

fn long_slot_of(second: u64) -> u64 {
    second - second % LONG_SLOT_SECONDS
}

fn add(slots: &mut Slots, start: u64, tree: Arc<Tree>) {
    let sum = slots.get(&start).map(|slot| Arc::new(slot.merged(&tree)));
    slots.insert(start, sum.unwrap_or(tree));
}
