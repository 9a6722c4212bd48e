//! Decides when the scrub takes a step. The steps are short and rare, so that they delay few requests.

use std::time::{Duration, Instant};

/// The first round begins soon, so that a member that restarts every day is scrubbed too.
const FIRST_ROUND: Duration = Duration::from_secs(60);
/// The time from the beginning of a round to that of the next. With two rounds a day, damage is found within one.
const ROUND_INTERVAL: Duration = Duration::from_secs(12 * 3600);
/// The longest pause before a round that follows an I/O error.
const HASTENED_ROUND: Duration = Duration::from_secs(10);
/// The time for a round of a large store, in seconds.
const ROUND_S_MAX: u64 = 8 * 3600;
const BYTES_PER_S_MIN: u64 = 1 << 20;
/// A step ends at either limit, because a flush may wait for it.
const STEP_BYTES_MAX: u64 = 2 << 20;
const STEP_TIME_MAX: Duration = Duration::from_millis(50);
/// On a slow disk, each pause is at least so many times as long as the step before it.
const PAUSE_FACTOR: u32 = 9;

pub(super) struct ScrubPace {
    round_began: Instant,
    next_step: Instant,
}

impl ScrubPace {
    pub(super) fn new(now: Instant) -> Self {
        Self { round_began: now + FIRST_ROUND, next_step: now + FIRST_ROUND }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.next_step
    }

    /// Lets the next round begin soon. A running round keeps its pace.
    pub(super) fn hasten_round(&mut self, now: Instant) {
        if self.round_began > now + HASTENED_ROUND {
            self.round_began = now + HASTENED_ROUND;
            self.next_step = self.round_began;
        }
    }

    pub(super) fn step_goes_on(bytes: u64, elapsed: Duration) -> bool {
        bytes < STEP_BYTES_MAX && elapsed < STEP_TIME_MAX
    }

    /// Plans the step after one that has read `bytes` within `elapsed`.
    pub(super) fn pause(&mut self, now: Instant, bytes: u64, elapsed: Duration, file_bytes: u64) {
        // A round reads each byte twice: into the page cache, and as a row.
        let bytes_per_s = (file_bytes / (ROUND_S_MAX / 2)).max(BYTES_PER_S_MIN);
        let pause = Duration::from_secs_f64(bytes as f64 / bytes_per_s as f64);
        self.next_step = now + pause.max(elapsed * PAUSE_FACTOR);
    }

    pub(super) fn end_round(&mut self, now: Instant) {
        self.round_began = now.max(self.round_began + ROUND_INTERVAL);
        self.next_step = self.round_began;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_is_short_and_spares_slow_disks() {
        for (file_bytes, disk_bytes_per_ms) in
            [(8_u64 << 30, 1 << 20), (8 << 30, 10_000), (32 << 30, 100_000)]
        {
            let start = Instant::now();
            let mut pace = ScrubPace::new(start);
            let mut busy = Duration::ZERO;
            while busy.as_millis() as u64 * disk_bytes_per_ms < 2 * file_bytes {
                let ends = |ms: &u64| {
                    !ScrubPace::step_goes_on(ms * disk_bytes_per_ms, Duration::from_millis(*ms))
                };
                let ms = (1..1000).find(ends).unwrap();
                let elapsed = Duration::from_millis(ms);
                pace.pause(pace.next_step + elapsed, ms * disk_bytes_per_ms, elapsed, file_bytes);
                busy += elapsed;
            }
            let round = pace.next_step - start;
            assert!(
                round < Duration::from_secs(12 * 3600) && busy * 10 <= round,
                "{round:?} {busy:?}"
            );
        }
    }
}
