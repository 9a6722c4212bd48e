//! Polls until work is done, prints its progress, and gives up on an obstacle that persists.

use std::time::{Duration, Instant};

use crate::plugin::error::{Error, Result, fail};
use crate::plugin::kubectl::Kubectl;
use crate::plugin::text::progress;

const PAUSE: Duration = Duration::from_secs(1);
/// The patience with an obstacle that only a person removes. It covers a status that is not yet up to date.
pub(crate) const BRIEF: Duration = Duration::from_secs(15);
/// The patience with an operator that does not react. It covers the takeover by another operator process.
pub(crate) const OPERATOR: Duration = Duration::from_secs(60);
/// The patience with an obstacle that often passes, such as a pod that waits for a new node.
pub(crate) const LONG: Duration = Duration::from_secs(180);

/// The result of one poll.
#[derive(Debug, PartialEq)]
pub(crate) enum Poll<T> {
    Done(T),
    Working(String),
    /// The wait fails if an obstacle with this patience lasts that long.
    Blocked(String, Duration),
}

/// Polls until `--timeout`. An error of `poll` ends the wait, unless it may come from a restart of the API server.
pub(crate) fn until<T>(kubectl: &Kubectl, mut poll: impl FnMut() -> Result<Poll<T>>) -> Result<T> {
    let mut shown = String::new();
    let mut blocked = Blocked::default();
    loop {
        let (state, patience) = match poll() {
            Ok(Poll::Done(result)) => return Ok(result),
            Ok(Poll::Working(state)) => (state, None),
            Ok(Poll::Blocked(state, patience)) => (state, Some(patience)),
            Err(Error::Kubectl(error)) if !is_final(&error) => (error, Some(OPERATOR)),
            Err(error) => return Err(error),
        };
        if blocked.is_exhausted(patience, Instant::now()) {
            let seconds = patience.unwrap_or_default().as_secs();
            return fail(format!(
                "{state}\nThis has lasted {seconds} s. `{}` may show more.",
                kubectl.shown("events")
            ));
        }
        if kubectl.time_left().is_zero() {
            return fail(format!("not done within --timeout; the last state was: {state}"));
        }
        if state != shown {
            progress(&state);
            shown = state;
        }
        std::thread::sleep(PAUSE.min(kubectl.time_left()));
    }
}

fn is_final(error: &str) -> bool {
    ["(Forbidden)", "(NotFound)", "(Unauthorized)"].iter().any(|reason| error.contains(reason))
}

/// The patience with the current obstacle, and the time at which the obstacle appeared.
#[derive(Default)]
struct Blocked(Option<(Duration, Instant)>);

impl Blocked {
    fn is_exhausted(&mut self, patience: Option<Duration>, now: Instant) -> bool {
        if self.0.map(|(patience, _)| patience) != patience {
            self.0 = patience.map(|patience| (patience, now));
        }
        self.0.is_some_and(|(patience, since)| now - since >= patience)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_obstacle_ends_the_wait() {
        let (mut blocked, start) = (Blocked::default(), Instant::now());
        let polls = [(0, Some(BRIEF)), (14, None), (16, Some(BRIEF)), (30, Some(BRIEF))];
        for (seconds, patience) in polls {
            assert!(!blocked.is_exhausted(patience, start + Duration::from_secs(seconds)));
        }
        assert!(blocked.is_exhausted(Some(BRIEF), start + Duration::from_secs(31)));
    }
}
