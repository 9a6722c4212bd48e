//! Measures how long the owner waits for the write lock of the key space, and how long it holds the lock.

use std::ops::{Deref, DerefMut};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::{RwLock, RwLockWriteGuard};

use crate::mvcc::KeySpace;

/// The longest times so far. They stay zero without a clock, as in the simulator.
#[derive(Default)]
pub struct LockTimes {
    clock: OnceLock<Box<dyn Fn() -> Duration + Send + Sync>>,
    wait_ns_max: AtomicU64,
    hold_ns_max: AtomicU64,
}

impl LockTimes {
    /// Starts to measure with a monotonic clock. Only the first call has an effect.
    pub fn start(&self, clock: impl Fn() -> Duration + Send + Sync + 'static) {
        self.clock.get_or_init(|| Box::new(clock));
    }

    pub fn wait_max(&self) -> Duration {
        Duration::from_nanos(self.wait_ns_max.load(Relaxed))
    }

    pub fn hold_max(&self) -> Duration {
        Duration::from_nanos(self.hold_ns_max.load(Relaxed))
    }

    pub(super) fn write<'a>(&'a self, lock: &'a RwLock<KeySpace>) -> WriteGuard<'a> {
        let mut since_ns = self.now_ns();
        let key_space = lock.try_write().unwrap_or_else(|| {
            let key_space = lock.write();
            since_ns = self.record(&self.wait_ns_max, since_ns);
            key_space
        });
        WriteGuard { times: self, since_ns, key_space }
    }

    /// Raises `max` to the time after `since_ns`, and returns the current time.
    fn record(&self, max: &AtomicU64, since_ns: u64) -> u64 {
        let now_ns = self.now_ns();
        max.fetch_max(now_ns.saturating_sub(since_ns), Relaxed);
        now_ns
    }

    fn now_ns(&self) -> u64 {
        self.clock.get().map_or(0, |clock| u64::try_from(clock().as_nanos()).unwrap_or(u64::MAX))
    }
}

/// The key space, locked for the owner.
pub struct WriteGuard<'a> {
    times: &'a LockTimes,
    since_ns: u64,
    key_space: RwLockWriteGuard<'a, KeySpace>,
}

impl Deref for WriteGuard<'_> {
    type Target = KeySpace;

    fn deref(&self) -> &KeySpace {
        &self.key_space
    }
}

impl DerefMut for WriteGuard<'_> {
    fn deref_mut(&mut self) -> &mut KeySpace {
        &mut self.key_space
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        self.times.record(&self.times.hold_ns_max, self.since_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::Limits;

    #[test]
    fn longest_wait_and_hold_are_kept() {
        static NOW_S: AtomicU64 = AtomicU64::new(0);
        let (times, lock) = (LockTimes::default(), RwLock::new(KeySpace::new(Limits::window(0))));
        times.start(|| Duration::from_secs(NOW_S.load(Relaxed)));
        let hold = |seconds| {
            let _guard = times.write(&lock);
            NOW_S.fetch_add(seconds, Relaxed);
        };
        std::thread::scope(|threads| {
            let _reader = lock.read();
            threads.spawn(|| hold(3));
            // A waiting writer keeps new readers out.
            while lock.try_read().is_some() {
                std::thread::yield_now();
            }
            NOW_S.fetch_add(7, Relaxed);
        });
        hold(1);
        assert_eq!((times.wait_max().as_secs(), times.hold_max().as_secs()), (7, 3));
    }
}
