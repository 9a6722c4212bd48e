//! Futures that the scenario polls one at a time.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use quorate_seeds::Rng;

pub(crate) type Pending<T> = Pin<Box<dyn Future<Output = T>>>;

/// Unfinished futures, each with what it is about.
pub(crate) struct Tasks<K, T> {
    tasks: Vec<Task<K, T>>,
}

struct Task<K, T> {
    about: K,
    future: Pending<T>,
    wake_flag: Arc<WakeFlag>,
    has_begun: bool,
}

impl<K, T> Default for Tasks<K, T> {
    fn default() -> Self {
        Self { tasks: Vec::new() }
    }
}

impl<K, T> Tasks<K, T> {
    pub(crate) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(crate) fn push(&mut self, about: K, future: Pending<T>) {
        self.tasks.push(Task { about, future, wake_flag: WakeFlag::new(), has_begun: false });
    }

    /// Returns whether any future can make progress.
    pub(crate) fn is_ready(&self) -> bool {
        self.tasks.iter().any(|task| task.wake_flag.is_set())
    }

    /// Returns what the futures are about.
    pub(crate) fn all(&self) -> impl Iterator<Item = &K> {
        self.tasks.iter().map(|task| &task.about)
    }

    /// Returns what the futures are about that were polled at least once.
    pub(crate) fn begun(&self) -> impl Iterator<Item = &K> {
        self.tasks.iter().filter(|task| task.has_begun).map(|task| &task.about)
    }

    /// Drops all futures, and returns what they were about.
    pub(crate) fn cancel(&mut self) -> Vec<K> {
        self.tasks.drain(..).map(|task| task.about).collect()
    }

    /// Drops a random future, and returns what it was about.
    pub(crate) fn cancel_one(&mut self, rng: &mut Rng) -> Option<K> {
        (!self.tasks.is_empty()).then(|| self.tasks.swap_remove(rng.index(self.tasks.len())).about)
    }

    /// Polls one of the futures that can make progress; returns its output if it is complete.
    pub(crate) fn poll_one(&mut self, rng: &mut Rng) -> Option<(K, T)> {
        let ready: Vec<usize> =
            (0..self.tasks.len()).filter(|&at| self.tasks[at].wake_flag.is_set()).collect();
        if ready.is_empty() {
            return None;
        }
        let at = *rng.pick(&ready);
        let task = &mut self.tasks[at];
        task.wake_flag.clear();
        task.has_begun = true;
        let waker = task.wake_flag.waker();
        match task.future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Pending => None,
            Poll::Ready(output) => Some((self.tasks.swap_remove(at).about, output)),
        }
    }
}

/// A flag that a waker sets: the future that sleeps on it can be polled again.
pub(crate) struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.set();
    }
}

impl WakeFlag {
    /// Returns a flag that is set, because a new future has to be polled once.
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(AtomicBool::new(true)))
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn clear(&self) {
        self.0.store(false, Ordering::Relaxed);
    }

    pub(crate) fn waker(self: &Arc<Self>) -> Waker {
        Waker::from(self.clone())
    }
}
