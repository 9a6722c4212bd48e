//! Waits for a condition. A test never sleeps for a fixed time, because that is slow or fails on a busy machine.
//!
//! The functions differ in what an error of the probe means: [`poll`] fails at once, while [`until`] and
//! [`eventually`] try again, as a test must while a member restarts.

use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::process::START_DEADLINE;

/// A probe of [`until`] often reads a page of metrics, which costs the member some CPU time.
const UNTIL_PAUSE: Duration = Duration::from_millis(100);
const EVENTUALLY_PAUSE: Duration = Duration::from_millis(30);

/// Calls `holds` after each `pause` until it returns true. Returns false if that has not happened `within` this time.
pub fn poll(
    within: Duration,
    pause: Duration,
    mut holds: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<bool> {
    let deadline = Instant::now() + within;
    while !holds()? {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        std::thread::sleep(pause);
    }
    Ok(true)
}

/// Waits until `holds` returns true. An error counts as false. The failure names `claim` and the last result.
pub fn until(claim: &str, mut holds: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let mut last = Ok(false);
    let has_held = poll(START_DEADLINE, UNTIL_PAUSE, || {
        last = holds();
        Ok(matches!(last, Ok(true)))
    })?;
    ensure!(has_held, "not in time: {claim}: {last:?}");
    Ok(())
}

/// Repeats `attempt` until it succeeds. After the deadline, returns its last error.
pub fn eventually<T>(mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut last = None;
    poll(START_DEADLINE, EVENTUALLY_PAUSE, || Ok(last.insert(attempt()).is_ok()))?;
    last.expect("`poll` calls its probe at least once")
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn poll_reports_the_deadline_and_passes_an_error_on() {
        assert!(!poll(Duration::ZERO, Duration::ZERO, || Ok(false)).unwrap());
        assert!(poll(Duration::ZERO, Duration::ZERO, || Ok(true)).unwrap());
        assert!(poll(START_DEADLINE, Duration::ZERO, || bail!("broken")).is_err());
    }

    #[test]
    fn until_and_eventually_outlast_errors() {
        let mut results = vec![Ok(true), Ok(false), Err(anyhow::anyhow!("restarting"))];
        until("the last result is true", || results.pop().unwrap()).unwrap();
        assert!(results.is_empty());

        let mut results = vec![Ok(7), Err(anyhow::anyhow!("restarting"))];
        assert_eq!(eventually(|| results.pop().unwrap()).unwrap(), 7);
    }
}
