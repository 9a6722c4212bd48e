//! The actions of users, and faults.

use std::collections::BTreeSet;

use super::{Data, SimMember, World};
use crate::cluster::observed::{Ordinal, quorum};

impl World {
    pub(crate) fn lose_pod(&mut self, ordinal: Ordinal) {
        self.pods.remove(&ordinal);
    }

    /// Deletes the pod and the claim of an ordinal, as a person can, and lets the pod start again.
    pub(crate) fn lose_disk(&mut self, ordinal: Ordinal) {
        self.pods.remove(&ordinal);
        self.claims.remove(&ordinal);
        self.advance();
    }

    /// Deletes the cluster object, and makes another one that takes over the disks.
    pub(crate) fn apply_again(&mut self) {
        (self.set, self.cluster_id) = (None, None);
        self.pods.clear();
    }

    /// Deletes a claim as `kubectl delete pvc` does. The claim stays until its pod ends.
    pub(crate) fn delete_claim_by_hand(&mut self, ordinal: Ordinal) {
        self.claims.entry(ordinal).and_modify(|claim| claim.is_terminating = true);
    }

    /// Loses the disks of some voters, but not the last one, and asks for a recovery.
    fn lose_voters(&mut self) {
        let disks = self.voters().filter(|voter| self.keeps_data(voter)).map(|voter| voter.ordinal);
        let disks: Vec<Ordinal> = disks.collect();
        let lost = self.rng.usize(..disks.len().max(1));
        disks.iter().take(lost).for_each(|ordinal| self.lose_disk(*ordinal));
        self.wanted.recover = self.cluster_id;
    }

    /// Lets the survivor spend the current request, as after a quorum that the operator has missed.
    pub(crate) fn spend_recovery(&mut self) {
        self.spent_recovery = self.recovery.as_ref().map(|recovery| recovery.created_at);
    }

    /// Stops the last pod, as `kubectl scale statefulset` does.
    fn shrink_set(&mut self) {
        let last = self.set.as_ref().map_or(0, |set| set.replicas.saturating_sub(1));
        if last > 0 && self.may_end(last) {
            self.set.iter_mut().for_each(|set| set.replicas = last);
        }
    }

    /// Lets Kubernetes refuse new pods until the spec changes.
    pub(crate) fn refuse_template(&mut self) {
        self.refused_template = Some(self.wanted.template.clone());
    }

    pub(crate) fn lose_node(&mut self, ordinal: Ordinal) {
        let now = self.now;
        if let Some(pod) = self.pods.get_mut(&ordinal) {
            pod.node_lost_since.get_or_insert(now);
        }
    }

    /// Evicts a random pod as `kubectl drain` does, or none.
    pub(crate) fn drain(&mut self) {
        let ordinal = self.rng.u32(..20);
        let pod = self.pods.get(&ordinal).filter(|_| self.may_end(ordinal));
        if let Some(uid) = pod.map(|pod| pod.uid.to_string()) {
            // A user who shrinks the StatefulSet bypasses the budget.
            let pods = self.set.as_ref().map_or(0, |set| set.replicas);
            let is_whole = self.voters().all(|voter| voter.ordinal < pods);
            let is_protected = is_whole && self.has_quorum() && self.voters().count() > 1;
            self.restart_pod(ordinal, &uid, true);
            assert!(!is_protected || self.has_quorum(), "a drain costs the quorum: {self:#?}");
        }
    }

    /// Loses all nodes but one for a while, and asks for a recovery.
    fn lose_nodes(&mut self) {
        (1..5).for_each(|ordinal| self.lose_node(ordinal));
        self.wanted.recover = self.cluster_id;
    }

    /// Makes a random change or fault. The disk of one member always stays.
    pub(crate) fn disturb(&mut self) {
        let ordinal = self.rng.u32(..5);
        match self.rng.u32(..60) {
            0..3 => self.wanted.replicas = ordinal + 1,
            3 => self.wanted.template = format!("v{}", self.rng.u32(..1000)),
            4 => self.wanted.template = "broken".to_owned(),
            5 => self.wanted.hibernated = !self.wanted.hibernated,
            6..9 if self.may_end(ordinal) => self.lose_pod(ordinal),
            9..11 if self.has_quorum_without(ordinal) => self.lose_disk(ordinal),
            11 => self.lose_node(ordinal),
            12..16 => self.return_nodes(),
            16 => self.shrink_set(),
            17 => {
                let member = self.members().find(|member| member.ordinal == ordinal);
                self.wanted.replace_member = member.map(|member| member.id);
            }
            18 => self.lose_voters(),
            19 if self.serving() > 1 && !self.wanted.hibernated => {
                self.delete_claim_by_hand(ordinal)
            }
            20 => self.lose_nodes(),
            21 => self.refuse_template(),
            22..26 => self.mislead(ordinal),
            26 => self.requests.is_resized = true,
            27..30 => self.requests.is_paused = self.rng.u32(..4) == 0,
            // A tool puts back the annotation of an earlier copy.
            30 => self.wanted.separates = true,
            _ => {}
        }
    }

    /// Returns whether a pod may end by a fault. It takes a deleted claim with it.
    pub(super) fn may_end(&self, ordinal: Ordinal) -> bool {
        let claim = self.claims.get(&ordinal);
        claim.is_none_or(|claim| !claim.is_terminating) || self.has_quorum_without(ordinal)
    }

    /// Returns whether a quorum of voters keeps its data if this disk is lost.
    pub(super) fn has_quorum_without(&self, ordinal: Ordinal) -> bool {
        let left = self.voters().filter(|voter| voter.ordinal != ordinal && self.keeps_data(voter));
        left.count() >= quorum(self.voters().count())
    }

    pub(super) fn has_data(&self, member: &SimMember) -> bool {
        self.claims.get(&member.ordinal).is_some_and(|claim| claim.data == Data::of(member))
    }

    /// Returns whether the disk of a member outlives its pod.
    pub(super) fn keeps_data(&self, member: &SimMember) -> bool {
        self.has_data(member) && !self.claims[&member.ordinal].is_terminating
    }

    pub(super) fn return_nodes(&mut self) {
        for pod in self.pods.values_mut() {
            (pod.node_lost_since, pod.orphaned, pod.false_exit_code) = (None, None, None);
        }
    }

    /// Ends all faults, and leaves a spec that can be reached.
    pub(crate) fn heal(&mut self) {
        self.return_nodes();
        self.heal_start();
        self.growth.limit = None;
        self.wanted.hibernated = false;
        self.requests.is_paused = false;
        self.wanted.template = "last:0.9.0".to_owned();
        // Corruption during an upgrade needs the decision of a user.
        self.wanted.replace_member = self.corrupt_claim().and_then(|claim| claim.noted);
        // The operator asks for a second member if the only one has a deleted claim.
        if !self.voters().any(|voter| self.keeps_data(voter)) {
            self.wanted.replicas = self.wanted.replicas.max(2);
        }
    }

    /// Returns whether the cluster is as the spec says.
    pub(crate) fn is_as_wanted(&self) -> bool {
        if !self.is_restore_over() {
            return false;
        }
        if self.wanted.hibernated {
            return self.pods.is_empty();
        }
        let ordinals: BTreeSet<Ordinal> = self.members().map(|member| member.ordinal).collect();
        let runs = |member: &SimMember| !member.is_learner && self.is_up(member);
        ordinals == (0..self.wanted.replicas).collect()
            && self.members().all(runs)
            && self.pods.values().all(|pod| pod.template == self.wanted.template)
            && self.claims.len() == ordinals.len()
    }
}
