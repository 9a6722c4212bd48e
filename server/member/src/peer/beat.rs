//! One timer for the periodic work of all peer connections. Wake-ups take most of the CPU time of an idle member.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

pub(super) const INTERVAL: Duration = Duration::from_millis(500);

/// Waits at most [`INTERVAL`]. All callers wake at the same moment.
pub(super) async fn next() {
    static FIRST: LazyLock<Instant> = LazyLock::new(Instant::now);
    tokio::time::sleep_until(next_after(*FIRST, Instant::now()).into()).await;
}

fn next_after(first: Instant, now: Instant) -> Instant {
    let since_last = now.duration_since(first).as_nanos() % INTERVAL.as_nanos();
    now + (INTERVAL - Duration::from_nanos_u128(since_last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_within_one_interval_share_a_beat() {
        let first = Instant::now();
        let at = |ms| first + Duration::from_millis(ms);
        for (now, expected) in [(0, 500), (1, 500), (499, 500), (500, 1000), (60_250, 60_500)] {
            assert_eq!(next_after(first, at(now)), at(expected), "{now}");
        }
    }
}
