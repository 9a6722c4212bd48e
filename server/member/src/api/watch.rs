//! The Watch service: requests in, encoded responses out, both as fast as the client reads.
//!
//! HTTP/2 polls the stream when the client can take more. Only then does the stream take requests, read
//! history for watchers that lag, and encode events. So a client that does not read costs its cursors in the
//! hub and one or two buffers. Large events also wait for memory, in `watch_reservations`.
//!
//! While a stream has more events and its client takes them, new writes wait. `net::owed_events` has that rule.
//!
//! A watcher that loses its permission is cancelled. If the caller loses its login instead, as after a new password, the
//! whole stream ends with `UNAVAILABLE`. The clients of etcd give up a cancelled watcher. After such an end, they log in
//! again and resume each watcher. A new stream with an invalid token gets etcd's cancellation, so no client loops.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context as TaskContext, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use quorate_logic::auth::{Access, AuthStore, Rights};
use quorate_logic::mvcc::{KeyRange, RangeEnd, Rows, RowsError};
use quorate_logic::watch::{
    CreateError, Filter, Head, Hub, Interest, MESSAGE_BYTES_MAX, Notice, PIECE_BYTES, PREFIX_LEN,
    Pulled, Responses, Scan, StreamId,
};
use quorate_proto::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};
use tokio::time::{Instant, Interval};
use tokio_stream::Stream;
use tonic::Status;

use super::CallDetails;
use super::access::{Check, audit};
use super::caller::Caller;
use super::context::Context;
use super::errors::{Refusal, reply_too_large};
use super::large_revision::{self, Pieces};
use super::watch_reservations::Reservations;
use crate::config::ProgressInterval;
use crate::load::Name;
use crate::net::{Debt, Held};
use crate::runtime::handle::Handle;

/// Steps of work after which other streams may run.
const STEPS_PER_POLL: usize = 4;
/// Steps of a scan with one permit for the disk. A scan needs several steps to find the end of a large revision.
const SCAN_STEPS_MAX: usize = 64;
/// Requests that one poll takes.
const REQUESTS_PER_POLL: usize = 64;
/// The ID in the response to a watcher that was not created.
const NO_WATCHER: i64 = -1;
/// Up to this share, in percent, is added to the time between progress notifications, so that the streams do
/// not send them all at once.
const JITTER_PERCENT: u64 = 10;

/// The requests of a client.
type Requests = Pin<Box<dyn Stream<Item = Result<WatchRequest, Status>> + Send>>;

/// A step of a scan. Returns the scan, and whether it has ended.
type Step = Pin<Box<dyn Future<Output = Result<(Scan, Result<bool, RowsError>), Status>> + Send>>;

/// A request for a watcher, until its caller is judged.
type Admission = Pin<Box<dyn Future<Output = (WatchCreateRequest, Option<Refusal>)> + Send>>;

/// The responses of one watch stream.
pub(crate) struct WatchStream {
    context: Context,
    caller: Caller,
    id: StreamId,
    /// `None` after the last request.
    requests: Option<Requests>,
    progress: ProgressTimer,
    /// History that a lagging watcher reads.
    scan: Option<Scan>,
    /// The present step of `scan`.
    step: Option<Step>,
    backlog: Backlog,
    /// Later requests wait for this one.
    admission: Option<Admission>,
    /// The users by which all watchers were last judged. `None` once the caller has lost its login.
    judged_by: Option<Arc<AuthStore>>,
    /// Counts the watchers on the client's account.
    watchers: Held,
    /// `None` for a stream of a service, whose events are small and must not wait behind other clients.
    reservations: Option<Reservations>,
    /// A longer response ends the stream.
    pub(super) message_bytes_max: usize,
}

/// The responses that a stream still has to send.
#[derive(Default)]
struct Backlog {
    /// The pieces of responses that the client has not taken yet.
    unsent: VecDeque<Bytes>,
    /// A large revision, which follows `unsent`. Requests wait for its end.
    large: Option<Pieces>,
    /// The last pull with responses has left events behind, and no scan has begun since.
    has_more: bool,
}

/// Times the progress notifications of a stream.
struct ProgressTimer {
    interval: ProgressInterval,
    /// The time since the last notification, without the jitter.
    elapsed: Duration,
    /// Set once a watcher wants progress notifications. It has the shorter interval, so that a stream which is older than
    /// the first early compaction switches to that interval too.
    ticks: Option<Interval>,
}

impl WatchStream {
    fn new(context: Context, caller: Caller, id: StreamId) -> Self {
        context.verify_token(&caller);
        context.load().open_watch_stream(id, &caller);
        CallDetails::note_user(&caller);
        Self {
            judged_by: Some(context.handle().auth()),
            admission: None,
            watchers: caller.account.hold_bytes(0),
            context,
            caller,
            id,
            requests: None,
            progress: ProgressTimer {
                interval: ProgressInterval::fixed(Duration::MAX),
                elapsed: Duration::ZERO,
                ticks: None,
            },
            scan: None,
            step: None,
            backlog: Backlog::default(),
            reservations: None,
            message_bytes_max: MESSAGE_BYTES_MAX,
        }
    }

    /// Opens the watch stream of a client.
    pub(crate) fn open(
        context: Context,
        caller: Caller,
        requests: Requests,
        progress_interval: ProgressInterval,
    ) -> Self {
        let id = hub(context.handle()).open_for_large(client_name(&caller));
        let mut stream = Self::new(context, caller, id);
        stream.requests = Some(requests);
        stream.progress.interval = progress_interval;
        let handle = stream.context.handle().clone();
        stream.reservations = Some(Reservations::new(move || hub(&handle).renew_pin(id)));
        stream
    }

    /// Opens a stream with one watcher, for a service of this member.
    pub(super) fn of_one(context: Context, caller: Caller, request: WatchCreateRequest) -> Self {
        let id = hub(context.handle()).open(client_name(&caller));
        let mut stream = Self::new(context, caller, id);
        let refusal = stream.context.judge(&stream.caller, may_watch(&request)).err();
        stream.create(WatchCreateRequest { progress_notify: false, ..request }, refusal);
        stream
    }

    /// Returns the next piece of [`WatchStream::poll_responses`].
    pub(crate) fn poll_piece(&mut self, cx: &mut TaskContext<'_>) -> Poll<Result<Bytes, Status>> {
        let piece = ready!(self.poll_next_piece(cx))?;
        if self.backlog.has_more || !self.is_between_responses() {
            self.caller.account.owe(self.context.owed_events());
        }
        Poll::Ready(Ok(piece))
    }

    fn poll_next_piece(&mut self, cx: &mut TaskContext<'_>) -> Poll<Result<Bytes, Status>> {
        loop {
            if let Some(mut piece) = self.backlog.unsent.pop_front() {
                // A slow client needs seconds for the largest pull. Its pin must not take that for a stall.
                if piece.len() > PIECE_BYTES {
                    self.backlog.unsent.push_front(piece.split_off(PIECE_BYTES));
                }
                if !self.backlog.unsent.is_empty() {
                    hub(self.context.handle()).renew_pin(self.id);
                }
                return Poll::Ready(Ok(piece));
            }
            if let Some(large) = &mut self.backlog.large
                && let Some(piece) = ready!(large.as_mut().poll_next(cx))
            {
                return Poll::Ready(piece);
            }
            if let Some(reservations) = &mut self.reservations {
                reservations.end_sending();
            }
            self.backlog.large = None;
            let mut responses = ready!(self.poll_responses(cx))?;
            let begin = |large| large_revision::begin(&self.context, &self.caller, self.id, large);
            self.backlog.large = responses.take_large().map(begin);
            if let Some(reservations) = &mut self.reservations {
                reservations.begin_sending(&responses, self.backlog.large.is_some());
            }
            self.backlog.unsent = responses.into_pieces();
        }
    }

    /// Returns whether the client would lose nothing if the stream ended now.
    pub(crate) fn is_resumable(&self) -> bool {
        let handle = self.context.handle();
        self.is_between_responses() && hub(handle).is_resumable(self.id, handle.view())
    }

    pub(crate) fn is_between_responses(&self) -> bool {
        self.backlog.unsent.is_empty() && self.backlog.large.is_none()
    }

    /// Returns the next encoded responses.
    ///
    /// # Errors
    /// The status with which the call ends.
    pub(super) fn poll_responses(
        &mut self,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Result<Responses, Status>> {
        for _ in 0..STEPS_PER_POLL {
            if let Some(reservations) = &mut self.reservations {
                ready!(reservations.poll_wait(cx));
            }
            self.poll_requests(cx)?;
            self.poll_progress(cx);
            let mut responses = Responses::with_limit(self.head(), self.message_bytes_max);
            let unread = ready!(self.poll_scan(cx))?;
            // Sends what was read before it pulls again: the hub may have to free memory for the next scan.
            let pulled = match unread {
                Some(scan) => Pulled::Lagging(scan),
                None => self.pull(&mut responses, cx),
            };
            self.context.check_users_known()?;
            if let Some(bytes) = responses.too_large_bytes {
                return Poll::Ready(Err(reply_too_large(bytes, self.message_bytes_max)));
            }
            let has_more = !matches!(pulled, Pulled::Idle);
            match pulled {
                Pulled::Lagging(scan) => self.scan = Some(scan),
                Pulled::Closed => return Poll::Ready(Err(Refusal::WATCH_CANCELED.into())),
                Pulled::Idle if responses.is_empty() && self.judged_by.is_none() => {
                    return Poll::Ready(Err(Refusal::LOGIN_ENDED.into()));
                }
                Pulled::Idle if responses.is_empty() => {
                    self.reservations.iter_mut().for_each(Reservations::give_up);
                    return Poll::Pending;
                }
                Pulled::Idle | Pulled::More => {}
            }
            if !responses.is_empty() || responses.large.is_some() {
                self.backlog.has_more = has_more;
                self.context.load().count_events(&self.caller, &responses.deliveries);
                return Poll::Ready(Ok(responses));
            }
            if let Some((reservations, bytes)) =
                self.reservations.as_mut().zip(responses.withheld_bytes)
            {
                reservations.ask(bytes);
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Pulls the next responses. First cancels the watchers that have lost their permission.
    fn pull(&mut self, responses: &mut Responses, cx: &TaskContext<'_>) -> Pulled {
        let Self { context, caller, judged_by: last_judged_by, reservations, .. } = self;
        responses.bytes_max = reservations.as_ref().and_then(Reservations::pull_bytes_max);
        let compacted = context.handle().view().compact_revision();
        hub(context.handle()).pull_checked(self.id, responses, cx.waker(), |watchers| {
            let Some(judged_by) = last_judged_by else { return };
            let store = context.handle().auth();
            if Arc::ptr_eq(&store, judged_by) {
                return;
            }
            let rights = context.identify(caller, &store).and_then(|author| store.rights(&author));
            if let Some(refusal) = rights.err().map(Refusal::from).filter(|it| needs_login(*it)) {
                let had_watchers = watchers.suspend(compacted);
                if had_watchers {
                    audit::Entry::begin(context, caller, "Watch", &WatchCreateRequest::default())
                        .end(Some(&refusal.into()));
                }
                *last_judged_by = (!had_watchers).then_some(store);
                return;
            }
            watchers.cancel_refused(|keys| {
                let refusal = Refusal::from(
                    rights.and_then(|rights| rights.range(Access::Read, keys)).err()?,
                );
                audit::Entry::begin(context, caller, "Watch", keys).end(Some(&refusal.into()));
                Some(refusal.cancel_reason())
            });
            *judged_by = store;
        })
    }

    fn head(&self) -> Head {
        let status = self.context.handle().status();
        Head {
            cluster_id: status.cluster_id.load(Relaxed),
            member_id: status.member_id.load(Relaxed),
            raft_term: status.raft.term.load(Relaxed),
        }
    }

    /// Reads one step of history. Returns the scan if it needs more steps.
    fn poll_scan(&mut self, cx: &mut TaskContext<'_>) -> Poll<Result<Option<Scan>, Status>> {
        if let Some(scan) = self.scan.take() {
            let context = self.context.clone();
            let account = self.reservations.is_some().then(|| self.caller.account.clone());
            // A scan that follows no events may find none either, so only the first one holds back writes.
            let is_owed = std::mem::take(&mut self.backlog.has_more);
            self.step = Some(Box::pin(async move {
                let handle = context.handle().clone();
                let may_wait = !handle.view().holds_all_rows();
                // No account counts the rows of an incomplete scan, so the scan must not queue for another permit.
                let steps = if may_wait && context.has_threads() { SCAN_STEPS_MAX } else { 1 };
                // The rows of a scan, and their previous versions, may each end with a row of any size.
                let bytes_max = 2 * (scan.bytes_max() + context.limits().request_bytes_max);
                let account = account.filter(|_| steps > 1);
                let _permit = match &account {
                    Some(account) => Some(account.scan_permit(bytes_max).await),
                    None => None,
                };
                let step = move |scan: &mut Scan, rows: &dyn Rows| {
                    let mut results =
                        (0..steps).map(|_| scan.step(hub(&handle), handle.view(), rows));
                    results.find(|result| !matches!(result, Ok(false))).unwrap_or(Ok(false))
                };
                let debtor = account.filter(|_| is_owed);
                let _debt = debtor.as_ref().map(|_| Debt::new(context.owed_events()));
                let done = context.step(scan, may_wait, step).await;
                // The connection takes the debt over, so that no write slips in before the first piece.
                debtor.inspect(|account| account.owe(context.owed_events()));
                done
            }));
        }
        let Some(step) = &mut self.step else { return Poll::Ready(Ok(None)) };
        let done = ready!(step.as_mut().poll(cx));
        self.step = None;
        let (scan, result) = done?;
        Poll::Ready(self.scanned(scan, result))
    }

    fn scanned(&self, scan: Scan, result: Result<bool, RowsError>) -> Result<Option<Scan>, Status> {
        match result {
            Ok(is_complete) => Ok((!is_complete).then_some(scan)),
            Err(error) => {
                self.context.handle().fail(&error);
                Err(Refusal::STOPPED.into())
            }
        }
    }

    fn poll_requests(&mut self, cx: &mut TaskContext<'_>) -> Result<(), Status> {
        if self.judged_by.is_none() {
            return Ok(());
        }
        for _ in 0..REQUESTS_PER_POLL {
            if let Some(admission) = &mut self.admission {
                // The verdict and the creation are one step, so the next pull sees any change between them.
                let Poll::Ready((create, refusal)) = admission.as_mut().poll(cx) else {
                    return Ok(());
                };
                self.admission = None;
                let keys = Name::of_keys(&create.key, &create.range_end);
                self.context.load().count_message(&self.caller, Some(&keys), refusal.is_some());
                // Clients reopen a failed stream, but give up a cancelled watcher.
                if refusal == Some(Refusal::NO_LEADER) {
                    return Err(Refusal::NO_LEADER.into());
                }
                let handle = self.context.handle();
                if refusal.is_some_and(needs_login) && hub(handle).suspend(self.id, handle.view()) {
                    self.judged_by = None;
                    return Ok(());
                }
                self.create(create, refusal);
            }
            let Some(requests) = &mut self.requests else { return Ok(()) };
            if !hub(self.context.handle()).takes_requests(self.id) {
                return Ok(());
            }
            let Poll::Ready(request) = requests.as_mut().poll_next(cx) else { return Ok(()) };
            match request {
                Some(request) => self.perform(request?),
                // The client sends no more requests, but still receives events.
                None => self.requests = None,
            }
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    fn perform(&mut self, request: WatchRequest) {
        let handle = self.context.handle();
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                self.context.note_token_use(&self.caller);
                let (context, caller) = (self.context.clone(), self.caller.clone());
                self.admission = Some(Box::pin(async move {
                    let refusal =
                        context.authorize_lasting(&caller, may_watch(&create)).await.err();
                    if let Some(refusal) = refusal {
                        audit::Entry::begin(&context, &caller, "Watch", &create)
                            .end(Some(&refusal.into()));
                    }
                    (create, refusal)
                }));
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                hub(handle).cancel(self.id, cancel.watch_id, handle.view());
                self.count_watchers();
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                hub(handle).request_progress(self.id, handle.view());
            }
            None => {}
        }
    }

    fn create(&mut self, request: WatchCreateRequest, refusal: Option<Refusal>) {
        let handle = self.context.handle();
        let wants_progress = request.progress_notify;
        let created = interest(request, refusal).and_then(|interest| {
            match hub(handle).create(self.id, interest, handle.view()) {
                Ok(()) | Err(CreateError::NoStream) => Ok(()),
                Err(duplicate) => Err(duplicate.to_string()),
            }
        });
        match created {
            Ok(()) if wants_progress => self.start_progress(),
            Ok(()) => {}
            Err(cancel_reason) => {
                let notice = Notice {
                    watch_id: NO_WATCHER,
                    created: true,
                    canceled: true,
                    cancel_reason,
                    ..Notice::default()
                };
                hub(handle).notify(self.id, notice, handle.view());
            }
        }
        self.count_watchers();
    }

    fn count_watchers(&mut self) {
        self.watchers.set_bytes(hub(self.context.handle()).watcher_bytes(self.id));
    }

    fn start_progress(&mut self) {
        let jitter_percent = u32::try_from(self.id.number() % (JITTER_PERCENT + 1)).unwrap_or(0);
        let shorter = self.progress.interval.after_early_compaction;
        let period = shorter + shorter * jitter_percent / 100;
        self.progress.ticks.get_or_insert_with(|| {
            let mut interval = tokio::time::interval_at(Instant::now() + period, period);
            interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            interval
        });
    }

    fn poll_progress(&mut self, cx: &mut TaskContext<'_>) {
        let ProgressTimer { interval, elapsed, ticks: Some(ticks) } = &mut self.progress else {
            return;
        };
        let handle = self.context.handle();
        while ticks.poll_tick(cx).is_ready() {
            *elapsed += interval.after_early_compaction;
            if *elapsed >= interval.usual || handle.has_compacted_early() {
                *elapsed = Duration::ZERO;
                hub(handle).notify_progress(self.id);
            }
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        hub(self.context.handle()).close(self.id);
        self.context.load().close_watch_stream(self.id);
    }
}

/// Returns whether a new login may lift a refusal.
fn needs_login(refusal: Refusal) -> bool {
    [Refusal::INVALID_TOKEN, Refusal::USER_EMPTY].contains(&refusal)
}

fn client_name(caller: &Caller) -> String {
    format!("a watch of {}", caller.account)
}

fn hub(handle: &Handle) -> &Hub {
    handle.watches().hub()
}

fn watched_keys(request: &WatchCreateRequest) -> KeyRange {
    let key = if request.key.is_empty() { b"\0" } else { &request.key[..] };
    // Without the copies, a watcher would keep the whole buffer of its request.
    KeyRange::from_wire(Bytes::copy_from_slice(key), Bytes::copy_from_slice(&request.range_end))
}

fn may_watch(request: &WatchCreateRequest) -> impl Check {
    |rights: Rights<'_>| rights.range(Access::Read, &watched_keys(request))
}

/// Returns what a watcher wants to see, or why it cannot be created.
fn interest(request: WatchCreateRequest, refusal: Option<Refusal>) -> Result<Interest, String> {
    // etcd checks in this order, and a client sees only the first reason.
    if request.start_revision < 0 {
        return Err(Refusal::COMPACTED.text.to_owned());
    }
    if let Some(refusal) = refusal {
        return Err(refusal.cancel_reason());
    }
    let range = watched_keys(&request);
    if let RangeEnd::Before(end) = &range.end
        && *end <= range.start
    {
        return Err("mvcc: watcher range is empty".to_owned());
    }
    let has_filter = |filter: FilterType| request.filters.contains(&i32::from(filter));
    Ok(Interest {
        range,
        start_revision: request.start_revision,
        watch_id: request.watch_id,
        filter: Filter {
            no_put: has_filter(FilterType::Noput),
            no_delete: has_filter(FilterType::Nodelete),
            prev_kv: request.prev_kv,
        },
        progress_notify: request.progress_notify,
        fragment: request.fragment,
    })
}

/// Takes the first message from a buffer, without its prefix, if the buffer has all of it.
pub(crate) fn split_message(buffer: &mut BytesMut) -> Option<Bytes> {
    let [_, len @ ..] = *buffer.first_chunk::<PREFIX_LEN>()?;
    let len = u32::from_be_bytes(len) as usize;
    if buffer.len() < PREFIX_LEN + len {
        return None;
    }
    buffer.advance(PREFIX_LEN);
    Some(take_front(buffer, len))
}

/// Removes the first `len` bytes of `buffer`. A short rest is copied, or an idle stream would keep the whole allocation.
pub(crate) fn take_front(buffer: &mut BytesMut, len: usize) -> Bytes {
    let front = buffer.split_to(len).freeze();
    if buffer.len() < len {
        *buffer = BytesMut::from(&buffer[..]);
    }
    front
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_rest_frees_the_large_message() {
        let mut buffer = BytesMut::from(&[7; 1001][..]);
        let front = take_front(&mut buffer, 1000);
        assert!(front.is_unique() && front.len() == 1000 && buffer[..] == [7]);
    }

    #[test]
    fn negative_start_is_reported_before_empty_range() {
        let refusal = |start_revision| {
            let (key, range_end) = ("b".into(), "a".into());
            let request =
                WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
            interest(request, None).unwrap_err()
        };
        assert_eq!(refusal(-1), "etcdserver: mvcc: required revision has been compacted");
        assert_eq!(refusal(0), "mvcc: watcher range is empty");
    }
}
