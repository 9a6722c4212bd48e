//! Lets the calls of a listener finish when the member stops.
//!
//! ```text
//! at once        the listener closes, and each connection sends GOAWAY
//! after 40 ms    endless streams, waiting locks and waiting campaigns end with UNAVAILABLE
//! then           a connection ends once its client has confirmed the GOAWAY, and has read all responses
//! ```
//!
//! A frozen client never confirms or reads. So the wait also ends once no connection has had any traffic for a while.
//! The traffic of all connections counts together, because a large read may wait for memory behind another client.

use std::convert::Infallible;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::net::{Account, Intake};

/// The time between two checks. A stream that ended before the GOAWAY has left would return on the same connection.
const POLL: Duration = Duration::from_millis(40);
/// The longest silence without an open request. A far client may have sent a call before it got the GOAWAY.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// The longest silence with an open request. It covers an election.
const STALL_MAX: Duration = Duration::from_secs(3);
/// The longest wait. Kubernetes gives a pod 30 s.
const DRAIN_MAX: Duration = Duration::from_secs(20);

/// The last moments at which the connections of a stopping listener have had traffic, and an open request.
#[derive(Default)]
pub(super) struct Drain {
    traffic_at: Mutex<Option<Instant>>,
    busy_at: Mutex<Option<Instant>>,
}

impl Drain {
    /// Ends the endless calls of a connection, and reports its activity.
    pub(super) async fn follow(&self, account: &Account, intake: &Intake) -> Infallible {
        loop {
            let before = intake.traffic_bytes();
            sleep(POLL).await;
            account.announce_stop();
            self.note(intake.traffic_bytes() > before, account.is_busy());
        }
    }

    fn note(&self, has_traffic: bool, is_busy: bool) {
        if has_traffic {
            *self.traffic_at.lock() = Some(Instant::now());
        }
        if is_busy {
            *self.busy_at.lock() = Some(Instant::now());
        }
    }

    /// Waits until the remaining connections are not worth a longer wait.
    pub(super) async fn expired(&self) {
        let began = Instant::now();
        while !self.is_expired(began, Instant::now()) {
            sleep(POLL).await;
        }
    }

    fn is_expired(&self, began: Instant, now: Instant) -> bool {
        let silent = now - self.traffic_at.lock().unwrap_or(began);
        let idle = now - self.busy_at.lock().unwrap_or(began);
        now - began >= DRAIN_MAX || silent >= STALL_MAX || silent.min(idle) >= ROUND_TRIP_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_progress_extends_the_wait() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        for (traffic_ms, busy_ms, now_ms, is_expired) in [
            (0, 0, 300, false),
            (0, 0, 600, true),
            (0, 2000, 2000, false),
            (0, 4000, 4000, true),
            (19_000, 19_500, 19_500, false),
            (20_000, 20_000, 20_000, true),
        ] {
            let drain = Drain {
                traffic_at: Some(at(traffic_ms)).into(),
                busy_at: Some(at(busy_ms)).into(),
            };
            assert_eq!(drain.is_expired(began, at(now_ms)), is_expired, "{now_ms}");
        }
    }
}
