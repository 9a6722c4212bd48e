//! The client of one watch stream: takes its responses, and knows which watchers a compaction must spare.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use prost::Message as _;
use quorate_logic::mvcc::read::PIN_MS_MAX;
use quorate_logic::watch::{Head, LargeRevision, PREFIX_LEN, Scan, StreamId};
use quorate_proto::etcdserverpb::WatchResponse;
use quorate_proto::mvccpb;

use crate::clients::tasks::WakeFlag;
use crate::history::Revisions;
use crate::history::watches::{Notice, WatchSpec, WatcherId, revision_of};

/// The watch ID of a response that is for all watchers of a stream.
const WHOLE_STREAM: i64 = -1;
/// The first watch ID that clients choose themselves; the member counts from 0.
pub(super) const CLIENT_IDS_FROM: i64 = 1000;
pub(super) const HEAD: Head = Head { cluster_id: 1, member_id: 2, raft_term: 3 };

/// The state of the member when a response arrives.
#[derive(Clone, Copy)]
pub(super) struct MemberState {
    pub(super) revisions: Revisions,
    /// The time on the clock of the pins.
    pub(super) now_ms: u64,
    /// A full store may end any reader.
    pub(super) may_be_full: bool,
}

pub(super) struct Stream {
    pub(super) id: StreamId,
    /// How often the client reads, as a weight; 0 for never.
    pub(super) client_weight: u64,
    pub(super) scan: Option<Scan>,
    /// A revision that arrives in pieces, with its bytes so far.
    pub(super) large: Option<(Box<LargeRevision>, Vec<u8>)>,
    /// The time of the last pull.
    pub(super) pulled_ms: u64,
    /// The time of the last tick at which the stream had nothing to read.
    pub(super) idle_ms: u64,
    /// Since the last pull, the client has let another client's call wait for a compaction. The member may end its pin.
    pub(super) has_stalled_call: bool,
    pub(super) wake_flag: Arc<WakeFlag>,
    pub(super) watchers: BTreeMap<i64, Watcher>,
    /// The watchers whose ID the member has yet to choose, in the order of their requests.
    pub(super) without_id: VecDeque<Watcher>,
    /// The IDs of cancelled watchers: responses that are on their way may still arrive.
    pub(super) cancelled: BTreeSet<i64>,
    pub(super) last_client_id: i64,
    /// The last answer to a progress request.
    pub(super) progress: Option<i64>,
}

#[derive(Clone)]
pub(super) struct Watcher {
    pub(super) name: WatcherId,
    pub(super) spec: WatchSpec,
    /// As in the request: 0 for everything from now on.
    pub(super) start: i64,
    pub(super) wants_progress: bool,
    pub(super) is_created: bool,
    /// The next revision that the client needs.
    pub(super) next: i64,
    pub(super) fragments: Vec<mvccpb::Event>,
    /// The time at which the stream was last idle with this watcher.
    pub(super) current_ms: Option<u64>,
    /// The compact revision of the last [`Notice::Unprotected`] on this stream, or -1.
    pub(super) unprotected_upto: i64,
}

impl Stream {
    pub(super) fn is_ready(&self) -> bool {
        self.scan.is_some() || self.large.is_some() || self.wake_flag.is_set()
    }

    pub(super) fn weight(&self) -> u64 {
        if self.is_ready() { self.client_weight } else { 0 }
    }

    /// Reports the compactions that watchers have met without protection. Call this before each poll.
    pub(super) fn note_unprotected(
        &mut self,
        member: MemberState,
        notices: &mut Vec<(WatcherId, Notice)>,
    ) {
        let compact_revision = member.revisions.compacted;
        for watcher in self.watchers.values_mut().filter(|watcher| watcher.is_created) {
            if !watcher.is_protected(member) && watcher.unprotected_upto < compact_revision {
                watcher.unprotected_upto = compact_revision;
                notices.push((watcher.name, Notice::Unprotected { compact_revision }));
            }
        }
    }

    /// Takes whole gRPC messages.
    ///
    /// # Errors
    /// Why no client expects the bytes.
    pub(super) fn receive_all(
        &mut self,
        mut bytes: Bytes,
        member: MemberState,
        notices: &mut Vec<(WatcherId, Notice)>,
    ) -> Result<(), String> {
        while bytes.len() >= PREFIX_LEN {
            bytes.advance(1);
            let len = bytes.get_u32() as usize;
            if len > bytes.len() {
                return Err(format!("a message has {} of {len} bytes", bytes.len()));
            }
            let response =
                WatchResponse::decode(bytes.split_to(len)).map_err(|error| error.to_string())?;
            let text = format!("{response:?}");
            self.receive(response, member, notices).map_err(|why| format!("{why}: {text}"))?;
        }
        if bytes.is_empty() { Ok(()) } else { Err("bytes follow the last message".to_owned()) }
    }

    /// Takes a response as a client does.
    ///
    /// # Errors
    /// Why no client expects the response.
    fn receive(
        &mut self,
        response: WatchResponse,
        member: MemberState,
        notices: &mut Vec<(WatcherId, Notice)>,
    ) -> Result<(), &'static str> {
        let header = response.header.ok_or("the response has no header")?;
        let revision = header.revision;
        let head = (header.cluster_id, header.member_id, header.raft_term);
        if head != (HEAD.cluster_id, HEAD.member_id, HEAD.raft_term)
            || revision > member.revisions.current
        {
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
            self.created(watch_id, revision, notices)?;
            // The same pull may have the first events.
            self.note_unprotected(member, notices);
            return Ok(());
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
            if compact_revision <= 0 || compact_revision > member.revisions.compacted {
                return Err("the watcher ended without a request and without a compaction");
            }
            if watcher.is_protected(member) {
                return Err("a compaction ended a watcher that was current");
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
    /// Returns whether the watcher must get all events, whatever was compacted. It was current so recently that no pin
    /// can have expired since.
    fn is_protected(&self, member: MemberState) -> bool {
        let is_recent = |current_ms: u64| member.now_ms < current_ms + PIN_MS_MAX;
        !member.may_be_full && self.current_ms.is_some_and(is_recent)
    }

    fn progress(&mut self, revision: i64, notices: &mut Vec<(WatcherId, Notice)>) {
        self.next = self.next.max(revision + 1);
        notices.push((self.name, Notice::Progress { revision }));
    }

    fn events(
        &mut self,
        response: WatchResponse,
        member: MemberState,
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
        let compact_revision =
            if self.is_protected(member) { -1 } else { member.revisions.compacted };
        notices.push((self.name, Notice::Events { header_revision, events, compact_revision }));
        Ok(())
    }
}
