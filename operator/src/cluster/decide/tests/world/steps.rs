//! The effects of the operator's steps, with their preconditions.

use super::{Data, Seen, SimMember, World};
use crate::cluster::decide::evidence::evictions_max;
use crate::cluster::decide::step::Step;
use crate::cluster::desired::DesiredMembers;
use crate::cluster::observed::{Id, Ordinal, Recovery, Set, quorum};

impl World {
    /// Records a step in the cluster object, as the operator does before it acts. Fails if the object has changed.
    pub(crate) fn claim(&mut self, seen: &Seen) -> bool {
        let spec = DesiredMembers { is_refused: false, ..seen.wanted.clone() };
        let is_newest =
            self.version == seen.version && self.wanted == spec && self.requests == seen.requests;
        self.version += u64::from(is_newest);
        is_newest
    }

    /// Takes a step, if its preconditions still hold.
    pub(crate) fn take(&mut self, step: &Step, seen: &Seen) {
        self.check_evidence(step, seen);
        self.check_outage(step, seen);
        match step {
            Step::StartRestore { snapshot } => self.start_attempt(snapshot),
            Step::DiscardRestore { uid } => self.discard_restore(uid, seen),
            Step::RecreateSet => self.recreate_set(seen),
            Step::SetPeerScheme { .. } => unreachable!("no cluster here has TLS"),
            Step::CreateSeed => {
                self.check_seed(seen);
                self.seed_exists = true;
            }
            Step::DeleteSeed => self.seed_exists = false,
            Step::CreateSet { replicas } => {
                let set = Set {
                    replicas: *replicas,
                    template: self.wanted.template.clone(),
                    settled_template: None,
                    is_current: false,
                };
                self.check_acceptance(seen);
                self.set.get_or_insert(set);
                self.end_attempt(seen);
            }
            Step::RestartPod { ordinal, uid, is_ready } => {
                self.restart_pod(*ordinal, uid, *is_ready);
            }
            Step::DeletePod { ordinal, uid } => {
                self.pods.retain(|at, pod| at != ordinal || pod.uid.to_string() != *uid);
            }
            Step::DeleteClaim { ordinal, uid } => self.delete_claim(*ordinal, uid),
            Step::StartRecovery { cluster, survivor } => {
                self.recovery =
                    Some(Recovery { cluster: *cluster, survivor: *survivor, created_at: self.now });
            }
            Step::Switch(_) => unreachable!("`take_restore_step` takes it"),
            Step::EndRecovery => {
                self.recovery = None;
                let is_needless = seen.observed.has_quorum || seen.observed.is_recovery_declined();
                self.wanted.recover.take_if(|_| is_needless);
                self.wanted.separates &= !is_needless;
            }
            Step::AddLearner { .. }
            | Step::Promote { .. }
            | Step::RemoveMember { .. }
            | Step::SetPeerUrl { .. } => {
                self.change_members(step);
            }
            Step::SetReplicas { .. }
            | Step::OfferTemplate
            | Step::RestoreTemplate
            | Step::SettleTemplate => self.change_set(step, seen),
        }
    }

    /// Deletes the StatefulSet and leaves its pods. The operator may stop before it creates the next one.
    fn recreate_set(&mut self, seen: &Seen) {
        if self.set == seen.observed.set {
            self.requests.is_resized = false;
            let is_killed = self.rng.bool();
            self.set.take_if(|_| is_killed);
        }
    }

    fn change_set(&mut self, step: &Step, seen: &Seen) {
        let wanted = self.wanted.template.clone();
        let Some(set) = self.set.as_mut().filter(|set| Some(&**set) == seen.observed.set.as_ref())
        else {
            return;
        };
        set.is_current = false;
        match step {
            Step::SetReplicas { replicas } => set.replicas = *replicas,
            Step::OfferTemplate => {
                let worked = std::mem::replace(&mut set.template, wanted);
                set.settled_template.get_or_insert(worked);
            }
            Step::RestoreTemplate => {
                set.template = set.settled_template.take().expect("a template was offered");
            }
            _ => {
                set.template = wanted;
                set.settled_template = None;
            }
        }
    }

    /// Answers as the PodDisruptionBudget does. It does not know a member whose pod a person stopped by hand, but no
    /// person here does that in the middle of a drain.
    pub(crate) fn is_eviction_allowed(&self, ordinal: Ordinal) -> bool {
        let members = self.members().map(|member| member.ordinal);
        let mut others = members.chain(self.pods.keys().copied()).filter(|other| *other != ordinal);
        let pods = self.set.as_ref().map_or(0, |set| set.replicas);
        evictions_max(pods, self.wanted.replicas) > 0
            && others.all(|other| self.is_ready(other))
            && (0..pods).all(|other| self.pods.contains_key(&other))
    }

    pub(super) fn restart_pod(&mut self, ordinal: Ordinal, uid: &str, evicts: bool) {
        if evicts && !self.is_eviction_allowed(ordinal) {
            return;
        }
        let serves = self.voters().any(|voter| voter.ordinal == ordinal && self.is_up(voter));
        let had_quorum = self.has_quorum();
        let Some(pod) = self.pods.get_mut(&ordinal).filter(|pod| pod.uid.to_string() == uid) else {
            return;
        };
        pod.is_terminating = true;
        self.growth.outages += u32::from(had_quorum && !self.has_quorum());
        if serves && had_quorum {
            self.restarted.insert(ordinal);
            assert!(self.restarted.len() <= 1, "two voters are down by our hand: {self:#?}");
        }
    }

    fn delete_claim(&mut self, ordinal: Ordinal, uid: &str) {
        let found = self.claims.get(&ordinal).filter(|claim| claim.uid.to_string() == uid);
        let Some(claim) = found else { return };
        let is_used = self.members().any(|one| claim.data == Data::of(one));
        assert!(!is_used, "the disk of a member is deleted: {self:#?}");
        self.delete_claim_by_hand(ordinal);
    }

    fn change_members(&mut self, step: &Step) {
        let Some(cluster) = self.cluster_id.filter(|_| self.has_quorum()) else { return };
        match step {
            Step::AddLearner { ordinal } => {
                // The server also refuses if a member does not answer.
                let refuses =
                    |one: &SimMember| one.is_learner || one.ordinal == *ordinal || !self.is_up(one);
                if !self.members().any(refuses) {
                    let (id, ordinal) = (Id(self.uid()), *ordinal);
                    let member = SimMember {
                        cluster,
                        id,
                        ordinal,
                        is_learner: true,
                        has_started: false,
                        is_copy: false,
                    };
                    self.members.push(member);
                }
            }
            Step::Promote { id, .. } => {
                let is_meant = |one: &SimMember| one.cluster == cluster && one.id == *id;
                let member = self.members.iter().position(is_meant);
                if let Some(at) = member.filter(|at| self.is_up(&self.members[*at])) {
                    self.members[at].is_learner = false;
                }
            }
            Step::SetPeerUrl { id, .. } => {
                let members = self.members.iter_mut();
                members
                    .filter(|one| one.cluster == cluster && one.id == *id)
                    .for_each(|one| one.is_copy = false);
            }
            Step::RemoveMember { id, .. } => {
                // The server refuses a removal after which no quorum would be up.
                let rest = self.voters().filter(|one| one.id != *id);
                let (up, all) = rest
                    .fold((0, 0), |(up, all), one| (up + usize::from(self.is_up(one)), all + 1));
                if up >= quorum(all) {
                    self.members.retain(|one| one.cluster != cluster || one.id != *id);
                }
            }
            _ => {}
        }
    }
}
