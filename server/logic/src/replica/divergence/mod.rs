//! Stops a member whose state differs from that of a majority of the voters.
//!
//! Checksums find a bad disk, but not a member that has applied an entry differently, or a majority that has gone back to
//! older copies of its disks. So each member regularly asks its peers for a report, and compares three things:
//!
//! | evidence | finds | file |
//! |---|---|---|
//! | the digests of the effects of recent entries | an entry that was applied differently | [`checkpoints`] |
//! | the hashes of the keys at the last compactions | keys that have differed for longer | `mvcc/read/hash.rs` |
//! | the IDs that the leaders have logged | two histories of the Raft log | [`lineage`] |
//!
//! Each member judges only itself, by the rules in [`vote`]. If it is outvoted, it exits and keeps its data, because that may
//! be the only copy of acknowledged writes. Nothing is repaired, and no alarm stops the other members.
//!
//! A report would come too late for a second history: the other leader would already have confirmed reads, or replaced the
//! state by a snapshot. So the lineage also travels ahead of the Raft messages, and a member passes no message of another
//! history to Raft. That is safe, because Raft tolerates the loss of any message.
//!
//! # Copies
//!
//! A member that has received a state snapshot has inherited any mistake of its donor. If the two counted as two votes, a
//! wrong leader could outvote the only right member. So the receiver stores that its state is a copy, and compares the hash of
//! its keys with each other voter. It counts against a member only after the two had the same keys.
//!
//! # Limits
//!
//! A member is outvoted at most two seconds after a write. After a compaction, the members first need some seconds to hash
//! their keys. A difference from before a member's last start is found only at the next compaction, and only if it concerns
//! keys. Under heavy load, the same holds for the first 32 entries after a start.
//!
//! Members of release 0.8 take no part: they are never stopped, and never count towards a majority.

mod checkpoints;
mod lineage;
#[cfg(test)]
mod tests;
mod vote;

use std::collections::{BTreeMap, BTreeSet};

use self::checkpoints::Checkpoints;
use self::lineage::OwnLineage;
use self::vote::{Account, Differences};
use super::{Config, Fatal, Replica, Reply, RequestError};
use crate::consensus::{self, Entry, Message, MessageKind};
use crate::mvcc::{Digest, stable_hash};
use crate::state_machine::{Lineage, LineageRecord, StateCopy, TableRow, internal};

pub use self::vote::{CompactionHash, Difference, DigestReport};

/// The evidence that a member compares with its peers. The Raft log is compared unless the check is off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DivergenceCheck {
    /// The member is not judged, and does not count against others.
    Off,
    Entries,
    EntriesAndCompactions,
}

/// Asks a peer for a [`DigestReport`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DigestQuestion {
    /// The caller has the sums up to `after_index` of this process. Any other process sends all of its sums.
    pub boot_id: u64,
    pub after_index: u64,
}

/// The facts that the peer connections and the metrics need.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DivergenceStatus {
    /// The question for each peer with which something is left to compare.
    pub questions: BTreeMap<u64, DigestQuestion>,
    /// The connected peers that have differed from this member.
    pub differing_peers: Vec<u64>,
    /// Set while the state is a copy that some voter has not confirmed.
    pub copy_check: Option<CopyCheck>,
}

/// The comparisons of a copied state that are possible now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyCheck {
    /// The revision at which the members hash their keys; 0 for the current one.
    pub revision: i64,
    pub peers: Vec<u64>,
}

pub(super) struct Divergence {
    check: DivergenceCheck,
    /// Identifies this process. It is also the ID of each term that this process leads.
    boot_id: u64,
    checkpoints: Checkpoints,
    lineage: OwnLineage,
    /// The last lineage that came with the messages of each peer.
    senders: BTreeMap<u64, Sender>,
    /// The connected peers that have reported.
    peers: BTreeMap<u64, ReportedPeer>,
    differences: Differences,
    copy: Option<StateCopy>,
    /// The voters with which the copy was compared, and whether each had the same keys.
    copy_comparisons: BTreeMap<u64, bool>,
}

struct Sender {
    process_id: u64,
    lineage: Option<Box<Lineage>>,
}

struct ReportedPeer {
    /// The checkpoints of all reports of the peer's process.
    checkpoints: Checkpoints,
    /// The last report, without its checkpoints.
    report: DigestReport,
}

impl ReportedPeer {
    fn account(&self) -> Account<'_> {
        Account { checkpoints: &self.checkpoints, report: &self.report }
    }
}

impl Divergence {
    pub(super) fn new(
        config: &Config,
        stored: LineageRecord,
        log: &consensus::Recovered,
        applied_term: u64,
    ) -> Self {
        let mut lineage = OwnLineage::recover(stored.lineage, log.applied_index, applied_term);
        let applied = log.entries.partition_point(|entry| entry.index <= log.applied_index);
        lineage.append(&log.entries[applied..]);
        Self {
            check: config.divergence_check,
            boot_id: stable_hash([config.boot_nonce, config.member.id]),
            checkpoints: Checkpoints::default(),
            lineage,
            senders: BTreeMap::new(),
            peers: BTreeMap::new(),
            differences: Differences::default(),
            copy: stored.copy,
            copy_comparisons: BTreeMap::new(),
        }
    }

    pub(super) fn appended(&mut self, entries: &[Entry]) {
        self.lineage.append(entries);
    }

    pub(super) fn applied(&mut self, index: u64, effects: Digest) {
        self.begin_sum_after(index - 1);
        if self.checkpoints.has_begun() {
            self.checkpoints.add_entry(index, effects.of_entry(index));
        }
    }

    /// Begins the sum of the digests, if a term ID is among the entries up to `applied_index`.
    ///
    /// Earlier entries may come from etcd, which stores some effects without the index of their entry. After a migration, a
    /// member that has such an effect applies the entry again and refuses it, while an intact peer that lagged accepts it.
    ///
    /// The word of a peer counts too, because this member may have applied the term ID under release 0.8, which ignores it.
    fn begin_sum_after(&mut self, applied_index: u64) {
        if self.checkpoints.has_begun() {
            return;
        }
        let peers = self.senders.values().filter_map(|sender| sender.lineage.as_deref());
        let mut lineages = peers.chain([self.lineage.get()]);
        if lineages.any(|lineage| lineage::has_committed_id_upto(lineage, applied_index)) {
            self.checkpoints = Checkpoints::starting_at(applied_index);
        }
    }

    pub(super) fn take_lineage(&mut self, id: u64, process_id: u64, lineage: Option<Box<Lineage>>) {
        let lineage = lineage.filter(|lineage| lineage::is_within_bounds(lineage));
        // Each peer has two streams, so an older lineage may arrive after a newer one.
        let serial =
            |lineage: &Option<Box<Lineage>>| lineage.as_ref().map(|lineage| lineage.serial);
        let is_outdated = self.senders.get(&id).is_some_and(|known| {
            known.process_id == process_id && serial(&lineage) < serial(&known.lineage)
        });
        if !is_outdated {
            self.senders.insert(id, Sender { process_id, lineage });
        }
    }

    /// Returns whether Raft must not see `message`, because its sender has another history than this member.
    pub(super) fn is_from_other_history(&self, message: &Message, own_term: u64) -> bool {
        let Some(theirs) = self.lineage_of_sender(message.from()) else { return false };
        let is_from_leader = matches!(
            message.kind(),
            MessageKind::Append
                | MessageKind::Heartbeat
                | MessageKind::ReadIndexResponse
                | MessageKind::TimeoutNow
        );
        // Raft answers a leader of an earlier term with the newer term, and takes nothing from it.
        let is_from_current_leader = is_from_leader && message.term() >= own_term;
        let own = self.lineage.get();
        lineage::are_forked(own, theirs)
            || (is_from_current_leader && lineage::excludes_leader(own, theirs, message.term()))
    }

    fn lineage_of_sender(&self, id: u64) -> Option<&Lineage> {
        self.senders.get(&id)?.lineage.as_deref().filter(|_| self.is_on())
    }

    /// Forgets the report of a peer whose connection has ended. That peer may have been outvoted since.
    pub(super) fn forget_report(&mut self, id: u64) {
        self.peers.remove(&id);
    }

    pub(super) fn copy_compared(&mut self, id: u64, is_equal: bool) {
        self.copy_comparisons.insert(id, is_equal);
    }

    fn is_on(&self) -> bool {
        self.check != DivergenceCheck::Off
    }

    /// Returns the members that have had the keys of the copy, or none if the state needs no confirmation.
    fn copy_confirmed_by(&self) -> Vec<u64> {
        let Some(copy) = self.copy else { return Vec::new() };
        let equal = self.copy_comparisons.iter().filter(|(_, is_equal)| **is_equal);
        equal.map(|(id, _)| *id).chain([copy.donor_id]).collect()
    }
}

impl Replica {
    /// Lets a leader log the ID of its term. It does so before its first message, so its peers can check that message.
    pub(super) fn log_term_id(&mut self) {
        let needs_id = self.consensus.is_leader()
            && self.divergence.is_on()
            && !self.is_alone()
            && !self.divergence.lineage.has_id_of(self.consensus.soft_state().term);
        if needs_id {
            // After a refusal by Raft, the next turn tries again.
            let _ = self.consensus.propose(vec![internal::term_id(self.divergence.boot_id)]);
        }
    }

    /// Advances the commit index of the lineage. Call this only once the lineage has all entries of the log: a committed
    /// term ID that it lacks would look like a second history.
    pub(super) fn note_commit(&mut self) {
        let commit_index = self.consensus.commit_index();
        if commit_index != self.divergence.lineage.get().commit_index {
            self.divergence.lineage.commit(commit_index, self.consensus.commit_term());
        }
    }

    /// Returns the lineage, if the peers must get it anew.
    pub fn take_changed_lineage(&mut self) -> Option<Lineage> {
        self.divergence.is_on().then(|| self.divergence.lineage.take_changed())?
    }

    /// Returns the record that a flush writes.
    pub(super) fn origin_of_own_state(&self) -> TableRow {
        self.origin(self.divergence.copy)
    }

    /// Returns the record that a state snapshot brings to its receiver.
    pub(super) fn origin_of_copy(&self) -> TableRow {
        let revision = self.view.current_revision();
        self.origin(Some(StateCopy { donor_id: self.config.member.id, revision }))
    }

    fn origin(&self, copy: Option<StateCopy>) -> TableRow {
        let lineage = Some(self.divergence.lineage.applied_upto(self.applied_index()));
        LineageRecord { lineage, copy }.into_row()
    }

    pub(super) fn report_digests(&self, question: DigestQuestion) -> Reply {
        let Divergence { boot_id, checkpoints, .. } = &self.divergence;
        if !self.divergence.is_on() {
            return Reply::Failed(RequestError::Dropped);
        }
        let after_index = (question.boot_id == *boot_id).then_some(question.after_index);
        let sums = checkpoints.after(after_index);
        Reply::Digests(Box::new(DigestReport { sums, ..self.own_report() }))
    }

    /// Returns the report of this member, without its checkpoints.
    fn own_report(&self) -> DigestReport {
        // This comes first, because a compaction has its hash before it finishes.
        let finished_compaction = self.view.read().finished_compaction();
        let mut report = DigestReport {
            boot_id: self.divergence.boot_id,
            finished_compaction: i64::MAX,
            lineage: Some(self.divergence.lineage.get().clone()),
            voters: Vec::from_iter(BTreeSet::from_iter(self.progress.conf_state.voters.clone())),
            copy_confirmed_by: self.divergence.copy_confirmed_by(),
            ..DigestReport::default()
        };
        if self.divergence.check == DivergenceCheck::EntriesAndCompactions {
            report.finished_compaction = finished_compaction;
            report.compactions.extend(self.view.kept_hashes().iter().map(|kept| CompactionHash {
                hash: kept.hash,
                revision: kept.hash_revision,
                compact_revision: kept.compact_revision,
            }));
        }
        report
    }

    /// Takes the report of a peer.
    ///
    /// # Errors
    /// [`Fatal::Outvoted`] or [`Fatal::RolledBack`]: the process must end.
    pub(super) fn take_digests(&mut self, id: u64, mut report: DigestReport) -> Result<(), Fatal> {
        if !self.leadership.is_connected(id) {
            return Ok(());
        }
        report.lineage = report.lineage.filter(lineage::is_within_bounds);
        if self.has_lost_entries_of_learner(id, &report) {
            return Err(self.end_as_reverted(id));
        }
        let known = self.divergence.peers.remove(&id);
        let known = known.filter(|known| known.report.boot_id == report.boot_id);
        let mut checkpoints = known.map(|known| known.checkpoints).unwrap_or_default();
        for (index, sum) in std::mem::take(&mut report.sums) {
            checkpoints.insert(index, sum);
        }
        self.divergence.peers.insert(id, ReportedPeer { checkpoints, report });
        self.compare_with_peers()
    }

    /// Returns whether this member is the only voter, and the learner `id` has committed entries that this member lacks.
    ///
    /// Only this member can have committed them, so its disk is an older copy. The learner drops its messages, and so never
    /// sends the response by which `take_message` would find that.
    fn has_lost_entries_of_learner(&self, id: u64, report: &DigestReport) -> bool {
        let is_forked = |theirs| lineage::are_forked(self.divergence.lineage.get(), theirs);
        self.is_only_voter()
            && self.progress.conf_state.learners.contains(&id)
            && report.lineage.as_ref().is_some_and(is_forked)
    }

    /// Compares again, because this member may have applied what the last reports cover. Call this at each tick.
    ///
    /// # Errors
    /// [`Fatal::Outvoted`]: the process must end.
    pub fn tick_divergence(&mut self) -> Result<(), Fatal> {
        let own_id = self.config.member.id;
        let confirmed_by = self.divergence.copy_confirmed_by();
        let voters = &self.progress.conf_state.voters;
        if voters.iter().all(|id| *id == own_id || confirmed_by.contains(id)) {
            self.divergence.copy = None;
        }
        self.divergence.lineage.refresh();
        self.divergence.begin_sum_after(self.applied_index());
        self.compare_with_peers()
    }

    fn compare_with_peers(&mut self) -> Result<(), Fatal> {
        if !self.divergence.is_on() || self.divergence.peers.is_empty() {
            return Ok(());
        }
        let own_id = self.config.member.id;
        let own_report = self.own_report();
        let Divergence { checkpoints, peers, differences, .. } = &mut self.divergence;
        let mut accounts =
            BTreeMap::from_iter(peers.iter().map(|(id, peer)| (*id, peer.account())));
        accounts.insert(own_id, Account { checkpoints, report: &own_report });
        differences.compare_all(&accounts);

        // While the voters change, members may disagree on what a majority is.
        match vote::outvoted(own_id, &accounts, differences) {
            Some(difference) if self.consensus.pending_conf_changes().next().is_none() => {
                Err(Fatal::Outvoted(difference))
            }
            _ => Ok(()),
        }
    }

    pub fn divergence_status(&self) -> DivergenceStatus {
        if !self.divergence.is_on() {
            return DivergenceStatus::default();
        }
        let differing_peers =
            Vec::from_iter(self.leadership.connected_peers().filter(|id| self.differs_from(*id)));
        let mut questions = BTreeMap::new();
        let own_report = self.own_report();
        let own = Account { checkpoints: &self.divergence.checkpoints, report: &own_report };
        for id in self.leadership.connected_peers() {
            let Some(peer) = self.divergence.peers.get(&id) else {
                questions.insert(id, DigestQuestion::default());
                continue;
            };
            // An idle cluster sends nothing. After a difference, any fact of any peer may complete a majority.
            if !differing_peers.is_empty() || !peer.account().covers(own) {
                let after_index = peer.checkpoints.newest_index();
                questions.insert(id, DigestQuestion { boot_id: peer.report.boot_id, after_index });
            }
        }
        DivergenceStatus { questions, differing_peers, copy_check: self.copy_check() }
    }

    fn differs_from(&self, id: u64) -> bool {
        let divergence = &self.divergence;
        let is_forked = |theirs| lineage::are_forked(divergence.lineage.get(), theirs);
        divergence.differences.has_pair(self.config.member.id, id)
            || divergence.copy_comparisons.get(&id) == Some(&false)
            || divergence.lineage_of_sender(id).is_some_and(is_forked)
    }

    fn copy_check(&self) -> Option<CopyCheck> {
        let Divergence { copy, copy_comparisons, peers, .. } = &self.divergence;
        let copy = (*copy)?;
        let is_due = |id: &u64| {
            peers.contains_key(id) && *id != copy.donor_id && !copy_comparisons.contains_key(id)
        };
        let peers = self.progress.conf_state.voters.iter().copied().filter(is_due).collect();
        // The revision of the snapshot is the better one, because a later mistake of either member cannot change its hash.
        let is_readable = copy.revision > self.view.compact_revision();
        Some(CopyCheck { revision: if is_readable { copy.revision } else { 0 }, peers })
    }
}
