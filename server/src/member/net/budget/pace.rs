//! Tells a client that has stopped reading from one that reads slowly.
//!
//! The member sees a client read only when its socket or its HTTP/2 window takes more bytes, and that happens in steps of
//! 64 KiB or more. So a pause says little, and the member compares the client with one that reads at the minimum speed:
//!
//! ```text
//! second                    1   2   3   4   5   6   7   8   9
//! 96 KiB every third second 1   2   0   1   2   0   1   2   0     seconds behind
//! nothing                   1   2   3   4   5   6   7   8   8     stopped from second 8 on
//! ```
//!
//! Only time in which bytes are ready for the client counts. The lag has an upper bound, so a client that resumes
//! reading stops counting as stopped with its first step.
//!
//! An application that leaves a full window unread for 8 s counts as stopped, even if it reads that
//! window in one go afterwards. A connection also counts as stopped if it reads its other streams,
//! but leaves a large response unread for 9 to 22 s, depending on its size.

/// The speed from which on a client keeps reading, in bytes per second.
pub(super) const BYTES_PER_SECOND_MIN: u64 = 24 << 10;
/// A client has stopped once it is so far behind the minimum speed.
pub(super) const LAG_MS_MAX: u64 = 8_000;
/// The most time that one observation counts. A longer gap means that the member did not run, and so sent nothing.
const STEP_MS_MAX: u64 = 1_000;

#[derive(Default)]
pub(super) struct Pace {
    lag_ms: u64,
    /// The bytes that the client had taken at the last observation.
    taken_bytes: u64,
    was_ready: bool,
    /// The last time at which the client took any bytes, or had none to take.
    pub(super) stuck_since_ms: u64,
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
        let lag_ms = match had_to_read {
            true => self.lag_ms + step_ms,
            false => self.lag_ms.saturating_sub(step_ms),
        };
        let earned_ms = new_bytes.saturating_mul(1000) / BYTES_PER_SECOND_MIN;
        self.lag_ms = lag_ms.saturating_sub(earned_ms).min(LAG_MS_MAX);
    }

    /// Returns whether the client has taken nothing for a while. It may be between two steps, so it has not stopped yet.
    pub(super) fn is_stuck(&self, now_ms: u64) -> bool {
        self.was_ready && now_ms - self.stuck_since_ms >= LAG_MS_MAX / 4
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.lag_ms == LAG_MS_MAX
    }
}
