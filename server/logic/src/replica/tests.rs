//! A member without others, driven as the owner thread drives it. The tests check its effects, and their
//! order.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::etcdserverpb as pb;

use super::*;
use crate::consensus::bootstrap_entries;
use crate::mvcc::KeySpace;
use crate::mvcc::testing::Store;
use crate::mvcc::tests::small_reads;
use crate::state_machine::{FlushBatch, encode, internal, with_id};

mod alarms;
mod leases;
mod membership;

const MEMBER_ID: u64 = 7;
const REQUEST_TICKS: u64 = 50;
const LEASE: LeaseConfig =
    LeaseConfig { checkpoint_ms: Some(300_000), extend_ms: 1000, retry_ms: 7000 };
const TICK: Event = Event::Tick { elapsed_ms: 100 };

/// A flush is due after so many bytes of the log.
const LOG_BYTES: usize = 64 << 20;

/// A member without others. Its writes reach the disk only when the test calls [`Lone::sync`].
struct Lone {
    replica: Replica,
    /// The number that the next sync reports.
    unsynced: Option<u64>,
    /// The commands that were written to the log.
    commands: Vec<Bytes>,
    /// The automatic compactions.
    compactions: Vec<i64>,
    /// The reports for the batches that the flusher has got.
    batches: Vec<Event>,
}

impl Lone {
    fn new() -> Self {
        Self::with(FlushLimits {
            batch_bytes: 1 << 20,
            log_bytes: LOG_BYTES,
            interval_ticks: 1 << 20,
            unflushed_bytes_max: 8 << 20,
            growth: FlushGrowth::NONE,
        })
    }

    fn with(flush: FlushLimits) -> Self {
        let member = Member { id: MEMBER_ID, name: "seven".into(), ..Member::default() };
        let (hard_state, entries) = bootstrap_entries(&[(MEMBER_ID, member.encode())]);
        let log = consensus::Recovered { hard_state, entries, ..Default::default() };
        let recovered = Recovered { log, stored: Restored::default(), generation: 1 };
        let view = View::new(KeySpace::new(small_reads(1 << 20)));
        let config = Config {
            member,
            consensus: consensus::Config::new(MEMBER_ID, 1),
            log: LogLimits::default(),
            request_ticks: REQUEST_TICKS,
            flush,
            auto_compaction: AutoCompaction::Off,
            compact_when_full: CompactWhenFull::Never,
            disarm_below_bytes: None,
            disarms_unknown_alarms: false,
            lease: LEASE,
            membership: MembershipConfig::default(),
            divergence_check: DivergenceCheck::EntriesAndCompactions,
            boot_nonce: 1,
        };
        let replica = Replica::new(config, recovered, view, Arc::new(Store::default())).unwrap();
        let (commands, compactions, batches) = (Vec::new(), Vec::new(), Vec::new());
        Self { replica, unsynced: None, commands, compactions, batches }
    }

    /// Returns a leader that has published its attributes.
    fn leading() -> Self {
        Self::new().lead()
    }

    fn lead(mut self) -> Self {
        let lone = &mut self;
        for _ in 0..10 {
            lone.run([]);
            lone.sync();
        }
        assert!(lone.replica.published().raft.leads_alone);
        lone.commands.clear();
        self
    }

    /// Passes events to the replica, settles it, and returns the replies.
    fn run(&mut self, events: impl IntoIterator<Item = Event>) -> Vec<(RequestId, Reply)> {
        let mut effects = Vec::new();
        for event in events {
            self.replica.handle(event, &mut effects).unwrap();
        }
        self.replica.settle(&mut effects).unwrap();
        self.perform(effects)
    }

    fn perform(&mut self, effects: Vec<Effect>) -> Vec<(RequestId, Reply)> {
        let mut replies = Vec::new();
        for effect in effects {
            match effect {
                Effect::Persist(persist) => {
                    self.unsynced = persist.sync.or(self.unsynced);
                    self.commands.extend(persist.entries.into_iter().map(|entry| entry.data));
                }
                Effect::Reply { id, reply } => replies.push((id, reply)),
                Effect::Flush(FlushBatch { generation, applied_index, .. }) => {
                    self.batches.push(Event::Flushed { generation, applied_index });
                }
                Effect::AutoCompact { revision, .. } => self.compactions.push(revision),
                Effect::Send(_)
                | Effect::Ignored { .. }
                | Effect::ReadLog(_)
                | Effect::SendState { .. }
                | Effect::InstallState { .. } => panic!("the member is alone"),
                Effect::PersistConfState { .. } | Effect::ReleaseLog { .. } => {}
            }
        }
        replies
    }

    /// Starts a flush if possible. Returns whether everything is flushed.
    fn flush_all(&mut self) -> bool {
        let mut effects = Vec::new();
        let is_flushed = self.replica.flush_all(&mut effects);
        assert!(self.perform(effects).is_empty());
        is_flushed
    }

    /// Syncs the log, and returns the replies that have waited for this.
    fn sync(&mut self) -> Vec<(RequestId, Reply)> {
        let persisted = self.unsynced.take().map(|sync| Event::Persisted { sync });
        self.run(persisted)
    }
}

fn put(id: u64) -> Event {
    let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let command = encode(&pb::InternalRaftRequest { put: Some(put), ..Default::default() });
    Event::Propose { id: RequestId(id), command: with_id(command, id) }
}

fn put_of(id: u64, value_bytes: usize) -> Event {
    let value = vec![b'v'; value_bytes].into();
    let put = pb::PutRequest { key: "k".into(), value, ..Default::default() };
    let command = encode(&pb::InternalRaftRequest { put: Some(put), ..Default::default() });
    Event::Propose { id: RequestId(id), command: with_id(command, id) }
}

fn put_of_a_mib(id: u64) -> Event {
    put_of(id, 1 << 20)
}

#[test]
fn leader_has_published_its_name() {
    let mut lone = Lone::new();
    while !lone.replica.published().raft.leads_alone {
        lone.run([]);
        lone.sync();
    }
    let names: Vec<String> = lone.replica.members().into_iter().map(|member| member.name).collect();
    assert_eq!(names, ["seven"]);
    assert_eq!(lone.replica.machine.cluster_version(), Some(CLUSTER_VERSION));
}

/// Once, a stop ended with the current batch. The next start then applied all later entries again.
#[test]
fn flush_of_everything_includes_later_entries() {
    let mut lone = Lone::leading();
    lone.run([put(1)]);
    lone.sync();
    assert!(!lone.flush_all());
    let first = lone.batches.pop().expect("a flush has begun");
    lone.run([put(2)]);
    lone.sync();
    assert!(!lone.flush_all());
    assert!(lone.batches.is_empty(), "there is one flush at a time");
    lone.run([first]);
    let second = lone.batches.pop().expect("the next flush begins at once");
    assert!(!lone.flush_all());
    lone.run([second]);
    assert!(lone.flush_all());
    let published = lone.replica.published();
    assert_eq!(published.flushed_index, published.raft.applied_index);
    assert!(lone.batches.is_empty(), "nothing is left to flush");
}

#[test]
fn writes_are_refused_while_too_many_are_unapplied() {
    const MIB: usize = 1 << 20;
    let limits = FlushLimits {
        batch_bytes: 1,
        log_bytes: LOG_BYTES,
        interval_ticks: 1 << 20,
        unflushed_bytes_max: 1,
        growth: FlushGrowth::NONE,
    };
    let mut lone = Lone::with(limits).lead();
    // From here on the flusher hangs.
    let mut refused = 0;
    for id in 1..=100 {
        let mut replies = lone.run([put_of(id, MIB)]);
        replies.append(&mut lone.sync());
        let is_refusal =
            |reply: &Reply| matches!(reply, Reply::Failed(RequestError::TooManyRequests));
        refused += replies.iter().filter(|(_, reply)| is_refusal(reply)).count();
    }
    let waiting_bytes = lone.replica.progress.waiting_bytes();
    assert!((64 * MIB..66 * MIB).contains(&waiting_bytes), "{waiting_bytes}");
    assert!((25..40).contains(&refused), "{refused}");
    // The member applies the rest once the flusher continues.
    while let Some(flushed) = lone.batches.pop() {
        lone.run([flushed]);
    }
    assert_eq!(lone.replica.progress.waiting_bytes(), 0);
}

#[test]
fn leader_applies_own_entry_before_leading_alone() {
    let mut lone = Lone::new();
    assert!(!lone.replica.published().raft.leads_alone);
    lone.run([]);
    let published = lone.replica.published();
    assert_eq!((published.raft.leader_id, published.raft.leads_alone), (MEMBER_ID, false));
    lone.sync();
    assert!(lone.replica.published().raft.leads_alone);
}

#[test]
fn writes_are_invisible_before_their_sync() {
    let mut lone = Lone::leading();
    assert!(lone.run([put(1), put(2)]).is_empty());
    assert!(lone.run([TICK, put(3)]).is_empty());
    assert_eq!(lone.replica.view.current_revision(), 1);
    let replies = lone.sync();
    let ids: Vec<u64> = replies.iter().map(|(id, _)| id.0).collect();
    assert_eq!(ids, [1, 2, 3]);
    assert!(replies.iter().all(|(_, reply)| matches!(reply, Reply::Committed(_))));
    assert_eq!(lone.replica.view.current_revision(), 4);
}

#[test]
fn timed_out_write_may_still_be_applied() {
    let mut lone = Lone::leading();
    lone.run([put(1)]);
    let replies: Vec<_> = (0..=REQUEST_TICKS).flat_map(|_| lone.run([TICK])).collect();
    assert!(matches!(replies[..], [(_, Reply::Failed(RequestError::Timeout))]), "{replies:?}");
    assert!(lone.sync().is_empty());
    assert_eq!(lone.replica.view.current_revision(), 2);
}

#[test]
fn requests_without_a_leader_time_out() {
    let mut lone = Lone::new();
    let id = RequestId(2);
    assert!(lone.run([put(1), Event::ReadIndex { id }]).is_empty());
    // The member leads, but its disk hangs. So it has committed nothing in its term.
    let replies: Vec<_> = (0..=REQUEST_TICKS).flat_map(|_| lone.run([TICK])).collect();
    assert!(matches!(replies[..], [(_, Reply::Failed(_)), (_, Reply::Failed(_))]), "{replies:?}");
}

#[test]
fn capture_has_the_applied_state_of_one_moment() {
    let mut lone = Lone::leading();
    lone.run([put(1)]);
    lone.sync();
    lone.run([put(2)]);
    let id = RequestId(3);
    let mut replies = lone.run([Event::Capture { id }]);
    let Some((_, Reply::Captured(capture))) = replies.pop() else { panic!("{replies:?}") };
    lone.sync();
    let published = lone.replica.published();
    assert_eq!(lone.replica.view.current_revision(), 3);
    assert_eq!((capture.history.revision(), capture.history.compact_revision()), (2, -1));
    assert_eq!(capture.inventory.applied_index, published.raft.applied_index - 1);
    assert_eq!(capture.inventory.applied_term, published.raft.term);
    assert_eq!(capture.inventory.conf_state.voters, [MEMBER_ID]);
    assert_eq!(capture.inventory.members, lone.replica.members());
    assert_eq!(capture.inventory.cluster_version.as_deref(), Some(CLUSTER_VERSION));
    assert_eq!(lone.replica.view.oldest_pin(), Some(-1));
    drop(capture);
    assert_eq!(lone.replica.view.oldest_pin(), None);
}

#[test]
fn refused_writes_share_one_alarm_proposal() {
    let mut lone = Lone::leading();
    assert!(lone.run((1..=1000).map(refused)).is_empty(), "the alarm is not raised yet");
    assert!(lone.run([TICK, refused(1001), Event::FreeSpace { is_low: true }]).is_empty());
    assert_eq!(lone.commands.len(), 1);
    let replies = lone.sync();
    assert_eq!(lone.replica.alarms().len(), 1);
    assert_eq!(replies.iter().map(|(id, _)| id.0).collect::<Vec<_>>(), Vec::from_iter(1..=1001));
    assert!(replies.iter().all(|(_, reply)| is_no_space(reply)));
    assert_eq!(lone.run([refused(1002)]).len(), 1, "the alarm is raised already");
    assert_eq!(lone.commands.len(), 1);
}

#[test]
fn idle_member_with_full_disk_stops_flushing() {
    let mut lone = Lone::leading();
    let low = || Event::FreeSpace { is_low: true };
    for check in 0..100 {
        lone.run([low()]);
        lone.sync();
        while let Some(flushed) = lone.batches.pop() {
            assert!(check < 5, "the alarm was flushed long ago");
            lone.run([flushed]);
        }
    }
    assert_eq!(lone.replica.published().flushed_index, lone.replica.applied_index());
}

/// Returns the event for a write that exceeds the quota.
fn refused(id: u64) -> Event {
    Event::RefuseForSpace { id: RequestId(id) }
}

fn is_no_space(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(RequestError::NoSpace))
}

#[test]
fn disarmed_alarm_is_raised_again_at_once() {
    let mut lone = Lone::leading();
    lone.run([refused(1)]);
    assert_eq!(lone.sync().len(), 1);
    let disarm = internal::disarm(lone.replica.alarms()[0]);
    lone.run([Event::Propose { id: RequestId(2), command: with_id(disarm, 2) }]);
    lone.sync();
    assert_eq!(lone.replica.alarms().len(), 0);
    lone.run([refused(3)]);
    assert_eq!((lone.sync().len(), lone.replica.alarms().len()), (1, 1));
}

#[test]
fn refused_write_waits_until_request_timeout() {
    let mut lone = Lone::leading();
    lone.run([refused(1)]);
    for _ in 1..REQUEST_TICKS {
        assert!(lone.run([TICK]).is_empty(), "the alarm is not synced, so it is not applied");
    }
    let replies = lone.run([TICK]);
    assert!(matches!(&replies[..], [(RequestId(1), reply)] if is_no_space(reply)));
}

#[test]
fn lost_alarm_is_proposed_again() {
    let mut lone = Lone::new();
    lone.run([refused(1)]);
    lone.run([]);
    lone.sync();
    for _ in 0..=lone.replica.config.consensus.election_ticks {
        lone.run([TICK]);
        lone.sync();
    }
    assert_eq!(lone.replica.alarms().len(), 1);
}

#[test]
fn automatic_compaction_is_proposed_and_reported_once() {
    let mut lone = Lone::leading();
    let mode = AutoCompaction::Revision { retention: 2, interval_ticks: 5 };
    lone.replica.leadership.auto_compactor = compaction::AutoCompactor::new(mode);
    lone.run((1..=4).map(put));
    lone.sync();
    for _ in 0..30 {
        lone.run([Event::Tick { elapsed_ms: 100 }]);
        lone.sync();
    }
    assert_eq!(lone.compactions, [3], "the current revision is 5");
    assert_eq!(lone.replica.view.compact_revision(), 3);
}

/// Returns a transaction with a put of one MiB in the branch that is not executed.
fn failing_txn(id: u64) -> Event {
    let value = vec![b'v'; 1 << 20].into();
    let put = pb::PutRequest { key: "k".into(), value, ..Default::default() };
    let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
    let compare = pb::Compare {
        key: "k".into(),
        target: pb::compare::CompareTarget::Version.into(),
        target_union: Some(pb::compare::TargetUnion::Version(99)),
        ..Default::default()
    };
    let txn = pb::TxnRequest { compare: vec![compare], success: vec![op], failure: vec![] };
    let command = encode(&pb::InternalRaftRequest { txn: Some(txn), ..Default::default() });
    Event::Propose { id: RequestId(id), command: with_id(command, id) }
}

#[test]
fn log_in_memory_is_limited() {
    for event in [put_of_a_mib, failing_txn] {
        let mut lone = Lone::leading();
        let mut flushes = 0;
        for id in 1..=200 {
            lone.run([event(id)]);
            assert_eq!(lone.sync().len(), 1);
            for flushed in std::mem::take(&mut lone.batches) {
                flushes += 1;
                lone.run([flushed]);
            }
        }
        let log_bytes = lone.replica.consensus.log_bytes();
        assert!(log_bytes <= 66 << 20, "{log_bytes} bytes");
        assert!(flushes > 1, "flushes limit the entries that a restart applies again");
    }
}

#[test]
fn one_turn_applies_limited_entries() {
    let flush = FlushLimits {
        batch_bytes: 64 << 20,
        log_bytes: LOG_BYTES,
        interval_ticks: 1 << 20,
        unflushed_bytes_max: 512 << 20,
        growth: FlushGrowth::NONE,
    };
    let mut lone = Lone::with(flush).lead();
    lone.run((1..=20).map(put_of_a_mib));
    assert_eq!(lone.sync().len(), 8);
    assert!(lone.replica.has_work());
    assert_eq!((lone.run([]).len(), lone.run([]).len(), lone.run([]).len()), (8, 4, 0));
}

#[test]
fn too_many_waiting_compactions_are_refused() {
    let mut lone = Lone::leading();
    lone.run([put(1), put(2)]);
    lone.sync();
    let _pin = lone.replica.view.pin(2).unwrap();
    let compaction = Some(pb::CompactionRequest { revision: 3, physical: true });
    let command = encode(&pb::InternalRaftRequest { compaction, ..Default::default() });
    lone.run([Event::Propose { id: RequestId(3), command: with_id(command, 3) }]);
    lone.sync();
    let waits = (10..2010).map(|id| Event::AwaitCompaction { id: RequestId(id), revision: 3 });
    let replies = lone.run(waits);
    assert_eq!(replies.len(), 1000);
    let is_refused = |reply: &Reply| matches!(reply, Reply::Failed(RequestError::TooManyRequests));
    assert!(replies.iter().all(|(_, reply)| is_refused(reply)), "{:?}", replies[0]);
}

#[test]
fn large_rows_are_deleted_in_short_flushes_without_a_pause() {
    let mut lone = Lone::leading();
    for id in 1..=50 {
        lone.run([put_of_a_mib(id)]);
        lone.sync();
        let flushed = lone.batches.pop();
        lone.run(flushed);
    }
    lone.run([Event::Propose { id: RequestId(51), command: with_id(internal::compact(51), 51) }]);
    lone.sync();
    lone.flush_all();
    let schedule = lone.batches.pop();
    lone.run(schedule);

    // Only the first flush with deletions needs a request. The others follow by themselves.
    lone.replica.flushing.request();
    lone.run([]);
    let stored_mib = |lone: &Lone| lone.replica.view.sizes().total_bytes >> 20;
    let mut sizes_mib = vec![stored_mib(&lone)];
    while let Some(flushed) = lone.batches.pop() {
        lone.run([flushed]);
        sizes_mib.push(stored_mib(&lone));
    }
    assert_eq!(sizes_mib, [50, 34, 18, 2, 1]);
}
