//! The runtime of the peer connections, which the owner thread can borrow.
//!
//! A write crosses between the owner thread and the peer connections a dozen times, and each crossing wakes a thread.
//! With few requests in flight, these wake-ups cost more CPU time than the work. So the owner thread runs the tasks of
//! the connections itself, whenever it would otherwise sleep.
//!
//! ```text
//! owner thread    visit: wait and receive | round, visit: send | sync | visit: wait and receive | stalled disk ...
//! thread "peers"  stands by ..........................................................................| runs the tasks
//! ```
//!
//! This changes only which thread runs a task, never what a message says or when it may leave. One thread at a time
//! runs the tasks, and tokio polls the future of another `block_on` meanwhile. So any interleaving is correct.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Runtime;
use tokio::sync::Notify;

/// The peer thread takes the runtime back after one or two of these intervals without a visit. So pings, disk reports and
/// state snapshots go on while the owner thread waits for a disk.
const STANDBY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct PeerRuntime {
    runtime: Runtime,
    is_lent: AtomicBool,
    /// Counts the beginnings and ends of visits, so the number is odd during a visit.
    visit_edges: AtomicU64,
    borrowed: Notify,
    returned: Condvar,
    /// Held to clear `is_lent`, so that the peer thread misses no signal.
    standby: Mutex<()>,
}

impl PeerRuntime {
    /// `runtime` must have no worker threads.
    pub(crate) fn new(runtime: Runtime) -> Self {
        Self {
            runtime,
            is_lent: AtomicBool::new(false),
            visit_edges: AtomicU64::new(0),
            borrowed: Notify::new(),
            returned: Condvar::new(),
            standby: Mutex::new(()),
        }
    }

    pub(crate) fn tokio(&self) -> &Runtime {
        &self.runtime
    }

    /// Runs the tasks whenever the owner thread does not. Call this on the peer thread.
    pub(crate) fn run(&self) -> ! {
        loop {
            self.runtime.block_on(self.borrowed.notified());
            self.stand_by();
        }
    }

    fn stand_by(&self) {
        let mut standby = self.standby.lock();
        while self.is_lent() {
            let before = self.visit_edges.load(Ordering::Relaxed);
            self.returned.wait_for(&mut standby, STANDBY_INTERVAL);
            let is_visited = before % 2 == 1 || before != self.visit_edges.load(Ordering::Relaxed);
            if !is_visited {
                self.is_lent.store(false, Ordering::Relaxed);
            }
        }
    }

    pub(crate) fn is_lent(&self) -> bool {
        self.is_lent.load(Ordering::Relaxed)
    }

    /// Lets the peer thread rest. From now on, the tasks run only during [`PeerRuntime::visit`].
    pub(crate) fn borrow(&self) {
        if !self.is_lent.swap(true, Ordering::Relaxed) {
            self.borrowed.notify_one();
        }
    }

    pub(crate) fn give_back(&self) {
        if self.is_lent() {
            let _standby = self.standby.lock();
            self.is_lent.store(false, Ordering::Relaxed);
            self.returned.notify_one();
        }
    }

    /// Runs the tasks on this thread until `future` ends. The caller must hold no lock that a task may take.
    pub(crate) fn visit<T>(&self, future: impl Future<Output = T>) -> T {
        self.visit_edges.fetch_add(1, Ordering::Relaxed);
        let output = self.runtime.block_on(future);
        self.visit_edges.fetch_add(1, Ordering::Relaxed);
        output
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};
    use std::thread;

    use super::*;

    #[test]
    fn tasks_run_on_the_visitor_and_outlive_its_stall() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let shared = Arc::new(PeerRuntime::new(runtime));
        let peer_thread = thread::spawn({
            let shared = Arc::clone(&shared);
            move || shared.run()
        });
        let ask = || shared.tokio().spawn(async { thread::current().id() });

        // The peer thread needs a moment to let go.
        loop {
            shared.borrow();
            if shared.visit(async { ask().await.unwrap() }) == thread::current().id() {
                break;
            }
        }

        let (sender, receiver) = mpsc::channel();
        shared.tokio().spawn(async move { sender.send(thread::current().id()) });
        assert_eq!(receiver.recv(), Ok(peer_thread.thread().id()));
        assert!(!shared.is_lent());
    }
}
