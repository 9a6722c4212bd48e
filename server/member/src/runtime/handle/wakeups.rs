//! From the owner thread back to the threads that serve clients: replies, and the news that rows changed.
//!
//! Waking a task of another thread costs a system call. So the owner wakes one task per thread for all replies of a
//! round, and one task for all changes. These tasks then wake the waiting requests and watch streams.

use std::cell::Cell;
use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_logic::mvcc::read::View;
use quorate_logic::mvcc::{CachedRows, Rows, RowsError};
use quorate_logic::replica::Reply;
use quorate_logic::watch::Hub;
use tokio::sync::{Notify, watch};

use super::Waiter;
use super::activity::Reading;
use crate::config::CLIENT_THREADS_MAX;
use crate::runtime::preemption;

thread_local! {
    /// The lane of this thread. Lane 0 belongs to the main thread, and serves all threads without a lane.
    static LANE: Cell<usize> = const { Cell::new(0) };
    /// The moment since which the replies that this thread has got last were waiting for it.
    static REPLIED: Cell<Option<Reading>> = const { Cell::new(None) };
}

/// Returns the moment at which the owner thread began to send the replies that this thread is handling.
pub(super) fn replied() -> Option<Reading> {
    REPLIED.get()
}

/// Returns the lane in which replies reach this thread.
pub(super) fn lane() -> usize {
    LANE.get()
}

/// Replies on their way from the owner to the requests that wait for them.
pub struct Replies {
    lanes: [Lane; 1 + CLIENT_THREADS_MAX],
    /// Whether the member is flooded, as `preemption` defines it.
    flood: watch::Sender<bool>,
}

#[derive(Default)]
struct Lane {
    ready: Mutex<Ready>,
    arrived: Notify,
}

#[derive(Default)]
struct Ready {
    replies: Vec<(Waiter, Reply)>,
    /// The moment at which the first reply was sent.
    since: Option<Reading>,
}

impl Default for Replies {
    fn default() -> Self {
        Self { lanes: std::array::from_fn(|_| Lane::default()), flood: watch::Sender::new(false) }
    }
}

impl Replies {
    /// Hands over the replies of one round and leaves `replies` empty.
    pub(super) fn send(&self, replies: &mut Vec<(Waiter, Reply)>, now: Reading) {
        let mut used = [false; 1 + CLIENT_THREADS_MAX];
        for (waiter, reply) in replies.drain(..) {
            used[waiter.lane] = true;
            let mut ready = self.lanes[waiter.lane].ready.lock();
            if ready.replies.is_empty() {
                ready.since = Some(now);
            }
            ready.replies.push((waiter, reply));
        }
        for (lane, _) in self.lanes.iter().zip(used).filter(|(_, is_used)| *is_used) {
            lane.arrived.notify_one();
        }
    }

    /// Tells the client threads whether the member is flooded. Only a change wakes them.
    pub(in crate::runtime) fn report_flood(&self, is_flooded: bool) {
        self.flood.send_if_modified(|known| std::mem::replace(known, is_flooded) != is_flooded);
    }

    /// Returns a task that keeps its thread from preempting others during floods. Spawn it on each client thread.
    pub fn follow_floods(&self) -> impl Future<Output = ()> + use<> {
        preemption::follow_floods(self.flood.subscribe())
    }

    /// Passes replies on to their requests, for ever. Spawn this on the main thread.
    pub async fn deliver(&self) -> Infallible {
        self.deliver_lane(0).await
    }

    /// Gives this thread a lane, from 1 to [`CLIENT_THREADS_MAX`], and passes its replies on for ever.
    pub async fn deliver_lane(&self, lane: usize) -> Infallible {
        LANE.set(lane);
        let Lane { ready, arrived } = &self.lanes[lane];
        loop {
            arrived.notified().await;
            let ready = std::mem::take(&mut *ready.lock());
            if !ready.replies.is_empty() {
                REPLIED.set(ready.since);
            }
            for (waiter, reply) in ready.replies {
                // Fails if the client has cancelled its request.
                let _ = waiter.reply.send(reply);
            }
        }
    }
}

/// The watch hub and the signal that there are new rows for it.
pub struct Watches {
    hub: Arc<Hub>,
    changed: Notify,
}

impl Watches {
    pub(crate) fn new(hub: Hub) -> Self {
        Self { hub: Arc::new(hub), changed: Notify::new() }
    }

    pub fn hub(&self) -> &Hub {
        &self.hub
    }

    /// Reports that entries were applied. Does nothing if there is no watcher.
    pub fn changed(&self) {
        if self.hub.is_watched() {
            self.changed.notify_one();
        }
    }

    /// As [`Watches::changed`], unless no watcher needs the new rows of `view`.
    pub(crate) fn report_rows(&self, view: &View) {
        if self.hub.is_watched() && !self.hub.skip_unwatched(view) {
            self.changed();
        }
    }

    /// Returns whether [`Watches::changed`] was reported since the last call. For the simulator, which drives
    /// the hub step by step instead of running [`Watches::drive`].
    pub fn take_changed(&self) -> bool {
        std::pin::pin!(self.changed.notified()).enable()
    }

    /// Passes new events on to the watch streams, until the store cannot be read. Spawn this once.
    pub async fn drive(&self, view: &Arc<View>, rows: &Arc<dyn Rows>) -> RowsError {
        loop {
            self.changed.notified().await;
            loop {
                match self.advance(view, rows).await {
                    Ok(true) => tokio::task::yield_now().await,
                    Ok(false) => break,
                    Err(error) => return error,
                }
            }
        }
    }

    /// Advances the hub. Previous versions may be on the disk, for which this thread must not wait.
    async fn advance(&self, view: &Arc<View>, rows: &Arc<dyn Rows>) -> Result<bool, RowsError> {
        let cached = CachedRows::new(rows.as_ref());
        // The hub changes only after it has read all rows of a step.
        let advanced = self.hub.advance(view, &cached);
        if !cached.has_missed() {
            return advanced;
        }
        let (hub, view, rows) = (Arc::clone(&self.hub), Arc::clone(view), Arc::clone(rows));
        let waiting = tokio::task::spawn_blocking(move || hub.advance(&view, rows.as_ref()));
        // The task is cancelled only when the process ends.
        waiting.await.unwrap_or(Ok(false))
    }
}
