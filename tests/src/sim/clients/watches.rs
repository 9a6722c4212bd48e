//! Simulated watch clients: they do with the watch hub what the service does when a stream is polled.
//!
//! ```text
//! owner thread applied -> hub is due -> hub reads the new rows, step by step -> wakes streams
//! stream awake -> pull -> responses, or a scan of the history: its steps, then another pull
//! ```
//!
//! Each of these is one turn, at a time that the seed decides. Some clients read slowly, some never. After a
//! restart of the member the clients create their watchers again, each at the next revision that it needs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Buf;
use prost::Message as _;
use quorate_proto::etcdserverpb::WatchResponse;
use quorate_proto::mvccpb;
use quorate_server::mvcc::{KeyRange, Revision, RowsError, ScanBounds};
use quorate_server::watch::{Filter, Head, Hub, Interest, Pulled, Responses, Scan, StreamId};

use super::tasks::WakeFlag;
use crate::sim::coverage::Activity;
use crate::sim::history::Revisions;
use crate::sim::history::watches::{EVERY_WATCHER, Notice, WatchSpec, WatcherId, revision_of};
use crate::sim::member::RunningMember;
use crate::sim::rng::Rng;

const STREAMS_MAX: usize = 4;
const WATCHERS_MAX: usize = 12;
/// A stream that still has responses after so many polls is a violation.
const POLLS_MAX: usize = 20_000;
/// The watch ID of a response that is for all watchers of a stream.
const WHOLE_STREAM: i64 = -1;
/// The first watch ID that clients choose themselves; the member counts from 0.
const CLIENT_IDS_FROM: i64 = 1000;
const HEAD: Head = Head { cluster_id: 1, member_id: 2, raft_term: 3 };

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
}

struct Stream {
    id: StreamId,
    /// How often the client reads, as a weight; 0 for never.
    client_weight: u64,
    scan: Option<Scan>,
    wake_flag: Arc<WakeFlag>,
    watchers: BTreeMap<i64, Watcher>,
    /// The watchers whose ID the member has yet to choose, in the order of their requests.
    without_id: VecDeque<Watcher>,
    /// The IDs of cancelled watchers: responses that are on their way may still arrive.
    cancelled: BTreeSet<i64>,
    last_client_id: i64,
    /// The last answer to a progress request.
    progress: Option<i64>,
}

#[derive(Clone)]
struct Watcher {
    name: WatcherId,
    spec: WatchSpec,
    /// As in the request: 0 for everything from now on.
    start: i64,
    wants_progress: bool,
    is_created: bool,
    /// The next revision that the client needs.
    next: i64,
    fragments: Vec<mvccpb::Event>,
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
        }
    }

    /// Returns whether a stream reads history for a lagging watcher.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.streams.iter().any(|stream| stream.scan.is_some())
    }

    /// Decides whether to compact the history that a lagging watcher reads. If so, the clients wait, so
    /// that the compaction comes first.
    pub(crate) fn draw_compaction(&mut self) -> bool {
        let compacts = self.is_catching_up() && self.client_delay == 0 && self.rng.one_in(60);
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
        for stream in self.streams.drain(..) {
            let watchers = stream.watchers.into_values().filter(|watcher| watcher.is_created);
            self.interrupted.extend(watchers.map(|watcher| Watcher {
                is_created: false,
                fragments: Vec::new(),
                ..watcher
            }));
        }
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
        let current = member.revisions().current;
        for at in 0..self.streams.len() {
            if self.streams[at].client_weight == 0 {
                continue;
            }
            self.drain(at, member)?;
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

    /// Polls a stream as the service does: takes a step of its scan, or pulls responses.
    fn poll(&mut self, at: usize, member: &RunningMember) -> Result<(), WatchError> {
        let (hub, view) = (hub(member), member.handle.view());
        let stream = &mut self.streams[at];
        if let Some(mut scan) = stream.scan.take() {
            self.disk_activity = Some(Activity::CatchUp);
            if !scan.step(hub, view, member.handle.rows().as_ref())? {
                stream.scan = Some(scan);
            }
            return Ok(());
        }
        stream.wake_flag.clear();
        let mut responses = Responses::new(HEAD);
        let pulled = hub.pull(stream.id, &mut responses, &stream.wake_flag.waker());
        let is_idle = matches!(pulled, Pulled::Idle) && responses.is_empty();
        match pulled {
            Pulled::Lagging(scan) => stream.scan = Some(scan),
            Pulled::Closed => {
                return Err(WatchError::BadResponse("the hub closed an open stream".to_owned()));
            }
            Pulled::Idle | Pulled::More => {}
        }
        if !is_idle {
            stream.wake_flag.set();
        }
        for message in messages(responses) {
            let response = WatchResponse::decode(message)
                .map_err(|error| WatchError::BadResponse(error.to_string()))?;
            let text = format!("{response:?}");
            let received =
                self.streams[at].receive(response, member.revisions(), &mut self.notices);
            received.map_err(|why| WatchError::BadResponse(format!("{why}: {text}")))?;
        }
        Ok(())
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
        self.streams.push(Stream {
            id: hub(member).open(),
            client_weight: *self.rng.pick(&[0, 1, 5, 20, 20]),
            scan: None,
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

    /// Draws a stream; returns it if the hub accepts requests on it.
    fn any_stream(&mut self, member: &RunningMember) -> Option<&mut Stream> {
        if self.streams.is_empty() {
            return None;
        }
        let at = self.rng.index(self.streams.len());
        let stream = &mut self.streams[at];
        hub(member).takes_requests(stream.id).then_some(stream)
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
            4..8 => (current - distance).max(1),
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

impl Stream {
    fn is_ready(&self) -> bool {
        self.scan.is_some() || self.wake_flag.is_set()
    }

    fn weight(&self) -> u64 {
        if self.is_ready() { self.client_weight } else { 0 }
    }

    /// Takes a response as a client does.
    ///
    /// # Errors
    /// Why no client expects the response.
    fn receive(
        &mut self,
        response: WatchResponse,
        member: Revisions,
        notices: &mut Vec<(WatcherId, Notice)>,
    ) -> Result<(), &'static str> {
        let header = response.header.ok_or("the response has no header")?;
        let revision = header.revision;
        let head = (header.cluster_id, header.member_id, header.raft_term);
        if head != (HEAD.cluster_id, HEAD.member_id, HEAD.raft_term) || revision > member.current {
            return Err("the header is not that of the member");
        }
        let watch_id = response.watch_id;
        if watch_id == WHOLE_STREAM {
            self.progress = Some(revision);
            for watcher in self.watchers.values_mut().filter(|watcher| watcher.is_created) {
                watcher.progress(revision, notices);
            }
            return Ok(());
        }
        if response.created {
            return self.created(watch_id, revision, notices);
        }
        let Some(watcher) = self.watchers.get_mut(&watch_id) else {
            let is_known = self.cancelled.contains(&watch_id);
            return if is_known { Ok(()) } else { Err("no client created the watcher") };
        };
        if !watcher.is_created {
            return Err("the response comes before `created`");
        }
        if response.canceled {
            let compact_revision = response.compact_revision;
            if compact_revision <= 0 || compact_revision > member.compacted {
                return Err("the watcher ended without a request and without a compaction");
            }
            notices.push((watcher.name, Notice::Compacted { compact_revision }));
            self.watchers.remove(&watch_id);
            return Ok(());
        }
        watcher.events(response, member, notices)
    }

    fn created(
        &mut self,
        watch_id: i64,
        revision: i64,
        notices: &mut Vec<(WatcherId, Notice)>,
    ) -> Result<(), &'static str> {
        if watch_id < CLIENT_IDS_FROM
            && let Some(watcher) = self.without_id.pop_front()
            && self.watchers.insert(watch_id, watcher).is_some()
        {
            return Err("the member chose an ID that is in use");
        }
        let Some(watcher) = self.watchers.get_mut(&watch_id) else {
            let is_known = self.cancelled.contains(&watch_id);
            return if is_known { Ok(()) } else { Err("no client created the watcher") };
        };
        if std::mem::replace(&mut watcher.is_created, true) {
            return Err("the watcher was created twice");
        }
        watcher.next = if watcher.start == 0 { revision + 1 } else { watcher.start };
        let (spec, from) = (watcher.spec.clone(), watcher.next);
        notices.push((watcher.name, Notice::Created { spec, from, header_revision: revision }));
        Ok(())
    }
}

impl Watcher {
    fn progress(&mut self, revision: i64, notices: &mut Vec<(WatcherId, Notice)>) {
        self.next = self.next.max(revision + 1);
        notices.push((self.name, Notice::Progress { revision }));
    }

    fn events(
        &mut self,
        response: WatchResponse,
        member: Revisions,
        notices: &mut Vec<(WatcherId, Notice)>,
    ) -> Result<(), &'static str> {
        let header_revision = response.header.map_or(0, |header| header.revision);
        if response.events.is_empty() {
            if !self.wants_progress {
                return Err("the client did not ask for progress notifications");
            }
            self.progress(header_revision, notices);
            return Ok(());
        }
        self.fragments.extend(response.events);
        if response.fragment {
            let is_allowed = self.spec.fragment;
            return if is_allowed { Ok(()) } else { Err("the client did not allow fragments") };
        }
        let events = std::mem::take(&mut self.fragments);
        self.next = self.next.max(events.last().map_or(0, revision_of) + 1);
        let compact_revision = member.compacted;
        notices.push((self.name, Notice::Events { header_revision, events, compact_revision }));
        Ok(())
    }
}
