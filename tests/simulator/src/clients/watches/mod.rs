//! Simulated watch clients: they do with the watch hub what the service does when a stream is polled.
//!
//! ```text
//! owner thread applied -> hub is due -> hub reads the new rows, step by step -> wakes streams
//! stream awake -> pull -> responses, or a scan of the history: its steps, then another pull
//!                      -> a large revision: its pieces, then another pull
//! ```
//!
//! Each of these is one turn, at a time that the seed decides. Some clients read slowly, some never. Most
//! streams send each revision with several events in pieces, and compactions come while they do. After a
//! restart of the member the clients create their watchers again, each at the next revision that it needs.

mod stream;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Buf, Bytes};
use quorate_logic::mvcc::read::{PIN_MS_MAX, ReadError};
use quorate_logic::mvcc::{KeyRange, Revision, RowsError, ScanBounds};
use quorate_logic::watch::{Filter, Hub, Interest, LargeRevision, Piece, Pulled, Responses};

use self::stream::{CLIENT_IDS_FROM, HEAD, MemberState, Stream, Watcher};
use super::tasks::WakeFlag;
use crate::coverage::Activity;
use crate::history::watches::{EVERY_WATCHER, Notice, WatchSpec, WatcherId};
use crate::member::RunningMember;
use quorate_seeds::Rng;

const STREAMS_MAX: usize = 4;
const WATCHERS_MAX: usize = 12;
/// A stream that still has responses after so many polls is a violation.
const POLLS_MAX: usize = 20_000;

pub(crate) enum WatchError {
    /// The store cannot be read, so the member must exit.
    Rows(RowsError),
    /// A response that no client expects.
    BadResponse(String),
}

impl From<RowsError> for WatchError {
    fn from(error: RowsError) -> Self {
        Self::Rows(error)
    }
}

/// All watch clients of a run.
pub(crate) struct WatchClients {
    rng: Rng,
    /// The number of different keys.
    keys: usize,
    /// How often the hub runs, as a weight.
    hub_weight: u64,
    streams: Vec<Stream>,
    /// Watchers whose connection has ended.
    interrupted: Vec<Watcher>,
    last_watcher: WatcherId,
    /// Whether the hub has rows to read.
    is_hub_due: bool,
    /// For how many turns the hub does not run.
    hub_delay: u64,
    /// For how many turns no client reads.
    client_delay: u64,
    /// The hub has read all rows at least up to this revision.
    hub_upto: i64,
    notices: Vec<(WatcherId, Notice)>,
    disk_activity: Option<Activity>,
    /// Whether the member has a quota, or has ever had an alarm.
    pub(crate) may_be_full: bool,
}

/// Splits responses into gRPC messages. Each has a head of 5 bytes: a flag and the length.
pub(crate) fn messages(responses: Responses) -> impl Iterator<Item = bytes::Bytes> {
    let mut bytes = responses.into_bytes();
    std::iter::from_fn(move || {
        bytes.try_get_u8().ok()?;
        let len = bytes.get_u32() as usize;
        Some(bytes.split_to(len))
    })
}

fn hub(member: &RunningMember) -> &Hub {
    member.handle.watches().hub()
}

impl WatchClients {
    /// Returns clients whose first watcher gets the name after `last_watcher`.
    pub(crate) fn new(keys: usize, last_watcher: WatcherId, mut rng: Rng) -> Self {
        Self {
            keys,
            hub_weight: *rng.pick(&[3, 15, 60]),
            rng,
            streams: Vec::new(),
            interrupted: Vec::new(),
            last_watcher,
            is_hub_due: false,
            hub_delay: 0,
            client_delay: 0,
            hub_upto: 0,
            notices: Vec::new(),
            disk_activity: None,
            may_be_full: false,
        }
    }

    /// Notes a tick of the member. `is_awaited` says whether a physical compaction or a defragmentation waits. As the manual
    /// says, that ends the protection of a stream whose client has left events of the compacted history unread for 3 s.
    pub(crate) fn note_tick(&mut self, member: &RunningMember, is_awaited: bool) {
        let MemberState { now_ms, revisions, .. } = self.member_state(member);
        for stream in &mut self.streams {
            if !stream.is_ready() {
                stream.idle_ms = now_ms;
            }
            let has_stopped = stream.pulled_ms.max(stream.idle_ms) + 3000 <= now_ms;
            let needs_history =
                stream.watchers.values().any(|watcher| watcher.next <= revisions.compacted);
            if is_awaited && has_stopped && needs_history {
                stream.has_stalled_call = true;
                stream.watchers.values_mut().for_each(|watcher| watcher.current_ms = None);
            }
        }
    }

    /// Returns whether a stream reads history for a lagging watcher.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.streams.iter().any(|stream| stream.scan.is_some())
    }

    /// Decides whether to compact the history that a stream is reading, or that the hub has yet to read. If so, the
    /// clients wait, so that the compaction comes first.
    pub(crate) fn draw_compaction(&mut self) -> bool {
        let is_in_pieces = |stream: &Stream| stream.large.is_some() && stream.client_weight > 0;
        let one_in = if self.is_catching_up() || self.streams.iter().any(is_in_pieces) {
            60
        } else if self.is_hub_due {
            1000
        } else {
            return false;
        };
        let compacts = self.client_delay == 0 && self.rng.one_in(one_in);
        if compacts {
            self.client_delay = self.rng.between(50, 500);
        }
        compacts
    }

    /// Returns the activity of the last turn, if it may have read from the disk.
    pub(crate) fn take_disk_activity(&mut self) -> Option<Activity> {
        self.disk_activity.take()
    }

    /// Returns what the clients learned since the last call.
    pub(crate) fn take_notices(&mut self) -> Vec<(WatcherId, Notice)> {
        std::mem::take(&mut self.notices)
    }

    /// Connects to a member that begins to serve, and creates the interrupted watchers again.
    pub(crate) fn connect(&mut self, member: &RunningMember) {
        (self.is_hub_due, self.hub_upto) = (false, member.revisions().current);
        (self.hub_delay, self.client_delay) = (0, 0);
        for _ in 0..self.rng.between(1, 3) {
            self.open(member);
        }
        self.resume(member);
    }

    /// Creates the interrupted watchers again.
    fn resume(&mut self, member: &RunningMember) {
        for watcher in std::mem::take(&mut self.interrupted) {
            if self.rng.one_in(6) {
                self.notices.push((watcher.name, Notice::Cancelled));
            } else {
                self.create(member, Watcher { start: watcher.next, ..watcher });
            }
        }
    }

    /// Forgets all streams, because the member has exited.
    pub(crate) fn disconnect(&mut self) {
        for stream in std::mem::take(&mut self.streams) {
            self.interrupt(stream);
        }
    }

    fn interrupt(&mut self, stream: Stream) {
        let watchers = stream.watchers.into_values().filter(|watcher| watcher.is_created);
        self.interrupted.extend(watchers.map(|watcher| Watcher {
            is_created: false,
            fragments: Vec::new(),
            current_ms: None,
            unprotected_upto: -1,
            ..watcher
        }));
    }

    /// Takes over the interrupted watchers of the clients of another member. Without `member`, they wait for the next
    /// [`Self::connect`].
    pub(crate) fn take_over(&mut self, others: &mut Self, member: Option<&RunningMember>) {
        self.interrupted.append(&mut others.interrupted);
        if let Some(member) = member {
            self.resume(member);
        }
    }

    /// Takes one turn: the hub reads new rows, a client reads, a client changes what it watches, or nothing
    /// happens.
    pub(crate) fn turn(&mut self, member: &RunningMember) -> Result<(), WatchError> {
        self.is_hub_due |= member.handle.watches().take_changed();
        self.hub_delay = self.hub_delay.saturating_sub(1);
        self.client_delay = self.client_delay.saturating_sub(1);
        let hub = if self.is_hub_due && self.hub_delay == 0 { self.hub_weight } else { 0 };
        let streams: Vec<u64> = self.streams.iter().map(Stream::weight).collect();
        let can_read = self.client_delay == 0 && streams.iter().sum::<u64>() > 0;
        match self.rng.weighted(&[30, hub, if can_read { 25 } else { 0 }, 4]) {
            0 => Ok(()),
            1 => self.advance_hub(member),
            2 => {
                let at = self.rng.weighted(&streams);
                self.poll(at, member)
            }
            _ => {
                self.change(member);
                Ok(())
            }
        }
    }

    /// Lets the hub read all rows and each client all responses, then reports every watcher as idle. Clients
    /// that never read are left out.
    pub(crate) fn finish(&mut self, member: &RunningMember) -> Result<(), WatchError> {
        self.is_hub_due |= member.handle.watches().take_changed();
        while self.is_hub_due {
            self.advance_hub(member)?;
        }
        // A large revision may still fail, and its watchers then resume on other streams.
        while let Some(at) = self.streams.iter().position(|stream| stream.weight() > 0) {
            self.drain(at, member)?;
        }
        let current = member.revisions().current;
        for at in 0..self.streams.len() {
            if self.streams[at].client_weight == 0 {
                continue;
            }
            // A watcher of future revisions keeps the stream from answering a progress request.
            let has_begun =
                |watcher: &Watcher| watcher.next <= current + 1 && watcher.start <= current;
            let stream = &mut self.streams[at];
            let must_answer =
                !stream.watchers.is_empty() && stream.watchers.values().all(has_begun);
            if must_answer {
                stream.progress = None;
                hub(member).request_progress(stream.id, member.handle.view());
                stream.wake_flag.set();
                self.drain(at, member)?;
            }
            let stream = &self.streams[at];
            let progress = must_answer.then_some(stream.progress);
            for watcher in stream.watchers.values() {
                let notice = Notice::Idle { current_revision: current, progress };
                self.notices.push((watcher.name, notice));
            }
        }
        Ok(())
    }

    fn drain(&mut self, at: usize, member: &RunningMember) -> Result<(), WatchError> {
        for _ in 0..POLLS_MAX {
            if !self.streams[at].is_ready() {
                return Ok(());
            }
            self.poll(at, member)?;
        }
        let text = format!("a stream still has responses after {POLLS_MAX} polls");
        Err(WatchError::BadResponse(text))
    }

    /// Lets the hub take one step.
    fn advance_hub(&mut self, member: &RunningMember) -> Result<(), WatchError> {
        let view = member.handle.view();
        let next = Revision::new(self.hub_upto + 1, 0);
        let nothing = ScanBounds { rows_max: 0, bytes_max: 0 };
        let is_lagging = !view.recent_rows(next, nothing, &mut Vec::new()).is_held;
        self.disk_activity = Some(Activity::Read);
        let has_more = hub(member).advance(view, member.handle.rows().as_ref())?;
        if is_lagging {
            let notice = Notice::HubLagged { revision: view.current_revision() };
            self.notices.push((EVERY_WATCHER, notice));
        }
        if !has_more {
            self.hub_upto = view.current_revision();
        }
        self.is_hub_due = has_more;
        Ok(())
    }

    /// Polls a stream as the service does: takes a step of its large revision or its scan, or pulls responses.
    fn poll(&mut self, at: usize, member: &RunningMember) -> Result<(), WatchError> {
        let (hub, view) = (hub(member), member.handle.view());
        let state = self.member_state(member);
        let stream = &mut self.streams[at];
        stream.note_unprotected(state, &mut self.notices);
        if let Some((large, bytes)) = stream.large.take() {
            return self.poll_large(at, large, bytes, member);
        }
        if let Some(mut scan) = stream.scan.take() {
            self.disk_activity = Some(Activity::CatchUp);
            if !scan.step(hub, view, member.handle.rows().as_ref())? {
                stream.scan = Some(scan);
            }
            return Ok(());
        }
        stream.wake_flag.clear();
        stream.pulled_ms = view.clock_ms();
        stream.has_stalled_call = false;
        let mut responses = Responses::new(HEAD);
        let pulled = hub.pull(stream.id, &mut responses, &stream.wake_flag.waker());
        let is_idle = matches!(pulled, Pulled::Idle) && responses.is_empty();
        stream.large = responses.take_large().map(|large| (large, Vec::new()));
        match pulled {
            Pulled::Lagging(scan) => stream.scan = Some(scan),
            Pulled::Closed => {
                return Err(WatchError::BadResponse("the hub closed an open stream".to_owned()));
            }
            Pulled::Idle | Pulled::More => {}
        }
        if is_idle {
            let now_ms = view.clock_ms();
            stream.watchers.values_mut().for_each(|watcher| watcher.current_ms = Some(now_ms));
        } else {
            stream.wake_flag.set();
        }
        self.receive(at, responses.into_bytes(), member)
    }

    /// Takes the next piece of a large revision, of which the client has `bytes`.
    fn poll_large(
        &mut self,
        at: usize,
        mut large: Box<LargeRevision>,
        mut bytes: Vec<u8>,
        member: &RunningMember,
    ) -> Result<(), WatchError> {
        self.disk_activity = Some(Activity::Read);
        match large.step(member.handle.view(), member.handle.rows().as_ref()) {
            Ok(Piece::Counting) => {}
            Ok(Piece::Bytes(piece)) => bytes.extend(piece),
            Ok(Piece::End) => {
                hub(member).finish_large(self.streams[at].id, &large);
                return self.receive(at, bytes.into(), member);
            }
            Ok(piece) => return Err(WatchError::BadResponse(format!("{piece:?}"))),
            Err(ReadError::Rows(error)) => {
                self.reopen(at, member);
                return Err(error.into());
            }
            Err(_) => return self.cut_off(at, member),
        }
        self.streams[at].large = Some((large, bytes));
        Ok(())
    }

    /// Ends a stream within a message, as the service does once the pin has expired.
    fn cut_off(&mut self, at: usize, member: &RunningMember) -> Result<(), WatchError> {
        let state = self.member_state(member);
        let stream = &self.streams[at];
        // A pin lasts from the last pull, which has handed out the revision.
        if !state.may_be_full
            && !stream.has_stalled_call
            && state.now_ms < stream.pulled_ms + PIN_MS_MAX
        {
            let text = "a message was cut off, although its client kept reading";
            return Err(WatchError::BadResponse(text.to_owned()));
        }
        self.reopen(at, member);
        Ok(())
    }

    /// Replaces a stream that has failed by an empty one. Its watchers resume on any stream.
    fn reopen(&mut self, at: usize, member: &RunningMember) {
        self.open(member);
        let stream = self.streams.swap_remove(at);
        hub(member).close(stream.id);
        self.interrupt(stream);
        self.resume(member);
    }

    fn receive(
        &mut self,
        at: usize,
        bytes: Bytes,
        member: &RunningMember,
    ) -> Result<(), WatchError> {
        let state = self.member_state(member);
        self.streams[at]
            .receive_all(bytes, state, &mut self.notices)
            .map_err(WatchError::BadResponse)
    }

    fn member_state(&self, member: &RunningMember) -> MemberState {
        let now_ms = member.handle.view().clock_ms();
        MemberState { revisions: member.revisions(), now_ms, may_be_full: self.may_be_full }
    }

    /// Changes what clients watch, or delays the hub or the clients.
    fn change(&mut self, member: &RunningMember) {
        match self.rng.weighted(&[2, 8, 2, 3, 4, 1, 1, 1]) {
            0 if self.streams.len() < STREAMS_MAX => self.open(member),
            1 => {
                let watcher = self.draw_watcher(member);
                self.create(member, watcher);
            }
            2 => self.cancel(member),
            3 => {
                if let Some(stream) = self.any_stream(member) {
                    hub(member).request_progress(stream.id, member.handle.view());
                    stream.wake_flag.set();
                }
            }
            4 => {
                if let Some(stream) = self.any_stream(member) {
                    hub(member).notify_progress(stream.id);
                    stream.wake_flag.set();
                }
            }
            5 => self.close(member),
            6 => self.hub_delay = self.rng.between(50, 400),
            7 => self.client_delay = self.rng.between(50, 400),
            _ => {}
        }
    }

    fn open(&mut self, member: &RunningMember) {
        let id = match self.rng.one_in(3) {
            true => hub(member).open("a simulated client".to_owned()),
            false => hub(member).open_for_large("a simulated client".to_owned()),
        };
        self.streams.push(Stream {
            id,
            client_weight: *self.rng.pick(&[0, 1, 5, 20, 20]),
            scan: None,
            large: None,
            pulled_ms: 0,
            has_stalled_call: false,
            idle_ms: 0,
            wake_flag: WakeFlag::new(),
            watchers: BTreeMap::new(),
            without_id: VecDeque::new(),
            cancelled: BTreeSet::new(),
            last_client_id: CLIENT_IDS_FROM,
            progress: None,
        });
    }

    fn close(&mut self, member: &RunningMember) {
        if self.streams.is_empty() {
            return;
        }
        let stream = self.streams.remove(self.rng.index(self.streams.len()));
        hub(member).close(stream.id);
        let names = stream.watchers.values().map(|watcher| watcher.name);
        self.notices.extend(names.map(|name| (name, Notice::Cancelled)));
    }

    /// Draws a stream; returns it if it accepts requests. Requests wait for the end of a large revision.
    fn any_stream(&mut self, member: &RunningMember) -> Option<&mut Stream> {
        if self.streams.is_empty() {
            return None;
        }
        let at = self.rng.index(self.streams.len());
        let stream = &mut self.streams[at];
        (stream.large.is_none() && hub(member).takes_requests(stream.id)).then_some(stream)
    }

    fn draw_watcher(&mut self, member: &RunningMember) -> Watcher {
        let current = member.revisions().current;
        let first = self.rng.index(self.keys);
        let range_end = match self.rng.below(6) {
            0..3 => String::new(),
            3 => "\0".to_owned(),
            4 => "l".to_owned(),
            _ => format!("k{:02}", first + 1 + self.rng.index(self.keys)),
        };
        let distance = i64::try_from(self.rng.below(40)).expect("below 40");
        let start = match self.rng.below(10) {
            0..4 => 0,
            4..7 => (current - distance).max(1),
            7 => member.revisions().compacted.max(1),
            _ => current + 1 + distance / 10,
        };
        self.last_watcher += 1;
        let spec = WatchSpec {
            key: format!("k{first:02}").into(),
            range_end: range_end.into(),
            no_put: self.rng.one_in(8),
            no_delete: self.rng.one_in(8),
            prev_kv: self.rng.percent(40),
            fragment: self.rng.percent(30),
        };
        Watcher {
            name: self.last_watcher,
            spec,
            start,
            wants_progress: self.rng.percent(60),
            is_created: false,
            next: start,
            fragments: Vec::new(),
            current_ms: None,
            unprotected_upto: -1,
        }
    }

    fn create(&mut self, member: &RunningMember, watcher: Watcher) {
        let chooses_id = self.rng.percent(50);
        let watchers = self.streams.iter().map(|stream| stream.watchers.len()).sum::<usize>();
        let Some(stream) = self.any_stream(member).filter(|_| watchers < WATCHERS_MAX) else {
            self.notices.push((watcher.name, Notice::Cancelled));
            return;
        };
        stream.last_client_id += 1;
        let watch_id = if chooses_id { stream.last_client_id } else { 0 };
        let WatchSpec { key, range_end, no_put, no_delete, prev_kv, fragment } =
            watcher.spec.clone();
        let interest = Interest {
            range: KeyRange::from_wire(key, range_end),
            start_revision: watcher.start,
            watch_id,
            filter: Filter { no_put, no_delete, prev_kv },
            progress_notify: watcher.wants_progress,
            fragment,
        };
        let created = hub(member).create(stream.id, interest, member.handle.view());
        created.expect("the stream is open, and each ID is used once");
        stream.wake_flag.set();
        match watch_id {
            0 => stream.without_id.push_back(watcher),
            _ => drop(stream.watchers.insert(watch_id, watcher)),
        }
    }

    fn cancel(&mut self, member: &RunningMember) {
        let seed = self.rng.next_u64();
        let Some(stream) = self.any_stream(member) else { return };
        let ids: Vec<i64> = stream.watchers.keys().copied().collect();
        if ids.is_empty() {
            return;
        }
        let watch_id = *Rng::new(seed).pick(&ids);
        hub(member).cancel(stream.id, watch_id, member.handle.view());
        stream.wake_flag.set();
        stream.cancelled.insert(watch_id);
        let name = stream.watchers.remove(&watch_id).map(|watcher| watcher.name);
        self.notices.extend(name.map(|name| (name, Notice::Cancelled)));
    }
}
