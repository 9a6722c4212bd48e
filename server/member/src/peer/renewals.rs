//! Forwards lease renewals to the leader in batches, because one RPC costs more than many renewals.
//!
//! A renewal leaves at once if no batch is under way. Later renewals gather meanwhile, and leave together when that
//! batch has ended:
//!
//! ```text
//! renewal 1 arrives            batch A leaves with [1]
//! renewals 2 and 3 arrive      they gather in batch B
//! A is answered                B leaves with [2, 3]
//! ```
//!
//! Each renewal reaches the leader after its client has sent it, so a batch promises the same as single questions do.
//! Three rules keep one lease from expiring because of others:
//!
//! - A batch waits at most [`GATHER_MAX`] for the previous one. A leader can be slow to answer, for example during a
//!   long sync. It still counts the renewals that have reached it before it expires any lease.
//! - The leader leaves a lease undecided if the answer would wait for a commit. That renewal is then sent alone.
//! - Each client thread has batches of its own, so no renewal waits for another thread that is busy.

use std::collections::HashMap;
use std::thread::{self, ThreadId};
use std::time::Duration;

use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::runtime::handle::{Answer, Asked, Question, RequestError};

/// The most renewals in one batch.
pub(super) const BATCH_LEASES_MAX: usize = 1000;

/// The longest wait for the previous batch: a tenth of the default tick, by which the lease clock moves.
const GATHER_MAX: Duration = Duration::from_millis(10);

/// The renewals that this member forwards to one peer.
#[derive(Default)]
pub(super) struct Renewals {
    /// The newest batch of each client thread.
    newest: Mutex<HashMap<ThreadId, Batch, FxBuildHasher>>,
}

struct Batch {
    /// Closed once the batch has left.
    renewals: mpsc::Sender<Renewal>,
    /// Ends with the batch.
    task: JoinHandle<()>,
}

struct Renewal {
    lease: i64,
    /// Gets the TTL in seconds, or `None` if the leader has left the lease undecided.
    reply: oneshot::Sender<Result<Option<i64>, RequestError>>,
}

impl Renewals {
    /// Answers [`Question::Renew`] through a batch. `ask` sends one question to the peer.
    pub(super) fn renew(
        &self,
        lease: i64,
        ask: impl Fn(Question) -> Asked + Clone + Send + 'static,
    ) -> Asked {
        let (reply, renewed) = oneshot::channel();
        self.add(Renewal { lease, reply }, &ask);
        Box::pin(async move {
            match renewed.await.unwrap_or(Err(RequestError::Timeout))? {
                Some(ttl_s) => Ok(Answer::Renewed { ttl_s }),
                None => ask(Question::Renew { lease }).await,
            }
        })
    }

    /// Adds a renewal to the newest batch, or begins the next batch if that one is full or has left.
    fn add(
        &self,
        mut renewal: Renewal,
        ask: &(impl Fn(Question) -> Asked + Clone + Send + 'static),
    ) {
        let thread = thread::current().id();
        let mut newest = self.newest.lock();
        if let Some(batch) = newest.get(&thread) {
            let Err(refused) = batch.renewals.try_send(renewal) else { return };
            renewal = refused.into_inner();
        }
        let (renewals, gathered) = mpsc::channel(BATCH_LEASES_MAX);
        assert!(renewals.try_send(renewal).is_ok(), "a new batch has room");
        let previous = newest.remove(&thread).map(|batch| batch.task);
        // The task runs on this thread, where passing on the answers needs no system call.
        let task = tokio::spawn(send(gathered, previous, ask.clone()));
        newest.insert(thread, Batch { renewals, task });
    }
}

/// Sends the renewals that gather until the `previous` batch ends, and passes on their answers.
async fn send(
    mut gathered: mpsc::Receiver<Renewal>,
    previous: Option<JoinHandle<()>>,
    ask: impl Fn(Question) -> Asked,
) {
    if let Some(previous) = previous {
        let _ = tokio::time::timeout(GATHER_MAX, previous).await;
    }
    gathered.close();
    let mut renewals = Vec::new();
    while gathered.recv_many(&mut renewals, BATCH_LEASES_MAX).await > 0 {}
    // A cancelled renewal no longer counts against the bound of its member, so it must not pile up at a slow leader.
    renewals.retain(|renewal| !renewal.reply.is_closed());
    if renewals.is_empty() {
        return;
    }

    let leases = renewals.iter().map(|renewal| renewal.lease).collect();
    let asked = ask(Question::RenewBatch { leases });
    let answer = tokio::select! {
        biased;
        answer = asked => answer,
        // A frozen leader never answers, so the timeouts of the renewals have to end the RPC.
        () = all_abandoned(&mut renewals) => return,
    };
    let ttls_s = answer.and_then(|answer| match answer {
        Answer::RenewedBatch { ttls_s } if ttls_s.len() == renewals.len() => Ok(ttls_s),
        _ => Err(RequestError::Timeout),
    });
    for (position, renewal) in renewals.into_iter().enumerate() {
        let ttl_s = ttls_s.as_ref().map(|ttls_s| ttls_s[position]).map_err(|error| *error);
        // Fails if the client has cancelled its request.
        let _ = renewal.reply.send(ttl_s);
    }
}

async fn all_abandoned(renewals: &mut [Renewal]) {
    for renewal in renewals {
        renewal.reply.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Reply = oneshot::Sender<Result<Answer, RequestError>>;

    /// A follower whose questions the test answers.
    struct Follower {
        renewals: Renewals,
        to_leader: mpsc::UnboundedSender<(Question, Reply)>,
        questions: mpsc::UnboundedReceiver<(Question, Reply)>,
    }

    impl Follower {
        fn new() -> Self {
            let (to_leader, questions) = mpsc::unbounded_channel();
            Self { renewals: Renewals::default(), to_leader, questions }
        }

        fn renew(&self, lease: i64) -> Asked {
            let to_leader = self.to_leader.clone();
            self.renewals.renew(lease, move |question| -> Asked {
                let (reply, answer) = oneshot::channel();
                to_leader.send((question, reply)).unwrap();
                Box::pin(async { answer.await.unwrap() })
            })
        }

        async fn expect_batch(&mut self, leases: impl IntoIterator<Item = i64>) -> Reply {
            let (question, reply) = self.questions.recv().await.unwrap();
            assert_eq!(question, Question::RenewBatch { leases: Vec::from_iter(leases) });
            reply
        }
    }

    #[tokio::test(start_paused = true)]
    async fn renewals_gather_behind_a_silent_batch_and_then_pass_it() {
        let mut follower = Follower::new();
        let first = follower.renew(1);
        let mut unanswered = follower.expect_batch([1]).await;
        let second = follower.renew(2);
        tokio::time::advance(GATHER_MAX / 2).await;
        let later = [second, follower.renew(3)];
        let reply = follower.expect_batch([2, 3]).await;
        reply.send(Ok(Answer::RenewedBatch { ttls_s: vec![Some(20), Some(30)] })).unwrap();
        for (renewal, ttl_s) in later.into_iter().zip([20, 30]) {
            assert_eq!(renewal.await, Ok(Answer::Renewed { ttl_s }));
        }
        assert!(!unanswered.is_closed());
        drop(first);
        unanswered.closed().await;
    }

    #[tokio::test]
    async fn undecided_lease_is_sent_alone_and_delays_no_other() {
        let mut follower = Follower::new();
        let undecided = tokio::spawn(follower.renew(1));
        let cancelled = follower.renew(2);
        let alive = follower.renew(3);
        drop(follower.renew(4));
        let reply = follower.expect_batch([1, 2, 3]).await;
        drop(cancelled);
        reply.send(Ok(Answer::RenewedBatch { ttls_s: vec![None, Some(20), Some(30)] })).unwrap();
        assert_eq!(alive.await, Ok(Answer::Renewed { ttl_s: 30 }));
        let (question, reply) = follower.questions.recv().await.unwrap();
        assert_eq!(question, Question::Renew { lease: 1 });
        reply.send(Ok(Answer::Renewed { ttl_s: 0 })).unwrap();
        assert_eq!(undecided.await.unwrap(), Ok(Answer::Renewed { ttl_s: 0 }));
    }

    #[tokio::test]
    async fn error_or_short_answer_fails_each_renewal() {
        let short = Answer::RenewedBatch { ttls_s: vec![Some(10)] };
        let changed = RequestError::LeaderChanged;
        let mut follower = Follower::new();
        for (answer, expected) in [(Err(changed), changed), (Ok(short), RequestError::Timeout)] {
            let renewals = [1, 2].map(|lease| follower.renew(lease));
            follower.expect_batch([1, 2]).await.send(answer).unwrap();
            for renewal in renewals {
                assert_eq!(renewal.await, Err(expected));
            }
        }
    }

    #[tokio::test]
    async fn full_batch_is_followed_by_another() {
        let mut follower = Follower::new();
        let last = BATCH_LEASES_MAX as i64;
        let _renewals = Vec::from_iter((0..=last).map(|lease| follower.renew(lease)));
        let _full = follower.expect_batch(0..last).await;
        let _rest = follower.expect_batch([last]).await;
    }
}
