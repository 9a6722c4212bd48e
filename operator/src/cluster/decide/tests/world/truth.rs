//! Faults that mislead the operator, and the invariants that compare its decisions with the true state.

use std::collections::BTreeMap;

use super::{Data, Seen, SimClaim, SimMember, Volume, World};
use crate::cluster::decide::evidence::{NodeState, cluster_version, node_lost_since};
use crate::cluster::decide::step::Step;
use crate::cluster::observed::{Id, Observed, Ordinal};
use k8s_openapi::jiff::{SignedDuration, Timestamp};

/// Time after which Kubernetes deletes the pods of a deleted Node. It exceeds `repair.after` of the model.
const POD_GC_DELAY: SignedDuration = SignedDuration::from_secs(40);

/// Returns the image tag of a template like `new:0.9.0`.
pub(super) fn tag(template: &str) -> String {
    template.split_once(':').map_or("0.8.0", |(_, tag)| tag).to_owned()
}

impl World {
    // --- Invariants ------------------------------------------------------------------------------------------------

    /// Returns the members that a user gave up, or whose data or node is really lost.
    pub(super) fn removable(&self) -> BTreeMap<Id, Timestamp> {
        let from = |member: &SimMember| {
            let is_asked = member.ordinal >= self.wanted.replicas
                || self.wanted.replace_member == Some(member.id);
            if is_asked || !self.keeps_data(member) {
                return Some(Timestamp::MIN);
            }
            let pod = self.pods.get(&member.ordinal)?;
            let since = pod.node_lost_since.filter(|_| pod.orphaned != Some(Volume::Network))?;
            Some(since + self.wanted.repair_after)
        };
        self.members().filter_map(|member| Some((member.id, from(member)?))).collect()
    }

    pub(super) fn check_evidence(&self, step: &Step, seen: &Seen) {
        let is_confirmed = seen.observed.has_quorum && !self.is_copy();
        let is_justified = match step {
            Step::RemoveMember { id, .. } => {
                is_confirmed && seen.removable.get(id).is_some_and(|from| *from <= self.now)
            }
            Step::DeleteClaim { .. } | Step::AddLearner { .. } | Step::Promote { .. } => {
                is_confirmed
            }
            Step::StartRecovery { cluster, .. } => {
                seen.wanted.recover == Some(*cluster) || seen.wanted.separates && self.is_copy()
            }
            // The first cluster is the original.
            Step::SetPeerUrl { .. } => self.cluster_id != Some(self.members[0].cluster),
            _ => true,
        };
        seen.check_release(step);
        assert!(!seen.requests.is_paused, "{step:?} in a paused cluster");
        assert!(is_justified, "no evidence for {step:?}: {self:#?}");
    }

    /// Validates the image tag. A refusal needs data of a version that does not allow the tag.
    pub(crate) fn is_refused(&self, observed: &Observed) -> bool {
        let desired = tag(&self.wanted.template);
        let version = cluster_version(observed.claims.values());
        let Some(refusal) = version.and_then(|data| self.running().refuse(&desired, data)) else {
            return false;
        };
        let used = self.claims.values().filter(|claim| claim.noted.is_some());
        let oldest = used.filter_map(|claim| claim.format.as_deref()).min();
        let is_justified = match (oldest, &*desired) {
            (Some("0.9.0"), "0.8.0") => true,
            (Some(_), "1.5.0") | (Some("0.5.0"), "0.9.0") => !self.is_stopped(),
            _ => false,
        };
        assert!(is_justified, "no evidence for {refusal:?}: {self:#?}");
        true
    }

    // --- Faults ----------------------------------------------------------------------------------------------------

    pub(super) fn mislead(&mut self, ordinal: Ordinal) {
        match self.rng.u32(..8) {
            0 => self.delete_node(ordinal, Volume::Local),
            1 => self.delete_node(ordinal, Volume::Network),
            2 => self.exit_falsely(ordinal, Some(23)),
            3 if self.has_quorum_without(ordinal) && self.corrupt_claim().is_none() => {
                self.corrupt(ordinal)
            }
            4 => self.wanted.template = "broken:0.9.0".to_owned(),
            5 => self.wanted.template = "broken:1.5.0".to_owned(),
            _ => self.wanted.template = format!("v{}:0.9.0", self.rng.u32(..1000)),
        }
    }

    pub(crate) fn exit_falsely(&mut self, ordinal: Ordinal, code: Option<i32>) {
        self.pods.entry(ordinal).and_modify(|pod| pod.false_exit_code = code);
    }

    pub(crate) fn corrupt(&mut self, ordinal: Ordinal) {
        if let Some(claim) = self.claims.get_mut(&ordinal).filter(|claim| claim.noted.is_some()) {
            claim.data = Data::Corrupt;
        }
    }

    pub(super) fn corrupt_claim(&self) -> Option<&SimClaim> {
        self.claims.values().find(|claim| claim.data == Data::Corrupt)
    }

    pub(crate) fn delete_node(&mut self, ordinal: Ordinal, volume: Volume) {
        self.lose_node(ordinal);
        self.pods.entry(ordinal).and_modify(|pod| pod.orphaned = pod.orphaned.or(Some(volume)));
    }

    /// Frees the network volumes of deleted Nodes. A pod with a local volume stands for its pending successor.
    pub(super) fn collect_orphaned_pods(&mut self) {
        let orphans = self.pods.iter().filter(|(_, pod)| pod.orphaned == Some(Volume::Network));
        let mut due =
            orphans.filter(|(_, pod)| pod.node_lost_since < Some(self.now - POD_GC_DELAY));
        if let Some((&ordinal, _)) = due.find(|(ordinal, _)| self.may_end(**ordinal)) {
            self.lose_pod(ordinal);
        }
    }

    /// Returns the time of a node's loss as the operator sees it.
    pub(super) fn observed_loss(&self, ordinal: Ordinal) -> Option<Timestamp> {
        let pod = &self.pods[&ordinal];
        let node = match (pod.orphaned, pod.node_lost_since) {
            (Some(volume), _) => NodeState::Deleted { has_volume: volume == Volume::Local },
            (None, Some(since)) => NodeState::NotReady { since },
            (None, None) => NodeState::Ready,
        };
        node_lost_since(node, self.claims.get(&ordinal)?.noted_loss, self.now)
    }

    /// Continues in another namespace, with adopted copies of the first PVCs.
    pub(crate) fn copy(&mut self, claims: Ordinal) {
        self.apply_again();
        self.claims.retain(|ordinal, _| *ordinal < claims);
        self.members.iter_mut().for_each(|member| member.is_copy = true);
    }

    pub(super) fn is_copy(&self) -> bool {
        self.members().any(|member| member.is_copy)
    }
}
