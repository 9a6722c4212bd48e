//! Leadership of this member: when it campaigns, since when it leads, what it publishes as the leader, and to which
//! member it hands over.
//!
//! A member does not wait for its connection to a frozen leader to time out. Once it knows the next leader, it continues:
//!
//! | waiting request | after the election |
//! |---|---|
//! | linearizable read, lease renewal, time to live | is sent to the new leader at once |
//! | write | is proposed again once an applied entry of the new term proves that the write was lost |
//! | membership change | waits for the former leader until the request times out, because the change may be in its log |

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::compaction::{AutoCompaction, AutoCompactor};
use super::contact::Contacts;
use super::disks::{DiskReport, Disks, Syncs, Tick};
use super::lagging::Lagging;
use super::membership::has_caught_up;
use super::{CLUSTER_VERSION, Contact, Effect, Replica, Reply, RequestError, RequestId};
use crate::consensus::{Progress, SoftState, TransferError};
use crate::state_machine::internal;

/// A member that did not take over is asked again after this many election timeouts.
const ASK_AGAIN_TIMEOUTS: u64 = 10;

/// The leader as raft last reported it, and the peers that could succeed it.
#[derive(Default)]
pub(super) struct Leadership {
    /// 0 while there is no leader.
    leader_id: u64,
    pub(super) changes: u64,
    /// The term of the last known leader.
    led_term: u64,
    /// The tick from which this member may propose its attributes again.
    publish_tick: u64,
    pub(super) lagging: Lagging,
    /// Connected peers, each with the tick since which it has been connected.
    connected: BTreeMap<u64, u64>,
    /// Members that this leader has asked to take over, each with the tick from which it may ask again.
    asked: BTreeMap<u64, u64>,
    /// Requests that wait for another leader.
    transfers: Vec<Transfer>,
    disks: Disks,
    pub(super) contacts: Contacts,
    /// This process has acknowledged a write while this member was the only voter.
    pub(super) has_acknowledged_alone: bool,
    pub(super) reverted: Option<super::Reverted>,
    pub(super) auto_compactor: AutoCompactor,
}

impl Leadership {
    pub(super) fn new(auto_compaction: AutoCompaction) -> Self {
        Self { auto_compactor: AutoCompactor::new(auto_compaction), ..Self::default() }
    }
}

/// The result of [`Replica::compare_disks`].
pub struct ComparedDisks {
    pub own: DiskReport,
    pub peers: BTreeMap<u64, DiskReport>,
    /// The peers that need not be asked for a report now.
    pub resting_peers: BTreeSet<u64>,
    /// The member to which this slow leader has just begun a transfer.
    pub successor: Option<u64>,
    /// Whether the WAL should be synced even without entries, to measure the disk.
    pub wants_probe: bool,
}

struct Transfer {
    id: RequestId,
    to: u64,
    deadline_tick: u64,
}

impl Leadership {
    pub(super) fn connected_since(&self, id: u64) -> Option<u64> {
        self.connected.get(&id).copied()
    }

    pub(super) fn has_slow_peer(&self) -> bool {
        self.disks.peers().any(|(_, report)| report.is_slow())
    }

    pub(super) fn has_low_peer(&self) -> bool {
        self.disks.peers().any(|(_, report)| report.is_low)
    }

    pub(super) fn connected_peers(&self) -> impl Iterator<Item = u64> {
        self.connected.keys().copied()
    }

    pub(super) fn is_connected(&self, id: u64) -> bool {
        self.connected.contains_key(&id)
    }

    /// Answers requests whose transfer took too long. Raft gives up after an election timeout.
    pub(super) fn expire(&mut self, now_tick: u64, effects: &mut Vec<Effect>) {
        for late in self.transfers.extract_if(.., |transfer| transfer.deadline_tick <= now_tick) {
            let reply = Reply::Failed(RequestError::Timeout);
            effects.push(Effect::Reply { id: late.id, reply });
        }
    }
}

impl Replica {
    /// Returns the term in which this member leads, once it has applied an entry of that term.
    ///
    /// Everything that earlier leaders decided has taken effect by then. For example, a revocation of an
    /// earlier leader can no longer end a lease that this leader has renewed.
    pub(super) fn leading_term(&self) -> Option<u64> {
        let SoftState { term, is_leader, .. } = self.consensus.soft_state();
        (is_leader && self.progress.applied_term == term).then_some(term)
    }

    pub(super) fn is_only_voter(&self) -> bool {
        self.progress.conf_state.voters == [self.config.member.id]
    }

    /// Returns whether no other member gets the log.
    pub(super) fn is_alone(&self) -> bool {
        self.is_only_voter() && self.progress.conf_state.learners.is_empty()
    }

    /// See [`RaftState::leads_alone`](super::RaftState::leads_alone).
    pub(super) fn leads_alone(&self) -> bool {
        self.is_alone() && self.leading_term().is_some()
    }

    /// Notes a change of term or leader.
    pub(super) fn follow_leader(&mut self, soft_state: SoftState, effects: &mut Vec<Effect>) {
        // A round can begin under a leader that Raft loses before it reports that leader. No later term confirms
        // such a round. A repetition is always safe, because the new round also begins after its reads arrived.
        if self.leadership.leader_id != 0 || self.pending.reads.has_round_before(soft_state.term) {
            self.pending.reads.repeat_round();
        }
        if soft_state.leader_id != 0 && soft_state.leader_id != self.leadership.leader_id {
            // A wrong suspicion is no change. As in etcd, the return of a cut-off member is one.
            let former_term = std::mem::replace(&mut self.leadership.led_term, soft_state.term);
            let is_change = former_term != soft_state.term || self.contact() == Contact::Lost;
            self.leadership.changes += u64::from(is_change);
            self.leadership.asked.clear();
        }
        self.leadership.leader_id = soft_state.leader_id;
        if soft_state.leader_id != 0 && !soft_state.is_leader {
            for Transfer { id, to, .. } in self.leadership.transfers.drain(..) {
                let is_successor = to == soft_state.leader_id;
                let moved = if is_successor { Ok(()) } else { Err(TransferError::NotLeader) };
                effects.push(Effect::Reply { id, reply: Reply::LeaderMoved(moved) });
            }
        }
    }

    /// Notes that the connection to a peer was opened or closed.
    pub(super) fn note_connection(&mut self, id: u64, is_open: bool) {
        if is_open {
            self.leadership.connected.entry(id).or_insert(self.now_tick);
        } else {
            self.leadership.connected.remove(&id);
            self.leadership.disks.forget(id);
            self.divergence.forget_report(id);
            self.consensus.report_unreachable(id);
            self.check_suspicion();
        }
    }

    /// Hands leadership over to `to`, or to the best successor, and answers once it leads.
    pub(super) fn transfer_leader(
        &mut self,
        id: RequestId,
        to: Option<u64>,
        effects: &mut Vec<Effect>,
    ) {
        let own_id = self.config.member.id;
        let started = match to.or_else(|| self.ask_successor()) {
            Some(to) => self.consensus.transfer_leader(to).map(|()| to),
            None => Err(TransferError::NoSuccessor),
        };
        match started {
            Ok(to) if to != own_id => {
                // Raft gives up after one election timeout.
                let ticks = 1 + self.config.consensus.election_ticks as u64;
                let deadline_tick = self.now_tick + ticks;
                self.leadership.transfers.push(Transfer { id, to, deadline_tick });
            }
            moved => {
                let reply = Reply::LeaderMoved(moved.map(|_| ()));
                effects.push(Effect::Reply { id, reply });
            }
        }
    }

    /// Begins to hand leadership over to the best successor, if there is any.
    pub(super) fn hand_over(&mut self) {
        if let Some(successor) = self.ask_successor() {
            // Fails only if this member does not lead.
            let _ = self.consensus.transfer_leader(successor);
        }
    }

    /// Chooses the successor. The next call chooses another one: a member refuses if its disk is almost full.
    fn ask_successor(&mut self) -> Option<u64> {
        let successor = self.successor()?;
        self.note_asked(successor);
        Some(successor)
    }

    fn note_asked(&mut self, successor: u64) {
        let again =
            self.now_tick + ASK_AGAIN_TIMEOUTS * self.config.consensus.election_ticks as u64;
        self.leadership.asked.insert(successor, again);
    }

    /// Returns the candidate with the most entries of the log. A slow disk is chosen only if no other candidate has
    /// caught up, because a slow leader is better than an election timeout without any.
    pub(super) fn successor(&self) -> Option<u64> {
        let best = self.candidates().max_by_key(|peer| {
            let disk = self.leadership.disks.rate_successor(peer.id);
            (self.has_committed_entries(peer).then_some(Reverse(disk)), peer.matched_index)
        });
        best.map(|peer| peer.id)
    }

    /// Returns whether a peer lacks so few committed entries that a transfer can finish in time.
    fn has_committed_entries(&self, peer: &Progress) -> bool {
        has_caught_up(peer.matched_index, self.consensus.commit_index())
    }

    /// Takes the syncs and the peers' reports since the last tick. Begins a transfer if this leader's disk is slow.
    pub fn compare_disks(
        &mut self,
        elapsed_ms: u64,
        syncs: Syncs,
        reports: BTreeMap<u64, DiskReport>,
    ) -> ComparedDisks {
        let Leadership { disks, connected, leader_id, .. } = &mut self.leadership;
        for (id, report) in reports.into_iter().filter(|(id, _)| connected.contains_key(id)) {
            disks.receive(id, report);
        }
        disks.tick(Tick {
            elapsed_ms,
            syncs,
            voters: &self.progress.conf_state.voters,
            is_voter: self.progress.conf_state.voters.contains(&self.config.consensus.id),
            is_leader: self.consensus.is_leader(),
            has_leader: *leader_id != 0,
            is_low: self.space.alarm.disk_is_low,
        });
        let successor = self.yield_to_faster_disk();
        let disks = &self.leadership.disks;
        ComparedDisks {
            own: disks.own(),
            peers: disks.peers().collect(),
            resting_peers: disks.resting_peers(),
            successor,
            wants_probe: disks.wants_probe(),
        }
    }

    /// Begins a transfer if one is due, and returns the successor. This never replaces a transfer that a caller awaits.
    fn yield_to_faster_disk(&mut self) -> Option<u64> {
        let disks = &self.leadership.disks;
        if !disks.is_transfer_due() || !self.consensus.can_propose() {
            return None;
        }
        let helps =
            |peer: &Progress| self.has_committed_entries(peer) && disks.is_better_leader(peer.id);
        let successor = self.candidates().filter(helps).max_by_key(|peer| peer.matched_index)?.id;
        self.consensus.transfer_leader(successor).ok()?;
        self.note_asked(successor);
        self.leadership.disks.transfer_began();
        Some(successor)
    }

    /// Returns the connected voters that were not asked lately to take over.
    fn candidates(&self) -> impl Iterator<Item = Progress> {
        let voters = &self.progress.conf_state.voters;
        let can_follow = move |id: &u64| {
            let asked = self.leadership.asked.get(id);
            voters.contains(id)
                && self.leadership.is_connected(*id)
                && asked.is_none_or(|again| *again <= self.now_tick)
        };
        let progress = self.consensus.status().progress.into_iter();
        progress.filter(move |peer| can_follow(&peer.id))
    }

    /// Makes an only voter the leader without waiting for an election timeout.
    ///
    /// It has to apply all committed entries first, since one of them may add a voter.
    pub(super) fn campaign_if_alone(&mut self, effects: &mut Vec<Effect>) {
        let has_leader = self.consensus.soft_state().leader_id != 0;
        if has_leader || !self.progress.is_idle() || !self.is_only_voter() {
            return;
        }
        self.consensus.campaign();
        // Persist the first entry of the new term now, not after the next tick. The attributes go with it, so
        // a client that can reach this member also finds it in the member list.
        self.publish_attributes();
        self.send_proposals(effects);
        self.take_ready(effects);
    }

    /// Proposes the name and client URLs of this member, and the cluster version, unless they are known.
    ///
    /// Each member proposes its own attributes, which raft forwards to the leader. The leader alone sets the
    /// cluster version.
    pub(super) fn publish_attributes(&mut self) {
        if !self.consensus.can_propose() || self.now_tick < self.leadership.publish_tick {
            return;
        }
        let own = &self.config.member;
        let is_current =
            self.machine.members().find(|member| member.id == own.id).is_none_or(|known| {
                known.name == own.name
                    && known.client_urls == own.client_urls
                    && known.incarnation == own.incarnation
            });
        let has_version = self.machine.cluster_version().is_some() || !self.consensus.is_leader();
        if is_current && has_version {
            return;
        }
        self.leadership.publish_tick = self.now_tick + self.config.consensus.election_ticks as u64;
        if !is_current {
            self.pending.proposals.add_internal(internal::set_attributes(own));
        }
        if !has_version {
            self.pending.proposals.add_internal(internal::set_cluster_version(CLUSTER_VERSION));
        }
    }
}
