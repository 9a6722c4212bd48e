//! Sends etcd's Go client from a cut-off member to another one.
//!
//! That client takes its endpoints in turn, so a cut-off member gets its share of all calls. It repeats a call, even a
//! write, after [`Refusal::NOT_READY`]. So a call that needs a quorum waits here while the member's contact is doubtful or
//! lost. The call goes on as soon as the contact is back, and is refused after a pause if the contact is lost.
//!
//! **The refusal promises that the write is in no log.** That holds because this wait precedes all work on the call. A call
//! that has passed it is never refused for a lost contact, and neither is a step within a lock or a campaign.
//!
//! # The pause
//!
//! If the cluster has lost its quorum, all members refuse. The client gives up after 100 attempts, and these must outlast
//! its deadline. So the pause is half the time for which the client has tried, up to the timeout of a request. A new call
//! leaves soon, and 100 attempts still last ten minutes.
//!
//! The member recognizes a repeated call by its message and the moment of its deadline. The call's `grpc-timeout` has then
//! shrunk by the time for which the client has tried. Without a deadline, equal calls of a connection look like one call,
//! and wait longer.
//!
//! Other clients take the refusal for a failure. Their calls wait in Raft, until they time out.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use quorate_proto::etcdserverpb::TxnRequest;

use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use super::request::{is_read_only, is_serializable};
use crate::config::WhenCutOff;
use crate::runtime::handle::{Contact, Standing};

/// With this pause, 100 attempts last 25 s even if the member does not recognize them, as when each has a new deadline.
const PAUSE_MIN_MS: u64 = 250;
/// Deadlines are compared at this precision, which covers the delays of a network and of ticks.
const DEADLINE_STEP_MS: u64 = 2000;
/// A call has ended if it stays away for this many request timeouts. Meanwhile, each other member could have held it.
const RETURN_TIMEOUTS_MAX: u64 = 10;
/// The calls in each of the two generations of [`RefusedCalls`], which so take at most 1 MiB.
const GENERATION_CALLS_MAX: usize = 14_000;

/// A request that needs a quorum, and that the client can repeat.
pub(super) struct Repeatable<'a> {
    pub(super) method: &'static str,
    pub(super) message: &'a dyn Encode,
    pub(super) is_stream: bool,
}

/// The encoding of a message, which `prost` does not offer for a trait object.
pub(super) trait Encode: Sync {
    fn encoded(&self) -> Vec<u8>;
}

impl<T: prost::Message> Encode for T {
    fn encoded(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

pub(super) fn txn_needs_quorum(request: &TxnRequest) -> bool {
    !(is_read_only(request) && is_serializable(request))
}

impl Context {
    /// Returns whether a call that needs a quorum has to [wait for the contact](Context::await_contact).
    pub(super) fn holds_calls_of(&self, caller: &Caller) -> bool {
        caller.repeats.is_some()
            && is_missing(self.handle().standing())
            && self.handle().when_cut_off() != WhenCutOff::Wait
    }

    /// Waits until this member is in contact with a quorum.
    ///
    /// # Errors
    /// [`Refusal::NOT_READY`]: the client should try another member.
    pub(super) async fn await_contact(
        &self,
        caller: &Caller,
        request: Repeatable<'_>,
    ) -> Result<(), Refusal> {
        let handle = self.handle();
        let arrival = handle.standing();
        if !is_missing(arrival) {
            return Ok(());
        }
        let timeout_ms = caller.repeats.and_then(|repeats| repeats.timeout_ms);
        let connection = caller.account.client().connection;
        let attempt = Attempt::new(&request, connection, timeout_ms, arrival.clock_ms);
        let pause_max_ms = handle.request_timeout_ms();
        let pause_ms = match request.is_stream {
            // The client repeats a stream only once. Both attempts together wait as long as a request that times out.
            true => pause_max_ms / 2,
            false => self.refused_calls().lock().pause_ms(attempt, pause_max_ms),
        };
        let is_due = |now: Standing| {
            now.contact == Contact::Lost && now.clock_ms > arrival.clock_ms + pause_ms
        };
        match handle.await_standing(|now| !is_missing(now) || is_due(now)).await {
            Ok(now) if !is_missing(now) => Ok(()),
            // A member whose disk hangs cannot serve the call either.
            Ok(_) | Err(_) => Err(Refusal::NOT_READY),
        }
    }
}

fn is_missing(standing: Standing) -> bool {
    matches!(standing.contact, Contact::Doubtful | Contact::Lost)
}

#[derive(Clone, Copy)]
struct Attempt {
    /// A number that the attempts of a call share.
    call: u64,
    timeout_ms: Option<u64>,
    /// On the clock of [`Standing`].
    arrival_ms: u64,
}

impl Attempt {
    fn new(
        request: &Repeatable<'_>,
        connection: u64,
        timeout_ms: Option<u64>,
        arrival_ms: u64,
    ) -> Self {
        let mut hasher = DefaultHasher::new();
        (request.method, request.message.encoded()).hash(&mut hasher);
        // A proxy may send each attempt over another connection, so the deadline is the better evidence.
        let deadline = timeout_ms.map(|it| arrival_ms.saturating_add(it) / DEADLINE_STEP_MS);
        deadline.ok_or(connection).hash(&mut hasher);
        Self { call: hasher.finish(), timeout_ms, arrival_ms }
    }

    /// Returns a time that grows from each attempt of a call to the next.
    fn time_ms(self) -> u64 {
        self.timeout_ms.map_or(self.arrival_ms, |timeout_ms| u64::MAX - timeout_ms)
    }
}

/// The calls that this member has held lately. A full generation replaces the older one.
#[derive(Default)]
pub(super) struct RefusedCalls {
    newer: HashMap<u64, Seen>,
    older: HashMap<u64, Seen>,
}

#[derive(Clone, Copy)]
struct Seen {
    /// The earliest [`Attempt::time_ms`].
    first_ms: u64,
    last_arrival_ms: u64,
}

impl RefusedCalls {
    /// Notes an attempt, and returns the pause before its refusal.
    fn pause_ms(&mut self, attempt: Attempt, pause_max_ms: u64) -> u64 {
        let away_ms_max = RETURN_TIMEOUTS_MAX * pause_max_ms;
        let known = self.newer.get(&attempt.call).or_else(|| self.older.get(&attempt.call));
        let known = known.filter(|seen| attempt.arrival_ms <= seen.last_arrival_ms + away_ms_max);
        let first_ms = known.map_or(u64::MAX, |seen| seen.first_ms).min(attempt.time_ms());
        if self.newer.len() >= GENERATION_CALLS_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(attempt.call, Seen { first_ms, last_arrival_ms: attempt.arrival_ms });

        let tried_ms = attempt.time_ms() - first_ms;
        let pause_ms = (tried_ms / 2).max(PAUSE_MIN_MS).min(pause_max_ms);
        // Another member needs some of the remaining time.
        attempt.timeout_ms.map_or(pause_ms, |timeout_ms| pause_ms.min(timeout_ms / 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ATTEMPTS_MAX: usize = 100;
    const TICK_MS: u64 = 100;

    fn pause_ms(
        member: &mut RefusedCalls,
        connection: u64,
        timeout_ms: Option<u64>,
        now_ms: u64,
    ) -> u64 {
        let request = Repeatable { method: "Range", message: &(), is_stream: false };
        member.pause_ms(Attempt::new(&request, connection, timeout_ms, now_ms), 7000)
    }

    /// Returns the time after which etcd's client gives up a call that all members refuse.
    fn tried_ms(members: usize, timeout_ms: impl Fn(u64) -> Option<u64>) -> u64 {
        let mut members = Vec::from_iter((0..members).map(|_| RefusedCalls::default()));
        let mut now_ms = 0;
        for attempt in 0..ATTEMPTS_MAX {
            let at = attempt % members.len();
            let pause_ms = pause_ms(&mut members[at], 1, timeout_ms(now_ms), now_ms);
            now_ms += (pause_ms / TICK_MS + 1) * TICK_MS;
        }
        now_ms
    }

    #[test]
    fn attempts_outlast_deadline_without_quorum() {
        for members in 1..=9 {
            for deadline_ms in [100_u64, 2000, 5000, 34_000, 60_000, 500_000] {
                let tried_ms = tried_ms(members, |now_ms| Some(deadline_ms.saturating_sub(now_ms)));
                assert!(tried_ms >= deadline_ms, "{members} {deadline_ms}");
            }
            assert!(tried_ms(members, |_| None) >= 600_000, "{members}");
            assert!(tried_ms(members, |_| Some(5000)) >= 25_000, "each attempt has a new deadline");
        }
    }

    #[test]
    fn equal_new_calls_leave_soon() {
        let mut member = RefusedCalls::default();
        for number in 0..3 * GENERATION_CALLS_MAX as u64 {
            let now_ms = number * TICK_MS;
            assert_eq!(pause_ms(&mut member, 0, Some(2000), now_ms), PAUSE_MIN_MS);
            assert_eq!(pause_ms(&mut member, number, None, now_ms), PAUSE_MIN_MS);
        }
        assert!(member.newer.len() + member.older.len() <= 2 * GENERATION_CALLS_MAX);

        let mut member = RefusedCalls::default();
        for timeout_ms in [60_000, 32_000, 10_000] {
            assert_eq!(pause_ms(&mut member, 0, Some(timeout_ms), 0), PAUSE_MIN_MS);
        }
    }
}
