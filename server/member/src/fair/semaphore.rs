//! A semaphore that serves its waiters in the order of a [`FairQueue`].

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Client;
use super::queue::{FairQueue, Ticket};

/// This many permits may always exist, whatever their cost. So work of any size proceeds, and overlaps with the next.
const PERMITS_MIN: usize = 2;

/// Limits the cost of all permits together. Cheap to clone.
#[derive(Clone)]
pub(crate) struct FairSemaphore(Arc<Mutex<State>>);

struct State {
    capacity: u64,
    used: u64,
    permits: usize,
    waiting: FairQueue<oneshot::Sender<()>>,
}

/// A part of the capacity, until this is dropped.
pub(crate) struct Permit {
    semaphore: FairSemaphore,
    cost: u64,
    /// Set while the permit may still wait in the queue.
    ticket: Option<Ticket>,
}

/// The permits of one moment.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) cost: usize,
    /// Every capacity above 0 would allow these permits.
    pub(crate) is_minimal: bool,
}

impl FairSemaphore {
    pub(crate) fn new(capacity: usize) -> Self {
        let waiting = FairQueue::default();
        Self(Arc::new(Mutex::new(State {
            capacity: capacity as u64,
            used: 0,
            permits: 0,
            waiting,
        })))
    }

    /// Waits for the turn of `client`. A dropped future leaves the queue.
    pub(crate) async fn acquire(&self, client: Client, cost: usize) -> Permit {
        let mut permit = Permit { semaphore: self.clone(), cost: cost as u64, ticket: None };
        let granted = {
            let mut state = self.0.lock();
            if state.waiting.is_empty() && state.try_take(permit.cost) {
                return permit;
            }
            let (grant, granted) = oneshot::channel();
            permit.ticket = Some(state.waiting.push(client, permit.cost, grant));
            // The new waiter may be the first, and fit.
            state.grant();
            granted
        };
        granted.await.expect("only its own permit removes a waiter");
        permit.ticket = None;
        permit
    }

    /// Returns a permit if it needs no wait.
    pub(crate) fn try_acquire(&self, cost: usize) -> Option<Permit> {
        let cost = cost as u64;
        let mut state = self.0.lock();
        let is_taken = state.waiting.is_empty() && state.try_take(cost);
        is_taken.then(|| Permit { semaphore: self.clone(), cost, ticket: None })
    }

    pub(crate) fn usage(&self) -> Usage {
        let state = self.0.lock();
        Usage { cost: state.used as usize, is_minimal: state.permits <= PERMITS_MIN }
    }

    /// Changes the capacity. With 0, all further callers wait.
    pub(crate) fn set_capacity(&self, capacity: usize) {
        let mut state = self.0.lock();
        state.capacity = capacity as u64;
        state.grant();
    }
}

impl State {
    fn try_take(&mut self, cost: u64) -> bool {
        let fits = self.permits < PERMITS_MIN || self.used + cost <= self.capacity;
        if self.capacity == 0 || !fits {
            return false;
        }
        self.used += cost;
        self.permits += 1;
        true
    }

    fn grant(&mut self) {
        while self.waiting.next_cost().is_some_and(|cost| self.try_take(cost)) {
            // Fails if the waiter is being dropped. Its permit then returns the cost.
            let _ = self.waiting.pop().map(|grant| grant.send(()));
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.semaphore.0.lock();
        let was_waiting = self.ticket.is_some_and(|ticket| state.waiting.remove(ticket).is_some());
        if !was_waiting {
            state.used -= self.cost;
            state.permits -= 1;
        }
        state.grant();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn cancelled_waiters_leave_the_whole_capacity() {
        let semaphore = FairSemaphore::new(10);
        let acquire = |cost| Box::pin(semaphore.acquire(Client::default(), cost));
        let held = [acquire(50).now_or_never().unwrap(), acquire(50).now_or_never().unwrap()];
        let mut waiters = [6, 6, 6].map(acquire);
        assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        // Two waiters get their permits but never take them. The third leaves the queue.
        drop(held);
        waiters.reverse();
        drop(waiters);
        let permits: Vec<_> = std::iter::from_fn(|| acquire(1).now_or_never()).collect();
        assert_eq!(permits.len(), 10);
    }
}
