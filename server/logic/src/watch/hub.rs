//! The hub: all watch streams of a member, behind one lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use parking_lot::{Mutex, MutexGuard};

use super::large::LargeRevision;
use super::pins::HubPin;
use super::pull::Pulled;
use super::responses::{EVENT_BYTES_MAX, Notice, Responses};
use super::state::State;
use super::stream::{Interest, StreamId};
use crate::mvcc::read::View;
use crate::mvcc::{Bounds, KeyRange, Rows, RowsError};

/// All watch streams of a member.
///
/// The tasks that serve the streams share it with the task that calls [`Hub::advance`].
pub struct Hub {
    state: Mutex<State>,
    /// Whether there are watchers. If not, the owner thread reports no changes.
    is_watched: AtomicBool,
    fragment_bytes: usize,
}

/// Counts for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Open streams.
    pub streams: u64,
    pub watchers: u64,
    /// Watchers that read history.
    pub lagging: u64,
    /// Events sent since the start.
    pub events: u64,
}

/// The reason why a watcher was not created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CreateError {
    /// The stream has a watcher with this ID.
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    Duplicate,
    #[error("the watch stream is closed")]
    NoStream,
}

impl Hub {
    /// Returns a hub for the events after `revision`.
    ///
    /// Responses to clients that accept fragments are split at `fragment_bytes`, at most at 4 MiB. The event log holds
    /// `log_bytes_max` bytes. `seed` must be random, because a client that knows it can slow the hub down.
    pub fn new(
        revision: i64,
        fragment_bytes: usize,
        log_bytes_max: usize,
        seed: u64,
        bounds: Bounds,
    ) -> Self {
        Self {
            state: Mutex::new(State::new(revision, log_bytes_max, seed, bounds)),
            is_watched: AtomicBool::new(false),
            fragment_bytes: fragment_bytes.min(EVENT_BYTES_MAX),
        }
    }

    /// Opens a stream. `client` is the name under which a client that delays a compaction is reported.
    pub fn open(&self, client: String) -> StreamId {
        self.lock().open(client, false)
    }

    /// Opens a stream whose pulls may end with a [`LargeRevision`], instead of holding all its events in memory.
    pub fn open_for_large(&self, client: String) -> StreamId {
        self.lock().open(client, true)
    }

    /// Notes that the client of a stream has taken a piece, or waits for a scan.
    pub fn renew_pin(&self, stream: StreamId) {
        self.lock().renew_pin(stream);
    }

    /// Notes that a stream has sent all of a large revision.
    pub fn finish_large(&self, stream: StreamId, large: &LargeRevision) {
        let mut state = self.lock();
        state.unpin_large(stream);
        state.counts.events += large.delivery.events;
        let stream = state.streams.get_mut(&stream).filter(|_| large.delivery.events > 0);
        if let Some(watcher) = stream.and_then(|stream| stream.watchers.get_mut(&large.watch_id)) {
            watcher.had_events = true;
            watcher.resume_revision = large.main();
        }
    }

    /// Closes a stream and removes its watchers.
    pub fn close(&self, stream: StreamId) {
        let mut state = self.lock();
        state.close(stream);
        self.is_watched.store(state.counts.watchers > 0, Ordering::Release);
    }

    /// Creates a watcher and queues the response `created`.
    ///
    /// # Errors
    /// `Duplicate` if the watch ID is taken. The stream stays open. `NoStream` if the stream was closed.
    pub fn create(
        &self,
        stream: StreamId,
        interest: Interest,
        view: &View,
    ) -> Result<(), CreateError> {
        let mut state = self.lock();
        // Set before the revision is read, so that the owner thread reports every later change.
        self.is_watched.store(true, Ordering::SeqCst);
        state.pin.get_or_insert_with(|| HubPin::new(view));
        let revisions = view.revisions();
        let created = state.create(stream, interest, revisions);
        state.unpin_if_unwatched();
        self.is_watched.store(state.counts.watchers > 0, Ordering::SeqCst);
        created
    }

    /// Cancels a watcher and queues the response `canceled`. Does nothing if there is no such watcher.
    pub fn cancel(&self, stream: StreamId, watch_id: i64, view: &View) {
        let mut state = self.lock();
        if state.cancel(stream, watch_id) {
            let (current, _) = view.revisions();
            let notice = Notice { watch_id, canceled: true, ..Notice::default() };
            state.notify(stream, current, notice);
        }
    }

    /// Does the same as [`Watchers::suspend`].
    pub fn suspend(&self, stream: StreamId, view: &View) -> bool {
        let compacted = view.compact_revision();
        Watchers { state: &mut self.lock(), stream }.suspend(compacted)
    }

    /// Queues a response without events. Its header has the current revision.
    pub fn notify(&self, stream: StreamId, notice: Notice, view: &View) {
        let (current, _) = view.revisions();
        self.lock().notify(stream, current, notice);
    }

    /// Accepts a progress request. The response follows every event up to the current revision.
    pub fn request_progress(&self, stream: StreamId, view: &View) {
        let (current, _) = view.revisions();
        self.lock().request_progress(stream, current);
    }

    /// Queues a progress notification for each watcher of the stream that wants them and has received nothing
    /// since the last call.
    pub fn notify_progress(&self, stream: StreamId) {
        self.lock().notify_progress(stream);
    }

    /// Returns whether the stream takes requests. It takes none while too many responses wait.
    pub fn takes_requests(&self, stream: StreamId) -> bool {
        self.lock().takes_requests(stream)
    }

    /// Returns whether a stream may end now: a compaction would cancel none of the watchers that its client resumes.
    pub fn is_resumable(&self, stream: StreamId, view: &View) -> bool {
        let compacted = view.compact_revision();
        self.lock().streams.get(&stream).is_none_or(|stream| stream.is_resumable(compacted))
    }

    /// Returns an estimate of the memory that the watchers of a stream take.
    pub fn watcher_bytes(&self, stream: StreamId) -> usize {
        self.lock().streams.get(&stream).map_or(0, |stream| stream.watcher_bytes)
    }

    /// Appends the next responses of a stream to `responses`.
    ///
    /// If this returns [`Pulled::Idle`], the hub calls `waker` as soon as there are more.
    pub fn pull(&self, stream: StreamId, responses: &mut Responses, waker: &Waker) -> Pulled {
        self.pull_checked(stream, responses, waker, |_| {})
    }

    /// Pulls as [`Hub::pull`], after `check` has had the chance to cancel watchers.
    ///
    /// No event enters the hub between both steps. So every pulled event was applied before `check` began.
    pub fn pull_checked(
        &self,
        stream: StreamId,
        responses: &mut Responses,
        waker: &Waker,
        check: impl FnOnce(Watchers<'_>),
    ) -> Pulled {
        let mut state = self.lock();
        check(Watchers { state: &mut state, stream });
        let events_before = responses.events;
        let pulled = state.pull(stream, self.fragment_bytes, responses);
        state.counts.events += responses.events - events_before;
        responses.large.take_if(|large| !state.pin_large(stream, large));
        if responses.large.is_none() {
            state.update_pin(stream);
        }
        if matches!(pulled, Pulled::Idle) {
            state.set_waker(stream, waker);
        }
        pulled
    }

    /// Reads new rows, as many as one step takes, and wakes the streams that have new events. Returns whether
    /// there are more rows.
    ///
    /// # Errors
    /// The state store cannot be read. The process must end.
    pub fn advance(&self, view: &Arc<View>, rows: &dyn Rows) -> Result<bool, RowsError> {
        // Read before the rows, so that the last step reaches this revision.
        let compacted = view.compact_revision();
        let new_rows = self.read_new_rows(view, rows)?;
        let mut wakers = Vec::new();
        let mut state = self.lock();
        let current_from = state.sample_current();
        let has_more = state.add_new_rows(new_rows, &mut wakers);
        state.pass_pin_on(compacted, current_from);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        Ok(has_more)
    }

    /// Passes over a few new rows that no watcher watches. Returns false if [`Hub::advance`] has to run instead.
    ///
    /// Most watchers of a cluster are on other members. So the owner thread tries this before it wakes another thread.
    /// It never waits for the lock of the hub, and reads only memory.
    pub fn skip_unwatched(&self, view: &View) -> bool {
        self.state.try_lock().is_some_and(|mut state| state.skip_unwatched(view))
    }

    /// Makes every idle stream pull again.
    pub fn wake_all(&self) {
        let wakers: Vec<_> =
            self.lock().streams.values_mut().filter_map(|stream| stream.waker.take()).collect();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Returns whether there are watchers.
    pub fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::SeqCst)
    }

    pub fn counts(&self) -> Counts {
        let state = self.lock();
        Counts { lagging: state.lagging_count(), ..state.counts }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// The watchers of one stream, while the hub is locked.
pub struct Watchers<'a> {
    state: &'a mut State,
    stream: StreamId,
}

impl Watchers<'_> {
    /// Removes all watchers without cancelling them, so that the client can resume them on another stream.
    /// Returns whether the stream had a watcher. Further pulls return only the queued responses.
    ///
    /// A client resumes after its last response. If that response is older than the revision `compacted`, the watcher
    /// gets a progress notification, which precedes its first unsent event.
    pub fn suspend(self, compacted: i64) -> bool {
        let Self { state, stream: id } = self;
        let sent_before = state.revision + 1;
        let Some(stream) = state.streams.get_mut(&id) else { return false };
        stream.progress_requests.clear();
        // Moves each cursor to the first event that the watcher may lack.
        stream.mark_lagging(sent_before, 0);
        let progress = stream.watchers.iter().map(|(watch_id, watcher)| {
            let is_needed = watcher.resume_revision < compacted.min(watcher.next - 1);
            (*watch_id, is_needed.then_some(watcher.next - 1))
        });
        let progress: Vec<_> = progress.collect();
        for &(watch_id, revision) in &progress {
            state.remove(id, watch_id);
            if let Some(revision) = revision {
                state.notify(id, revision, Notice { watch_id, ..Notice::default() });
            }
        }
        !progress.is_empty()
    }

    /// Cancels each watcher for whose keys `refuse` returns a reason.
    pub fn cancel_refused(self, refuse: impl Fn(&KeyRange) -> Option<String>) {
        let Self { state, stream } = self;
        let watchers = state.streams.get(&stream).into_iter().flat_map(|stream| &stream.watchers);
        let refused = watchers.filter_map(|(id, watcher)| {
            Some((*id, refuse(&state.groups.get(&watcher.group)?.range)?))
        });
        for (watch_id, cancel_reason) in refused.collect::<Vec<_>>() {
            state.remove(stream, watch_id);
            // The header has no revision: a client would resume there, and skip the events that were not sent.
            state.notify(
                stream,
                0,
                Notice { watch_id, canceled: true, cancel_reason, ..Notice::default() },
            );
        }
    }
}
