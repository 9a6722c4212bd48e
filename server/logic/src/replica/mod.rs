//! One member without its I/O: consensus, state machine and waiting requests.
//!
//! A replica has no clock, no files and no threads. The same events give the same effects on every member and
//! in every run. The owner thread drives it, and in tests the simulator does:
//!
//! 1. [`Replica::handle`] takes each [`Event`] that arrived.
//! 2. [`Replica::settle`] does everything that follows from them, and returns [`Effect`]s.
//! 3. The owner performs the effects in their order, and reports their completion as new events.
//!
//! A put on a cluster of one member:
//!
//! ```text
//! event                  effects after the next settle
//! Propose{7, put}        Persist{sync 1, [entry 5]}
//! Persisted{1}           Reply{7, Committed(revision 2)}
//! Tick, many times       Flush{rows up to revision 2, applied index 5}
//! Flushed{5}             ReleaseLog{up to entry 5}
//! ```
//!
//! Each concern has a file, which holds its state and its part of [`Replica`].
//! [`SurvivorWait`] precedes the replica: it decides whether a starting member leaves a lost cluster.

mod apply;
mod backend_quota;
mod compaction;
mod contact;
mod disks;
mod divergence;
mod early_compaction;
mod event;
mod flushing;
mod index_compaction;
mod index_room;
#[cfg(feature = "simulation")]
mod invariants;
mod kept_log;
mod lagging;
mod leadership;
mod leases;
mod membership;
mod no_space;
mod only_voter;
mod proposals;
mod reads;
mod ready;
mod room;
mod space;
mod survival;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use crate::consensus::{self, ConfChangeError, ConfState, Consensus, ConsensusError, SoftState};
use crate::lease::Lessor;
use crate::mvcc::read::View;
use crate::mvcc::{Rows, Sizes};
use crate::state_machine::{Alarm, FatalError, Member, Restored, StateMachine};

use apply::Progress;
use compaction::CompactionWaits;
use divergence::Divergence;
use early_compaction::EarlyCompactor;
use flushing::Flushing;
use leadership::Leadership;
use leases::Leases;
use membership::MemberChanges;
use proposals::Proposals;
use reads::Reads;
use space::StoreSpace;

pub use backend_quota::{AwaitedVoter, NO_QUOTA, QuotaReport, QuotaStatus};
pub use compaction::{AutoCompaction, RevisionAge};
pub use contact::Contact;
pub use disks::{DiskReport, Rating, Syncs};
pub use divergence::{
    CompactionHash, CopyCheck, Difference, DigestQuestion, DigestReport, DivergenceCheck,
    DivergenceStatus,
};
pub use early_compaction::EarlyCompaction;
pub use event::{
    Capture, Committed, Effect, Event, Persist, Published, RaftState, Reply, RequestError,
    RequestId, TimeToLive,
};
pub use flushing::{FlushGrowth, FlushLimits};
pub use index_compaction::{IndexCompaction, IndexFill, IndexPressure};
pub use index_room::{Capacities, IndexCapacity};
pub use kept_log::SpaceLeft;
pub use leases::{LEASE_KEYS_MAX, LEASES_MAX, LeaseConfig};
pub use membership::MembershipConfig;
pub use only_voter::{Reverted, needs_several_voters};
pub use proposals::{Observer, Proposer};
pub use room::{Relief, Room, Ruling, SpaceLimits};
pub use space::CompactWhenFull;
pub use survival::{
    LeaveRequest, PeerData, PeerRound, PeerState, Stamp, SurvivorProcess, SurvivorWait, Verdict,
    rejoin_patience,
};

/// The API version that a cluster of this version agrees on.
pub(crate) const CLUSTER_VERSION: &str = "3.7.0";

#[derive(Clone, Debug)]
pub struct Config {
    /// This member, with the name and URLs that the member list should show.
    pub member: Member,
    pub consensus: consensus::Config,
    pub log: LogLimits,
    /// Ticks after which a request is answered with a timeout.
    pub request_ticks: u64,
    pub flush: FlushLimits,
    pub auto_compaction: AutoCompaction,
    pub compact_when_full: CompactWhenFull,
    /// As a leader, this member disarms the NOSPACE alarms of members when its data is smaller than this. With `None`, an
    /// operator has to do so, as in etcd.
    pub disarm_below_bytes: Option<u64>,
    /// It also disarms each NOSPACE alarm that etcd or release 0.8 has stored, although a client may have raised it.
    pub disarms_unknown_alarms: bool,
    pub lease: LeaseConfig,
    pub membership: MembershipConfig,
    pub divergence_check: DivergenceCheck,
    /// Random, drawn once per start. Together with the member's ID it makes the contexts of reads unique.
    pub boot_nonce: u64,
}

/// Limits of the log entries in memory, in bytes. Entries that are not applied do not count.
#[derive(Clone, Copy, Debug)]
pub struct LogLimits {
    /// For entries that no peer needs, as far as this member knows.
    pub lone_bytes: usize,
    /// For a leader. A peer may lag by this much before the leader reads its WAL. A follower takes no further entries
    /// while more bytes wait to be applied.
    pub cluster_bytes: usize,
    /// While a peer receives a state snapshot.
    pub sending_bytes: usize,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self { lone_bytes: 4 << 20, cluster_bytes: 64 << 20, sending_bytes: 256 << 20 }
    }
}

/// Everything that a member recovered from its disk.
pub struct Recovered {
    pub log: consensus::Recovered,
    /// The records of the state store.
    pub stored: Restored,
    /// The generation of the state store.
    pub generation: u64,
}

/// An error after which the process must end. Every acknowledged write is in the log.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    #[error(transparent)]
    Apply(#[from] FatalError),
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    #[error("cannot apply the configuration change in entry {index} of the log: {source}")]
    Refused { index: u64, source: ConfChangeError },
    #[error(
        "this member has acknowledged entry {index} of the Raft log, but its WAL lacks that entry: the data directory \
         is an older copy, or the disk has lost writes. If the current data directory still exists, start on that one. \
         Otherwise move this directory aside, run `etcdctl member remove` and `etcdctl member add --learner`, start the \
         member with an empty data directory, and promote it"
    )]
    RolledBack { index: u64 },
    #[error(
        "the leader lacks entry {index} of the Raft log, which this member has committed: other members run on older \
         copies of their disks. Keep this data directory, which may have the last copy of acknowledged writes, and run \
         `quorate snapshot save --data-dir DIR FILE`. Save a snapshot of the running cluster too: each file has writes \
         that the other file lacks. Then restore the cluster from one of them"
    )]
    Diverged { index: u64 },
    #[error("this member differs from a majority of the voters in {0}")]
    Outvoted(Difference),
}

pub struct Replica {
    config: Config,
    now_tick: u64,
    consensus: Consensus,
    machine: StateMachine,
    /// The keys, shared with readers.
    view: Arc<View>,
    /// The state store, for values that a compare needs and that are not in memory.
    rows: Arc<dyn Rows>,
    progress: Progress,
    pending: Pending,
    leases: Leases,
    flushing: Flushing,
    leadership: Leadership,
    space: StoreSpace,
    divergence: Divergence,
}

/// Requests that wait.
struct Pending {
    proposals: Proposals,
    reads: Reads,
    compactions: CompactionWaits,
    member_changes: MemberChanges,
}

impl Replica {
    /// Continues from what was recovered.
    ///
    /// # Errors
    /// [`Fatal`] if the recovered log and state contradict each other.
    pub fn new(
        config: Config,
        recovered: Recovered,
        view: Arc<View>,
        rows: Arc<dyn Rows>,
    ) -> Result<Self, Fatal> {
        let Recovered { log, mut stored, generation } = recovered;
        let applied_index = log.applied_index;
        // The recovery has restored leases and attached keys, which no entry did.
        stored.machine.take_digest();
        let divergence = Divergence::new(&config, stored.lineage, &log, stored.meta.applied_term);
        Ok(Self {
            now_tick: 0,
            consensus: Consensus::new(config.consensus.clone(), log)?,
            machine: stored.machine,
            progress: Progress::new(
                applied_index,
                stored.meta.applied_term,
                stored.meta.conf_state,
            ),
            pending: Pending {
                proposals: Proposals::default(),
                reads: Reads::new(config.member.id, config.boot_nonce),
                compactions: CompactionWaits::default(),
                member_changes: MemberChanges::default(),
            },
            leases: Leases::new(config.lease, view.bounds()),
            flushing: Flushing::new(config.flush, generation, applied_index),
            leadership: Leadership::new(config.auto_compaction),
            space: StoreSpace::new(&config),
            divergence,
            view,
            rows,
            config,
        })
    }

    /// Takes one event. Its consequences appear at the next [`Replica::settle`].
    ///
    /// # Errors
    /// [`Fatal`]: the process must end.
    pub fn handle(&mut self, event: Event, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        match event {
            Event::Tick { elapsed_ms } => self.tick(elapsed_ms, effects),
            Event::Propose { id, command } => self.propose(id, command, effects),
            Event::ProposeConfChange { id, change } => self.request_member_change(id, &change),
            Event::TransferLeader { id, to } => self.transfer_leader(id, to, effects),
            Event::ReadIndex { id } => {
                self.pending.reads.add(id, Reply::ReadReady, self.deadline_tick());
            }
            Event::AwaitCompaction { id, revision } => self.await_compaction(id, revision, effects),
            Event::Capture { id } => {
                let reply = Reply::Captured(Box::new(self.capture()));
                effects.push(Effect::Reply { id, reply });
            }
            Event::Renew { id, lease } => self.renew(id, lease, effects),
            Event::RenewBatch { id, leases } => self.renew_batch(id, &leases, effects),
            Event::TimeToLive { id, lease, keys_after } => {
                let reply = self.time_to_live(lease, keys_after.as_ref());
                effects.push(Effect::Reply { id, reply });
            }
            Event::ListLeases { id, after } => {
                effects.push(Effect::Reply { id, reply: self.list_leases(after) });
            }
            Event::CheckLeases { id, author, access, leases } => {
                let checked = self.machine.check_leases(&author, access, &leases);
                effects.push(Effect::Reply { id, reply: Reply::LeasesChecked(checked) });
            }
            Event::RefuseForSpace { id } => {
                self.space.alarm.refuse((id, self.deadline_tick()), effects);
                self.raise_no_space();
            }
            Event::Message(message) => self.take_message(*message, effects)?,
            Event::LogRead { gap, read } => self.log_read(gap, read, effects),
            Event::StateSent { to } => self.state_sent(to),
            Event::OfferState { id, index, term, conf_state } => {
                self.take_offered_state(id, (index, term), conf_state, effects);
            }
            Event::PeerUnreachable { id } => self.consensus.report_unreachable(id),
            Event::PeerConnection { id, is_open } => self.note_connection(id, is_open),
            Event::PeerLineage { id, process_id, lineage } => {
                self.divergence.take_lineage(id, process_id, lineage);
            }
            Event::ReportDigests { id, question } => {
                effects.push(Effect::Reply { id, reply: self.report_digests(question) });
            }
            Event::PeerDigests { id, report } => self.take_digests(id, *report)?,
            Event::CopyCompared { id, is_equal } => self.divergence.copy_compared(id, is_equal),
            Event::QuotaFile { quota_bytes, needs_room } => {
                self.space.quota.configure(quota_bytes, needs_room);
            }
            Event::PeerQuota { id, report } => self.take_quota_report(id, report),
            Event::FreeSpace { is_low } => self.take_free_space(is_low, effects),
            Event::Persisted { sync } => self.consensus.persisted(sync),
            Event::Flushed { generation, applied_index } => {
                self.flushed(generation, applied_index, effects);
            }
        }
        Ok(())
    }

    /// Does everything that follows from the events since the last call. Call it after each batch of events.
    ///
    /// The order of the steps matters:
    ///
    /// 1. Log the ID of a new term. Publish the attributes of this member, so that they are in the batch of step 2. Propose a change of the
    ///    member list, which raft takes alone. Disarm NOSPACE before any client's command of this turn.
    /// 2. Propose everything else as one batch, so that one sync covers it.
    /// 3. Ask the leader for a read index, so that the question leaves with step 4. On a cluster of one
    ///    member, step 4 already has the answer.
    /// 4. Take what raft has ready. This writes the batch to the log, and hands out committed entries.
    /// 5. Apply committed entries, and answer their proposers. Propose the commands again that a former leader
    ///    lost.
    /// 6. Answer requests that waited for an applied entry: reads, and writes refused for lack of space.
    /// 7. Update the leases. An entry of step 5 may have changed them, or completed the start of this leader.
    /// 8. Campaign if this member is the only voter. All committed entries must have been applied. Then
    ///    note the contact with the leader or the quorum.
    /// 9. Free memory: trim the raft log, compact history, and evict flushed rows. Each is a short step, so
    ///    that requests do not wait.
    /// 10. Decide which quota counts. Work towards an early compaction, if the store or the key index is nearly full.
    /// 11. Flush if it is due. The batch then contains the deletions of step 9 as well.
    ///
    /// # Errors
    /// [`Fatal`]: the process must end.
    pub fn settle(&mut self, effects: &mut Vec<Effect>) -> Result<(), Fatal> {
        self.log_term_id();
        self.publish_attributes();
        self.propose_member_changes(effects);
        self.disarm_no_space();
        self.send_proposals(effects);
        self.pending.reads.start_round(self.now_tick, &mut self.consensus);
        self.take_ready(effects);
        self.apply(effects)?;
        self.repeat_lost_proposals(effects);
        self.answer_waiting(effects);
        self.update_leases(effects);
        self.campaign_if_alone(effects);
        self.update_contact();
        self.free_memory();
        self.follow_quota();
        self.compact_early();
        self.compact_index_early();
        self.flush_if_due(effects);
        Ok(())
    }

    /// Returns whether [`Replica::settle`] has more to do even if no event arrives.
    pub fn has_work(&self) -> bool {
        let can_apply = !self.progress.is_idle() && !self.is_apply_paused();
        let can_free_memory = self.view.compaction_runnable()
            || self.view.is_evictable()
            || self.space.index.has_work();
        let has_early_work = self.space.early.as_ref().is_some_and(EarlyCompactor::has_work);
        can_apply || self.leases.has_work() || can_free_memory || has_early_work
    }

    /// Returns whether a new linearizable read would only wait, because earlier reads wait for the leader's answer.
    pub fn has_read_round(&self) -> bool {
        self.pending.reads.has_round()
    }

    /// Returns the state that other threads may see.
    pub fn published(&self) -> Published {
        let SoftState { term, leader_id, is_leader } = self.consensus.soft_state();
        let raft = RaftState {
            term,
            leader_id,
            is_leader,
            commit_index: self.consensus.commit_index(),
            applied_index: self.applied_index(),
            proposals_pending: self.pending.proposals.waiting_count() as u64,
            proposals_failed: self.pending.proposals.failed,
            leader_changes: self.leadership.changes,
            last_log: if leader_id == 0 { self.consensus.last_entry() } else { (0, 0) },
            leads_alone: self.leads_alone(),
            is_only_voter: self.is_only_voter(),
            awaits_vote: self.added_voters().any(|member| member.id == self.config.member.id),
        };
        let keys = self.view.read();
        Published {
            raft,
            flushed_index: self.flushing.flushed_index(),
            sizes: self.with_leases(keys.sizes()),
            leases: self.leases.counts(self.machine.lessor()),
            compact_scheduled: keys.compact_revision(),
            compact_finished: keys.finished_compaction(),
            record_changes: self.machine.changes(),
        }
    }

    pub fn lessor(&self) -> &Lessor {
        self.machine.lessor()
    }

    /// Returns raft's configuration after the last applied entry.
    pub fn conf_state(&self) -> &ConfState {
        &self.progress.conf_state
    }

    /// Returns the members, ascending by ID.
    pub fn members(&self) -> Vec<Member> {
        self.machine.members().cloned().collect()
    }

    /// Returns whether the cluster knows this member with other data, which this member must have lost.
    pub fn has_lost_data(&self) -> bool {
        let own = &self.config.member;
        let is_known = |member: &Member| member.id == own.id && member.incarnation != 0;
        self.machine.members().any(|known| is_known(known) && known.incarnation != own.incarnation)
    }

    /// Returns the IDs of removed members in ascending order.
    pub fn removed_members(&self) -> Vec<u64> {
        self.machine.removed().collect()
    }

    /// Returns the raised alarms, ascending by kind and member.
    pub fn alarms(&self) -> Vec<Alarm> {
        self.machine.alarms().copied().collect()
    }

    fn tick(&mut self, elapsed_ms: u64, effects: &mut Vec<Effect>) {
        self.now_tick += 1;
        self.leases.tick(elapsed_ms, self.now_tick, effects);
        self.consensus.tick();
        self.view.advance_clock(elapsed_ms);
        self.pending.proposals.expire(self.now_tick, self.config.request_ticks, effects);
        self.pending.reads.expire(self.now_tick, effects);
        self.space.alarm.expire(self.now_tick, effects);
        self.leadership.expire(self.now_tick, effects);
        self.promote_added_voter();
        self.guess_unneeded_entries();
        if self.space.alarm.has_waiting() {
            self.raise_no_space();
        }
        let used_bytes = self.room().map_or(self.sizes().in_use_bytes, |room| room.fill.used_bytes);
        self.space.alarm.tick(elapsed_ms, used_bytes, &self.machine);
        self.auto_compact(effects);
    }

    /// Answers reads that waited for an applied entry, and refused writes that waited for the NOSPACE alarm.
    fn answer_waiting(&mut self, effects: &mut Vec<Effect>) {
        self.pending.reads.release(self.applied_index(), effects);
        if self.space.alarm.has_waiting() && self.space.alarm.has_alarm(&self.machine) {
            self.space.alarm.alarm_raised(effects);
        }
    }

    fn free_memory(&mut self) {
        self.trim_log();
        self.compact_step();
        self.evict_step();
    }

    /// Returns the whole state between two entries.
    fn capture(&self) -> Capture {
        let Progress { applied_index, applied_term, conf_state, .. } = &self.progress;
        let applied = (*applied_index, *applied_term);
        Capture {
            history: self.view.history(),
            inventory: self.machine.inventory(applied, conf_state.clone()),
            origin: Some(self.origin_of_copy()),
        }
    }

    /// Proposes the NOSPACE alarm, unless it is raised or was proposed a moment ago.
    fn raise_no_space(&mut self) {
        let again_ticks = self.config.consensus.election_ticks as u64;
        if let Some(raise) =
            self.space.alarm.propose_alarm(self.now_tick, again_ticks, &self.machine)
        {
            self.pending.proposals.add_internal(raise);
        }
    }

    /// Hands leadership over because the disk is low, or raises the NOSPACE alarm if no other member takes it.
    ///
    /// The alarm stops the writes of the whole cluster. A follower with a full disk ends, and the others go on.
    fn yield_or_raise_no_space(&mut self) {
        if !self.consensus.is_leader() || !self.consensus.can_propose() {
            return;
        }
        if self.successor().is_some() && !self.space.alarm.has_alarm(&self.machine) {
            self.hand_over();
        } else {
            self.raise_no_space();
        }
    }

    fn take_free_space(&mut self, is_low: bool, effects: &mut Vec<Effect>) {
        self.space.alarm.disk_is_low = is_low;
        if is_low {
            self.release_log(effects);
            self.yield_or_raise_no_space();
            // Flush now, so that deletes free disk space without waiting for the flush interval.
            if self.applied_index() > self.flushing.batched_index()
                || self.view.read().wants_flush()
            {
                self.flushing.request();
            }
        }
    }

    /// Returns the tick at which a request that arrives now times out.
    fn deadline_tick(&self) -> u64 {
        self.now_tick + self.config.request_ticks
    }

    fn applied_index(&self) -> u64 {
        self.progress.applied_index
    }

    /// Returns the sizes of the keys and the leases.
    fn sizes(&self) -> Sizes {
        self.with_leases(self.view.sizes())
    }

    fn with_leases(&self, keys: Sizes) -> Sizes {
        let leases_bytes = self.machine.lessor().size_bytes();
        Sizes {
            in_use_bytes: keys.in_use_bytes + leases_bytes,
            total_bytes: keys.total_bytes + leases_bytes,
        }
    }
}
