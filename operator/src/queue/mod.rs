//! Decides when an object is reconciled, and whether that pass may use its [cache](crate::cache).
//!
//! | cause | pass | waits for |
//! |---|---|---|
//! | an event, a step or a cached pass's finding, for a cluster that has served | fresh | one of the slots for repairs |
//! | a change of a member's pod, before the first pass of this process | fresh | one of the slots for repairs |
//! | any other event, a retry, or the age of the cache | fresh | one of the routine slots |
//! | the end of a pause | cached | one of the slots for cached passes |
//!
//! An event starts a pass at once. Without events, pauses grow with the time for which nothing has changed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube::runtime::controller::Action;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cache::{Cache, Changed, Pass, Polling};
use crate::context::Context;

/// The longest time between two fresh passes. It only matters if a watch misses a change.
pub(crate) const RESYNC: Duration = Duration::from_hours(1);
const ROUTINE_SLOTS: usize = 8;
const REPAIR_SLOTS: usize = 16;
/// Most of these wait for members that do not respond.
const CACHED_SLOTS: usize = 64;
const AFTER_ERROR: Duration = Duration::from_secs(3);
/// The longest pause between two cached passes, unless the reconcile asks for a longer one.
const POLL_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The time between two polls of the Events about CronJobs, for example, while all is well.
const POLL_WHILE_WELL: Duration = Duration::from_mins(10);
/// The longest pause after a pass that has failed, or whose write changed nothing. Such a pass also reads the Secrets.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(55);

/// The namespace and the name of an object.
pub(crate) type Key = (String, String);

/// Waits for a change that no watch reports.
pub(crate) type Monitor = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// The result of a pass.
pub(crate) enum Next {
    /// Nothing is left to do until an event.
    Event,
    /// The pass has made progress, and a fresh pass follows after this pause.
    Step(Duration),
    /// The object waits. The next pass follows after this pause at the earliest.
    Poll(Duration),
    /// As `Poll`, but all is well. So the next pass polls little besides Secrets.
    Refresh(Duration),
    /// Nothing is left to do until an event, the end of this pause, or the end of the monitor.
    Idle(Duration, Option<Monitor>),
}

/// The settings of the queue of one kind.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// The longest pass. Requests to Kubernetes have no time limit, and a lost machine never answers.
    pub(crate) timeout: Duration,
    /// The age limit of a cache.
    pub(crate) cache_age: Duration,
    /// The longest times between two polls.
    pub(crate) polling: Polling,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstPass {
    Routine,
    Urgent,
    Begun,
}

/// The state of an object between its passes.
struct Entry {
    cache: Option<Arc<Cache>>,
    cache_ends: Instant,
    /// The last event or step.
    changed: Instant,
    retrying_since: Option<Instant>,
    /// Whether the controller has a trigger for which no pass has begun.
    is_woken: bool,
    first_pass: FirstPass,
    has_stepped: bool,
    has_served: bool,
    is_well: bool,
    woken: Arc<Notify>,
    /// Dropping the set ends the monitor.
    monitor: JoinSet<()>,
}

impl Default for Entry {
    fn default() -> Self {
        Self {
            cache: None,
            cache_ends: Instant::now(),
            changed: Instant::now(),
            retrying_since: None,
            is_woken: false,
            first_pass: FirstPass::Routine,
            has_stepped: false,
            has_served: false,
            is_well: false,
            woken: Arc::default(),
            monitor: JoinSet::new(),
        }
    }
}

impl Entry {
    fn note_change(&mut self) {
        self.cache.take().inspect(|cache| cache.invalidate());
        self.changed = Instant::now();
    }

    fn polling(&self, max: Polling) -> Polling {
        if self.is_well {
            return Polling { others: POLL_WHILE_WELL, ..max };
        }
        // A change is most likely soon after another change.
        let calm = self.changed.elapsed() / 2;
        let hastened = |age: Duration| if age == Duration::MAX { age } else { age.min(calm) };
        Polling { secrets: hastened(max.secrets), others: hastened(max.others), ..max }
    }

    /// Returns the pause after a pass that asks for `least`.
    fn pause(&mut self, least: Duration, is_retry: bool) -> Duration {
        let backoff = if is_retry {
            let since = self.retrying_since.get_or_insert_with(Instant::now);
            (since.elapsed() / 2).min(RETRY_PAUSE_MAX)
        } else {
            self.retrying_since = None;
            (self.changed.elapsed() / 10).min(POLL_PAUSE_MAX)
        };
        least.max(jittered(backoff))
    }
}

/// Shortens a pause by up to a quarter, so that objects which began together drift apart.
pub(crate) fn jittered(pause: Duration) -> Duration {
    pause.mul_f64(1.0 - fastrand::f64() / 4.0)
}

/// The objects of one controller.
pub(crate) struct Queue {
    context: Arc<Context>,
    limits: Limits,
    entries: Mutex<BTreeMap<Key, Entry>>,
    /// Has at most one trigger for each object.
    triggers: mpsc::UnboundedSender<Key>,
    routine_slots: Semaphore,
    repair_slots: Semaphore,
    cached_slots: Semaphore,
}

impl Queue {
    /// Also returns the objects for which the controller has to call [`Queue::run`].
    pub(crate) fn new(
        context: Arc<Context>,
        limits: Limits,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<Key>) {
        let (triggers, receiver) = mpsc::unbounded_channel();
        let queue = Self {
            context,
            limits,
            entries: Mutex::default(),
            triggers,
            routine_slots: Semaphore::new(ROUTINE_SLOTS),
            repair_slots: Semaphore::new(REPAIR_SLOTS),
            cached_slots: Semaphore::new(CACHED_SLOTS),
        };
        (Arc::new(queue), receiver)
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<Key, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with_entry<T>(&self, key: &Key, work: impl FnOnce(&mut Entry) -> T) -> T {
        work(self.entries().entry(key.clone()).or_default())
    }

    /// Starts a fresh pass for an object.
    pub(crate) fn wake(&self, key: &Key) {
        self.with_entry(key, |entry| {
            entry.note_change();
            entry.retrying_since = None;
            entry.woken.notify_waiters();
            if !std::mem::replace(&mut entry.is_woken, true) {
                // This fails only after the end of the controller.
                let _ = self.triggers.send(key.clone());
            }
        });
    }

    /// Makes the next pass a fresh one, for each object whose cache has this object.
    pub(crate) fn expire(&self, namespace: &str, changed: &Changed) {
        let mut entries = self.entries();
        let neighbours = entries.range_mut((namespace.to_owned(), String::new())..);
        for (_, entry) in neighbours.take_while(|((found, _), _)| found == namespace) {
            if entry.cache.as_ref().is_some_and(|cache| cache.covers(changed)) {
                entry.note_change();
            }
        }
    }

    /// Lets later changes of a cluster go before routine work.
    pub(crate) fn note_serving(&self, key: &Key) {
        self.with_entry(key, |entry| entry.has_served = true);
    }

    /// Lets the first pass of a cluster go before routine work, once the cluster is woken.
    pub(crate) fn hasten_first_pass(&self, key: &Key) {
        self.with_entry(key, |entry| {
            if entry.first_pass == FirstPass::Routine {
                entry.first_pass = FirstPass::Urgent;
            }
        });
    }

    /// Drops the state of an object that does not exist.
    pub(crate) fn forget(&self, key: &Key) {
        self.entries().remove(key);
    }

    /// Ends the passes that still wait for a slot.
    pub(crate) fn close(&self) {
        for slots in [&self.routine_slots, &self.repair_slots, &self.cached_slots] {
            slots.close();
        }
    }

    /// Reconciles an object: from its cache if that finds nothing to do, and otherwise from fresh reads.
    pub(crate) async fn run<F>(self: &Arc<Self>, key: &Key, reconcile: impl Fn(Pass) -> F) -> Action
    where
        F: Future<Output = kube::Result<Next>>,
    {
        let cache = self.with_entry(key, |entry| {
            entry.cache.clone().filter(|it| it.is_valid() && Instant::now() < entry.cache_ends)
        });
        if let Some(cache) = &cache
            && let Some(next) = self.run_cached(key, cache, &reconcile).await
        {
            return self.schedule(key, Ok(next));
        }

        let Some(_slot) = self.fresh_slot(key, cache.is_some()).await else {
            return Action::await_change();
        };
        let cache = Cache::new();
        self.with_entry(key, |entry| {
            entry.monitor.abort_all();
            entry.is_woken = false;
            entry.first_pass = FirstPass::Begun;
            entry.cache = Some(cache.clone());
            entry.cache_ends = Instant::now() + jittered(self.limits.cache_age);
        });
        let result = self.within_limit(Box::pin(reconcile(Pass::new(&self.context, cache, None))));
        self.schedule(key, result.await)
    }

    /// Returns `None` if a fresh pass has to follow.
    async fn run_cached<F>(
        &self,
        key: &Key,
        cache: &Arc<Cache>,
        reconcile: &impl Fn(Pass) -> F,
    ) -> Option<Next>
    where
        F: Future<Output = kube::Result<Next>>,
    {
        let polling = self.with_entry(key, |entry| entry.polling(self.limits.polling));
        let pass = async {
            let _slot = self.cached_slots.acquire().await.ok()?;
            let pass = Pass::new(&self.context, cache.clone(), Some(polling));
            self.within_limit(Box::pin(reconcile(pass))).await.ok()
        };
        tokio::select! {
            biased;
            () = cache.invalidated() => None,
            next = pass => next,
        }
    }

    async fn within_limit(
        &self,
        pass: impl Future<Output = kube::Result<Next>>,
    ) -> kube::Result<Next> {
        let result = tokio::time::timeout(self.limits.timeout, pass).await;
        result.unwrap_or_else(|elapsed| Err(kube::Error::Service(elapsed.into())))
    }

    /// Returns `None` once the queue is closed. An event moves an object that waits for a routine slot ahead.
    async fn fresh_slot(&self, key: &Key, has_finding: bool) -> Option<SemaphorePermit<'_>> {
        let repair_slot = async {
            let woken = self.with_entry(key, |entry| entry.woken.clone());
            loop {
                let event = woken.notified();
                let is_urgent = self.with_entry(key, |entry| {
                    let has_changed = has_finding || entry.is_woken || entry.has_stepped;
                    entry.has_served && has_changed || entry.first_pass == FirstPass::Urgent
                });
                if is_urgent {
                    return self.repair_slots.acquire().await;
                }
                event.await;
            }
        };
        tokio::select! {
            biased;
            slot = repair_slot => slot.ok(),
            slot = self.routine_slots.acquire() => slot.ok(),
        }
    }

    fn schedule(self: &Arc<Self>, key: &Key, result: kube::Result<Next>) -> Action {
        let mut entries = self.entries();
        let entry = entries.entry(key.clone()).or_default();
        entry.has_stepped = matches!(result, Ok(Next::Step(_)));
        entry.is_well = matches!(result, Ok(Next::Refresh(_)));
        Action::requeue(match result {
            Ok(Next::Event) => {
                if !entry.is_woken {
                    entries.remove(key);
                }
                return Action::await_change();
            }
            Ok(Next::Step(pause)) => {
                entry.note_change();
                entry.retrying_since = None;
                pause
            }
            Ok(Next::Poll(pause) | Next::Refresh(pause)) => {
                let has_written = entry.cache.take_if(|cache| !cache.is_valid()).is_some();
                entry.pause(pause, has_written)
            }
            Ok(Next::Idle(pause, monitor)) => {
                entry.cache = None;
                entry.retrying_since = None;
                entry.monitor = self.start(key, monitor);
                pause
            }
            Err(error) => {
                tracing::warn!(namespace = key.0, name = key.1, %error, "a reconcile failed");
                entry.cache = None;
                entry.pause(AFTER_ERROR, true)
            }
        })
    }

    fn start(self: &Arc<Self>, key: &Key, monitor: Option<Monitor>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        if let Some(monitor) = monitor {
            let queue = Arc::downgrade(self);
            let key = key.clone();
            tasks.spawn(async move {
                monitor.await;
                queue.upgrade().inspect(|queue| queue.wake(&key));
            });
        }
        tasks
    }
}

#[cfg(test)]
mod tests;
