//! Removes the key of a lock or a campaign whose call has ended without success.
//!
//! Otherwise the key would block its queue for as long as the client keeps its lease. `lock_queue` explains the rule that
//! makes this safe: a cleanup deletes only one revision of the key, and only a *removable* one, at which no call holds the
//! lock or can still get it. The put of a failed call is removable in three cases:
//!
//! - The put has created the key.
//! - The key was not the oldest at that put, so no call has got the lock with it yet.
//! - The put has replaced a removable put of another failed call on this member.
//!
//! The third case is a client that gives up twice with one lease, while both puts are on their way:
//!
//! ```text
//! call 1 puts the key at revision 5     creates the key
//! call 2 puts the key at revision 6     voids the cleanup of call 1, which deletes only revision 5
//! ```
//!
//! Call 2 finds the key as the oldest, just as if its client held the lock already. Only this member knows that call 1 has
//! failed, so call 2 *inherits* its cleanup. If call 1 went to another member, the key stays until its lease ends.
//!
//! The key also stays until its lease ends in these cases:
//!
//! - The member crashes, or stays cut off from the cluster for more than about a minute.
//! - The member stops while the call waits. It leaves the key on purpose, so that the client can
//!   repeat the call on another member and keep its place in the queue.
//! - The call succeeded just as the client gave up, so the response was lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_logic::mvcc::Outcome;
use tokio::sync::oneshot;
use tonic::Code;

use super::local_client::LocalClient;
use super::lock_queue::Queue;

/// Without a quorum, these attempts last about a minute. After them, the key ends with its lease.
const CLEANUP_ATTEMPTS_MAX: usize = 8;
/// The most puts of failed calls that are remembered for one key. A client has few attempts under way at a time.
const FAILED_PUTS_MAX: usize = 64;

/// The keys for which this member has open calls or cleanups. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct LockKeys(Arc<Mutex<BTreeMap<Bytes, KeyCalls>>>);

#[derive(Default)]
struct KeyCalls {
    /// The number of [`KeyUse`]s.
    uses: usize,
    /// The puts of failed calls by their revision.
    failed: BTreeMap<i64, FailedPut>,
}

struct FailedPut {
    replaced: Option<i64>,
    is_removable: bool,
}

/// An applied put of a call.
#[derive(Clone, Copy)]
struct Put {
    revision: i64,
    /// The `mod_revision` of the key before the put, if the key existed.
    replaced: Option<i64>,
}

impl Put {
    /// Reads the outcome of a transaction that begins with a put with `prev_kv`, unless it took a branch without one.
    fn of(outcome: &Outcome) -> Option<Self> {
        let Outcome::Txn { revision, outcomes, .. } = outcome else { return None };
        let Outcome::Put { prev, .. } = outcomes.first()? else { return None };
        Some(Self { revision: *revision, replaced: prev.map(|prev| prev.main) })
    }
}

/// Keeps the record of a key alive, from the beginning of a call to the end of its cleanup.
struct KeyUse {
    keys: LockKeys,
    key: Bytes,
}

impl KeyUse {
    fn new(keys: &LockKeys, key: Bytes) -> Self {
        keys.0.lock().entry(key.clone()).or_default().uses += 1;
        Self { keys: keys.clone(), key }
    }

    /// Records the put of a failed call. Returns the revision to delete, if the put is removable.
    ///
    /// The member may learn of two failures in either order. So this follows the recorded puts that have replaced `put`, and
    /// returns the last of them.
    fn record_failure(&self, put: Put, is_removable: bool) -> Option<i64> {
        let mut keys = self.keys.0.lock();
        let failed = &mut keys.get_mut(&self.key).expect("this use keeps the record").failed;
        let replaced = put.replaced.and_then(|replaced| failed.get(&replaced));
        let is_removable = is_removable || replaced.is_some_and(|replaced| replaced.is_removable);
        failed.insert(put.revision, FailedPut { replaced: put.replaced, is_removable });
        if failed.len() > FAILED_PUTS_MAX {
            failed.pop_first();
        }
        if !is_removable {
            return None;
        }
        let mut last = put.revision;
        for (revision, later) in failed.range_mut(put.revision + 1..) {
            if later.replaced == Some(last) {
                later.is_removable = true;
                last = *revision;
            }
        }
        Some(last)
    }
}

impl Drop for KeyUse {
    fn drop(&mut self) {
        let mut keys = self.keys.0.lock();
        let calls = keys.get_mut(&self.key).expect("this use keeps the record");
        calls.uses -= 1;
        if calls.uses == 0 {
            keys.remove(&self.key);
        }
    }
}

/// Lets a call leave its queue if the call fails or is cancelled.
pub(super) struct Cleanup(Option<Debt>);

/// The work that the member owes if a call ends now.
struct Debt {
    queue: Queue,
    key: KeyUse,
    /// The revision that this member had applied when the call arrived.
    arrival: i64,
    /// The outcomes of the call's puts. A call puts its key when it enters the queue, and perhaps again at its turn.
    puts: Vec<oneshot::Receiver<Put>>,
    /// The first put has found an older key in the queue.
    has_waited: bool,
}

impl Cleanup {
    pub(super) fn new(queue: &Queue, key: Bytes, arrival: i64) -> Self {
        let key = KeyUse::new(queue.client.lock_keys(), key);
        Self(Some(Debt { queue: queue.clone(), key, arrival, puts: Vec::new(), has_waited: false }))
    }

    fn debt(&mut self) -> &mut Debt {
        self.0.as_mut().expect("only the end of the cleanup takes the debt")
    }

    /// Returns the client for the call's next put. If the call ends first, the cleanup still learns whether that put was
    /// applied. It never repeats the put.
    pub(super) fn client_for_put(&mut self) -> LocalClient {
        let (sender, receiver) = oneshot::channel();
        let sender = Mutex::new(Some(sender));
        let debt = self.debt();
        debt.puts.push(receiver);
        debt.queue.client.observed_by(Arc::new(move |outcome| {
            if let Some((sender, put)) = sender.lock().take().zip(Put::of(outcome)) {
                // Fails if the call has succeeded already.
                let _ = sender.send(put);
            }
        }))
    }

    /// Notes that the first put has found an older key in the queue.
    pub(super) fn note_waiting(&mut self) {
        self.debt().has_waited = true;
    }

    /// Leaves the key in the queue.
    pub(super) fn keep_key(mut self) {
        self.0 = None;
    }

    /// Removes the key before the call ends.
    pub(super) async fn run(mut self) {
        if let Some(debt) = self.0.take() {
            debt.pay().await;
        }
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        let Some(debt) = self.0.take() else { return };
        let client = debt.queue.client.clone();
        // A waiter's key exists, so its cleanup must run. Any other call can be one of a flood of cancelled calls.
        let memory = client.reserve_detached(debt.key.key.len());
        if memory.is_some() || debt.has_waited {
            client.detach(async move {
                debt.pay().await;
                drop(memory);
            });
        }
    }
}

impl Debt {
    async fn pay(mut self) {
        for (number, put) in std::mem::take(&mut self.puts).into_iter().enumerate() {
            let Ok(put) = put.await else { return };
            let is_removable = match put.replaced {
                _ if number == 0 && self.has_waited => true,
                None => true,
                // Another call has put the key since this call arrived. That call is probably the newer one, and still waits.
                Some(replaced) if replaced > self.arrival => false,
                Some(_) => self.was_waiting(put).await,
            };
            self.leave(put, is_removable).await;
        }
    }

    /// Returns whether an older key is known to have been in the queue at `put`.
    async fn was_waiting(&self, put: Put) -> bool {
        let first = self.queue.first_at(put.revision);
        let may_be_held = match self.queue.client.get(first).await {
            Ok((_, first)) => first.is_none_or(|first| first.key == self.key.key),
            Err(_) => true,
        };
        !may_be_held
    }

    /// Deletes the key, unless a call that may still need it has put it since.
    async fn leave(&self, put: Put, is_removable: bool) {
        let Some(revision) = self.key.record_failure(put, is_removable) else { return };
        let client = &self.queue.client;
        for _ in 0..CLEANUP_ATTEMPTS_MAX {
            let left = client.delete_if_modified_at(self.key.key.clone(), revision).await;
            if !left.is_err_and(|status| status.code() == Code::Unavailable) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREATES: Put = Put { revision: 5, replaced: None };
    const REPLACES: Put = Put { revision: 6, replaced: Some(5) };

    #[test]
    fn later_put_inherits_cleanup_in_either_order() {
        let keys = LockKeys::default();
        let key = KeyUse::new(&keys, "k".into());
        assert_eq!(key.record_failure(CREATES, true), Some(5));
        assert_eq!(key.record_failure(REPLACES, false), Some(6));
        let key = KeyUse::new(&keys, "other".into());
        assert_eq!(key.record_failure(REPLACES, false), None);
        assert_eq!(key.record_failure(CREATES, true), Some(6));
    }

    #[test]
    fn put_of_another_call_ends_the_inheritance() {
        let key = KeyUse::new(&LockKeys::default(), "k".into());
        // The call with the put at revision 6 may hold the lock.
        assert_eq!(key.record_failure(Put { revision: 7, replaced: Some(6) }, false), None);
        assert_eq!(key.record_failure(CREATES, true), Some(5));
        assert_eq!(key.record_failure(Put { revision: 8, replaced: Some(7) }, false), None);
    }

    #[test]
    fn record_is_bounded_and_ends_with_its_calls() {
        let keys = LockKeys::default();
        let key = KeyUse::new(&keys, "k".into());
        key.record_failure(CREATES, true);
        for revision in 6..1000 {
            let put = Put { revision, replaced: Some(revision - 1) };
            assert_eq!(KeyUse::new(&keys, "k".into()).record_failure(put, false), Some(revision));
        }
        assert_eq!(keys.0.lock()[&b"k"[..]].failed.len(), FAILED_PUTS_MAX);
        drop(key);
        assert!(keys.0.lock().is_empty());
    }
}
