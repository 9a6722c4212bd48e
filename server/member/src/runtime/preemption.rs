//! Decides whether a thread that wakes may take a core from another thread. This matters only while all cores are busy.
//!
//! A request wakes threads of the member several times: for its socket, for the disk, and for the peers. Each wake-up that
//! preempts another thread shortens that request, but costs a context switch, and leaves both threads with cold CPU caches.
//!
//! - **An idle member preempts at once.** A put waits for the disk some 50 µs, and meanwhile a neighbour that only computes
//!   may take the core for milliseconds. Since version 6.12, Linux gives it back at once to a thread with a shorter time slice.
//! - **A busy member keeps the usual slice.** Its threads would interrupt each other, which costs a sixth more CPU.
//! - **A flooded member preempts no thread.** Its requests mostly wait for each other, so a prompt wake-up gains them
//!   nothing. With the policy `SCHED_BATCH`, the owner thread and the client threads wait until a core is free, or until the
//!   other thread's slice ends. They then find more requests at once, which saves about a fifth. The same policy would
//!   make a lone client on a busy machine four times slower, so it ends with the flood.

use std::time::Duration;

use quorate_base::platform;
use tokio::sync::watch;

/// The shortest time slice that Linux accepts.
const SHORTEST_SLICE_NS: u64 = 100_000;
/// Stands for the usual time slice.
const USUAL_SLICE: u64 = 0;
/// Below this rate of batches, an owner thread mostly waits.
const IDLE_BATCHES_PER_SECOND_MAX: u32 = 1000;
/// The backlog of a flood: the requests that wait for the owner thread, or the entries that it applies at once.
const FLOOD_BACKLOG_MIN: u64 = 32;
/// The ticks in a row that must have such a backlog, so that a single burst does not slow the requests after it.
const FLOOD_TICKS_MIN: u32 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Load {
    Idle,
    #[default]
    Busy,
    Flooded,
}

/// Classifies the work of the owner thread.
#[derive(Default)]
struct LoadMeter {
    /// The batches since the last tick, and their largest backlog.
    batches: u32,
    backlog_peak: u64,
    /// The ticks in a row that had the backlog of a flood.
    flood_ticks: u32,
}

/// The scheduling of the owner thread, which depends on its work.
#[derive(Default)]
pub(super) struct OwnerPreemption {
    meter: LoadMeter,
    load: Load,
    policy: BatchPolicy,
}

/// The policy of the current thread, which returns to the usual one when this is dropped.
#[derive(Default)]
struct BatchPolicy {
    is_set: bool,
}

impl LoadMeter {
    fn tick(&mut self, elapsed: Duration) -> Load {
        let Self { batches, backlog_peak, flood_ticks } = std::mem::take(self);
        if backlog_peak >= FLOOD_BACKLOG_MIN {
            self.flood_ticks = flood_ticks.saturating_add(1);
        }
        if self.flood_ticks >= FLOOD_TICKS_MIN {
            Load::Flooded
        } else if Duration::from_secs(1) * batches < elapsed * IDLE_BATCHES_PER_SECOND_MAX {
            Load::Idle
        } else {
            Load::Busy
        }
    }
}

impl OwnerPreemption {
    /// Notes a batch of work. `backlog` is the number of its applied entries, or of the requests that still wait.
    pub(super) fn note_batch(&mut self, backlog: u64) {
        self.meter.batches += 1;
        self.meter.backlog_peak = self.meter.backlog_peak.max(backlog);
    }

    /// Adapts the current thread to the batches of the last `elapsed`. Returns whether the member is flooded.
    pub(super) fn tick(&mut self, elapsed: Duration) -> bool {
        let load = self.meter.tick(elapsed);
        if std::mem::replace(&mut self.load, load) != load {
            self.policy.set(load == Load::Flooded);
            let slice_ns = if load == Load::Idle { SHORTEST_SLICE_NS } else { USUAL_SLICE };
            // Fails in some sandboxes. Then puts are slower on a busy processor.
            let _ = platform::set_time_slice(slice_ns);
        }
        load == Load::Flooded
    }
}

impl BatchPolicy {
    fn set(&mut self, is_batch: bool) {
        // Fails in some sandboxes. Then a flood takes more CPU time.
        if self.is_set != is_batch && platform::set_batch_policy(is_batch).unwrap_or(false) {
            self.is_set = is_batch;
        }
    }
}

impl Drop for BatchPolicy {
    fn drop(&mut self) {
        self.set(false);
    }
}

/// Keeps the current thread from preempting others for as long as `is_flooded` is true.
pub(super) async fn follow_floods(mut is_flooded: watch::Receiver<bool>) {
    let mut policy = BatchPolicy::default();
    while is_flooded.changed().await.is_ok() {
        // The borrow holds a lock that the owner thread takes at each tick, so it ends before the system calls.
        let is_batch = *is_flooded.borrow_and_update();
        policy.set(is_batch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    #[test]
    fn only_a_lasting_backlog_is_a_flood() {
        let mut meter = LoadMeter::default();
        for (batches, backlog_peak, expected, what) in [
            (10, 1, Load::Idle, "a few requests"),
            (900, 1, Load::Busy, "a fast lone client"),
            (900, 16, Load::Busy, "16 clients"),
            (10, 500, Load::Idle, "a burst"),
            (10, 1, Load::Idle, "the request after it"),
            (200, 500, Load::Busy, "the beginning of a flood"),
            (200, 500, Load::Flooded, "a flood"),
            (10, 500, Load::Flooded, "a flood in large batches"),
            (10, 1, Load::Idle, "the request after it"),
        ] {
            meter = LoadMeter { batches, backlog_peak, ..meter };
            assert_eq!(meter.tick(TICK), expected, "{what}");
        }
    }

    #[test]
    fn only_idle_thread_has_short_slice() {
        let slice = || {
            // Only kernels with debug information about the scheduler have this file.
            let known = std::fs::read_to_string("/proc/thread-self/sched").ok()?;
            let line = known.lines().find(|line| line.starts_with("se.slice"))?;
            line.split_whitespace().last()?.parse::<u64>().ok()
        };
        let Some(usual) = slice() else { return };
        let mut preemption = OwnerPreemption::default();
        for (batches, backlog, expected) in [
            (99, 1, SHORTEST_SLICE_NS),
            (100, 1, usual),
            (1, 500, SHORTEST_SLICE_NS),
            (1, 500, usual),
            (0, 0, SHORTEST_SLICE_NS),
        ] {
            (0..batches).for_each(|_| preemption.note_batch(backlog));
            preemption.tick(TICK);
            assert_eq!(slice(), Some(expected), "{batches} batches of {backlog}");
        }
    }

    /// Returns the kernel's view of the policy of this thread.
    #[cfg(all(target_os = "linux", not(quorate_portable)))]
    fn policy() -> i32 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        // The policy is field 41, and field 3 follows the name.
        stat.rsplit_once(") ").unwrap().1.split(' ').nth(41 - 3).unwrap().parse().unwrap()
    }

    #[cfg(all(target_os = "linux", not(quorate_portable)))]
    #[test]
    fn policy_ends_with_the_flood_and_with_its_task() {
        use futures_util::FutureExt as _;

        let flood = watch::Sender::new(false);
        let mut task = Box::pin(follow_floods(flood.subscribe()));
        for (is_flooded, expected) in
            [(true, libc::SCHED_BATCH), (false, libc::SCHED_OTHER), (true, libc::SCHED_BATCH)]
        {
            flood.send_replace(is_flooded);
            assert_eq!(task.as_mut().now_or_never(), None);
            assert_eq!(policy(), expected);
        }
        drop(task);
        assert_eq!(policy(), libc::SCHED_OTHER);
    }

    #[cfg(all(target_os = "linux", not(quorate_portable)))]
    #[test]
    fn reading_thread_does_not_inherit_the_policy() {
        let runtime = crate::net::runtime().unwrap();
        let mut flooded = BatchPolicy::default();
        flooded.set(true);
        assert_eq!(policy(), libc::SCHED_BATCH);
        assert_eq!(runtime.block_on(runtime.spawn_blocking(policy)).unwrap(), libc::SCHED_OTHER);
    }

    #[cfg(all(target_os = "linux", not(quorate_portable)))]
    #[test]
    fn policy_of_an_administrator_stays() {
        assert!(platform::set_batch_policy(true).unwrap());
        let mut own = BatchPolicy::default();
        own.set(true);
        own.set(false);
        assert_eq!(policy(), libc::SCHED_BATCH);
        assert!(platform::set_batch_policy(false).unwrap());
    }
}
