//! Tells a client that has stopped reading from one that reads slowly.
//!
//! The member sees a client read only when its socket or its HTTP/2 window takes more bytes, and that happens in large
//! steps. gRPC for Java takes a window of 1 MiB at once, and returns it in halves as its application consumes the messages.
//! gRPC for Go returns quarters, and both enlarge their windows on a fast link. At 32 KB a second, half a MiB means 16 s of silence.
//!
//! So each step earns the time in which a client at the minimum speed would consume it. The member has *patience* for that
//! time and 8 s more, and a client has stopped once the patience is used up:
//!
//! ```text
//! second                         0   10   20   30   40   50   60
//! 1 MiB, and 512 KiB every 16 s  51  41   51   41   47   53   43     seconds of patience
//! 1 MiB, and then nothing        51  41   31   21   11    1    0     stopped from second 51 on
//! nothing                         8   0                              stopped from second 8 on
//! ```
//!
//! The last 8 s pass only while bytes are ready for the client. A client that resumes reading stops counting as stopped
//! with its first step.
//!
//! The patience ends after 55 s, however much a client has taken. A longer pause between two steps looks exactly like a stop,
//! and other responses would have to wait for as long.

/// The speed from which on a client keeps reading, in bytes per second.
const BYTES_PER_SECOND_MIN: u64 = 24 << 10;
/// The patience with a client that has earned no time.
pub(super) const GRACE_MS: u64 = 8_000;
/// Leaves time to measure the socket, so that a stopped client is closed within a minute.
pub(super) const PATIENCE_MS_MAX: u64 = 55_000;
/// The most time that one observation counts. A longer gap means that the member did not run, and so sent nothing.
const STEP_MS_MAX: u64 = 1_000;

pub(super) struct Pace {
    /// The client has stopped if it takes none of its ready bytes for this long.
    pub(super) patience_ms: u64,
    /// The bytes that the client had taken at the last observation.
    taken_bytes: u64,
    was_ready: bool,
    /// The last time at which the client took any bytes, or had none to take.
    pub(super) stuck_since_ms: u64,
    /// All the time for which bytes have been ready for the client.
    pub(super) ready_ms: u64,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            patience_ms: GRACE_MS,
            taken_bytes: 0,
            was_ready: false,
            stuck_since_ms: 0,
            ready_ms: 0,
        }
    }
}

fn earned_ms(bytes: u64) -> u64 {
    bytes.saturating_mul(1000) / BYTES_PER_SECOND_MIN
}

/// Returns the longest pause of a client that has `bytes` to consume, and keeps reading.
pub(super) fn pause_ms_max(bytes: u64) -> u64 {
    (GRACE_MS + earned_ms(bytes)).min(PATIENCE_MS_MAX)
}

impl Pace {
    /// Notes all bytes that the client has taken so far, and whether more are ready for it.
    pub(super) fn observe(
        &mut self,
        now_ms: u64,
        elapsed_ms: u64,
        taken_bytes: u64,
        is_ready: bool,
    ) {
        let new_bytes = taken_bytes.saturating_sub(self.taken_bytes);
        self.taken_bytes += new_bytes;
        let had_to_read = std::mem::replace(&mut self.was_ready, is_ready) && is_ready;
        if new_bytes > 0 || !had_to_read {
            self.stuck_since_ms = now_ms;
        }

        let step_ms = elapsed_ms.min(STEP_MS_MAX);
        if had_to_read {
            self.ready_ms += step_ms;
        } else {
            self.refund(step_ms);
        }
        // The client consumes its earlier steps even while no new bytes are ready, so the time that they earned always passes.
        let floor_ms = if had_to_read { 0 } else { self.patience_ms.min(GRACE_MS) };
        let left_ms = (self.patience_ms + earned_ms(new_bytes)).saturating_sub(step_ms);
        self.patience_ms = left_ms.clamp(floor_ms, PATIENCE_MS_MAX);
    }

    /// Restores up to `idle_ms` of the grace period, for a time in which the client had nothing to read.
    pub(super) fn refund(&mut self, idle_ms: u64) {
        self.patience_ms += idle_ms.min(GRACE_MS.saturating_sub(self.patience_ms));
    }

    /// Returns whether the client has taken nothing for a while. It may be between two steps, so it has not stopped yet.
    pub(super) fn is_stuck(&self, now_ms: u64) -> bool {
        self.was_ready && now_ms - self.stuck_since_ms >= GRACE_MS / 4
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.patience_ms == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the second in which a client counts as stopped, if it does within ten minutes. Bytes are always ready.
    fn stops_at(taken_bytes: impl Fn(u64) -> u64) -> Option<u64> {
        let mut pace = Pace::default();
        (0..600).find(|second| {
            pace.observe(second * 1000, 1000, taken_bytes(*second), true);
            pace.has_stopped()
        })
    }

    #[test]
    fn client_that_returns_its_window_in_steps_keeps_reading() {
        for (window_bytes, parts) in [(MIB, 2), (MIB / 16, 4), (MIB, 4), (6 * MIB, 4)] {
            let step_bytes = window_bytes / parts;
            let taken = |second| window_bytes + second * 32_000 / step_bytes * step_bytes;
            assert_eq!(stops_at(taken), None, "a window of {window_bytes} bytes");
        }
    }

    /// The largest windows of gRPC for Go and for Java both have steps of 4 MiB.
    #[test]
    fn largest_steps_need_a_faster_client() {
        let stops_with = |bytes_per_second: u64| {
            stops_at(|second| 16 * MIB + second * bytes_per_second / (4 * MIB) * (4 * MIB))
        };
        assert_eq!(stops_with(80_000), None);
        assert_eq!(stops_with(70_000), Some(55));
    }

    #[test]
    fn client_stops_within_a_minute_whatever_it_has_taken() {
        assert_eq!(stops_at(|_| 0), Some(8));
        for window_bytes in [MIB / 16, MIB, 16 * MIB, 1 << 40] {
            assert!(stops_at(|_| window_bytes).is_some_and(|second| second < 60));
        }
    }

    #[test]
    fn earned_time_passes_while_the_client_is_idle() {
        let mut pace = Pace::default();
        (0..100).for_each(|second| pace.observe(second * 1000, 1000, 16 * MIB, false));
        assert_eq!(pace.patience_ms, GRACE_MS);
    }
}
