//! Chooses the next step for the members, or the reason to wait. [`next_step`](super::next_step) calls these rules.
//!
//! The rules see one observation and keep no state. So the operator may crash between any two steps, and the next
//! reconcile continues from the state that it observes. For example, a cluster grows from one member to two:
//!
//! ```text
//! pods 0      members 0                SetReplicas 2
//! pods 0 1    members 0                AddLearner 1    once the new pod runs, waiting for its member
//! pods 0 1    members 0 1(learner)     Promote 1       once the learner has copied the data
//! pods 0 1    members 0 1              settled
//! ```

use std::cmp::Reverse;

use k8s_openapi::jiff::{SignedDuration, Timestamp};

use super::evidence::{evictions_max, is_data_gone};
use super::growth::{self, GrowthOrder};
use super::release::admit;
use super::replacement::{self, Turn};
use super::step::{Plan, Step};
use super::wait::Wait;
use crate::cluster::desired::DesiredMembers;
use crate::cluster::observed::{
    Claim, Disk, Id, Member, Observed, Ordinal, Pod, Recovery, Restore, Set, quorum,
};

/// Chooses the next step for one observation.
pub(crate) fn plan(desired: &DesiredMembers, observed: &Observed, now: Timestamp) -> Plan {
    let Some(set) = &observed.set else { return create(desired, observed) };
    let order = growth::order(desired, observed);
    Planner { desired, observed, set, order, now }.plan()
}

/// Plans for a cluster without a StatefulSet: forms a new cluster, or starts the members of existing PVCs.
fn create(desired: &DesiredMembers, observed: &Observed) -> Plan {
    if let Some(uid) = observed.claims.values().find_map(|claim| claim.foreign.clone()) {
        return Plan::Wait(Wait::ForeignClaims { uid });
    }
    if observed.founding.is_name_taken {
        return Plan::Wait(Wait::NameTaken);
    }
    if desired.is_refused {
        return Plan::Wait(Wait::SpecRefused);
    }
    if desired.hibernated {
        // Orphaned pods may still run, and only a StatefulSet stops them.
        return if observed.has_data() {
            Plan::Do(Step::CreateSet { replicas: 0 })
        } else {
            Plan::Settled
        };
    }
    match &observed.founding.restore {
        // The restored PVC is gone. If the first member started now, it would form an empty cluster.
        Some(Restore::Done) if observed.disks() == 0 => {
            let reason = "its disk was deleted".to_owned();
            return Plan::Wait(Wait::RestoreFailed { reason });
        }
        None | Some(Restore::Done) => {}
        Some(Restore::NoBackup(name)) => return Plan::Wait(Wait::Backup { name: name.clone() }),
        Some(Restore::NotStarted(snapshot)) => {
            return Plan::Do(Step::StartRestore { snapshot: snapshot.clone() });
        }
        Some(Restore::Running) => return Plan::Wait(Wait::Restoring),
        Some(Restore::Failed(reason)) => {
            return Plan::Wait(Wait::RestoreFailed { reason: reason.clone() });
        }
    }
    match observed.disks() {
        0 if !observed.founding.seed_exists && observed.cluster_id.is_none() => {
            Plan::Do(Step::CreateSeed)
        }
        disks => Plan::Do(Step::CreateSet { replicas: disks.max(desired.replicas) }),
    }
}

struct Planner<'a> {
    desired: &'a DesiredMembers,
    observed: &'a Observed,
    set: &'a Set,
    order: GrowthOrder,
    now: Timestamp,
}

impl Planner<'_> {
    /// Returns the first step that a rule allows or, if there is none, the first reason to wait.
    ///
    /// A rule that waits does not block the later rules. Otherwise one member that the operator cannot repair would
    /// keep a corrected spec from reaching the other members.
    fn plan(&self) -> Plan {
        let found = self.hibernate_or_wake().or_else(|| self.form());
        if let Some(plan) = found {
            return plan;
        }
        // A copied cluster may still reach the original's members. The quorum that it reports may be the original's, so
        // that quorum justifies no membership change.
        if self.observed.copied_from.is_some() {
            return self.move_survivor().unwrap_or_else(|| self.without_quorum());
        }
        if !self.observed.has_quorum {
            return self.without_quorum();
        }
        let (roll, scale_up) = self.roll_and_scale_up();
        let rules = [
            self.end_recovery(),
            self.exited().map(Plan::Wait),
            self.remove_learner(),
            self.promote(),
            self.start_pods(),
            self.refill(),
            self.remove_lost_voter(),
            self.scale_down(),
            roll,
            self.delete_leftover_claim(),
            scale_up,
        ];
        let rules = rules.map(|rule| rule.map(|plan| admit(plan, self.observed)));
        let found = || rules.iter().flatten();
        let step = found().find(|plan| matches!(plan, Plan::Do(_)));
        step.or_else(|| found().next()).cloned().unwrap_or(Plan::Settled)
    }

    /// Returns the plans for the roll and for the scale-up, except for the one that [`growth`] holds back.
    ///
    /// Once the new pods exist, the quorum gate holds back each running member until those pods have joined.
    fn roll_and_scale_up(&self) -> (Option<Plan>, Option<Plan>) {
        let roll = self.roll();
        let scale_up = self.scale_up();
        // A foreign PVC, or the PVC of a listed member, blocks growth until a user deletes it. The roll must not wait
        // for that.
        let stays = |claim: &Claim| claim.foreign.is_some() || self.may_be_listed(claim);
        let mut new = self.set.replicas..self.desired.replicas;
        let can_grow = !new.any(|ordinal| self.observed.claims.get(&ordinal).is_some_and(stays));
        // A member whose PVC was deleted cannot restart, and only new members save its data.
        let needs_rescue = self.observed.voters().any(|voter| self.is_lost(voter));
        match self.order {
            GrowthOrder::GrowFirst if can_grow => {
                let starts_pods = matches!(scale_up, Some(Plan::Do(_)));
                let offer =
                    self.next_template().filter(|_| starts_pods && !self.desired.is_refused);
                (offer.map(Plan::Do), scale_up)
            }
            GrowthOrder::RollFirst if roll.is_some() && !needs_rescue => (roll, None),
            _ => (roll, scale_up),
        }
    }

    fn hibernate_or_wake(&self) -> Option<Plan> {
        let replicas = if self.desired.hibernated { 0 } else { self.observed.disks().max(1) };
        let is_asleep = self.set.replicas == 0;
        let loses_disk =
            || self.observed.pods.keys().any(|ordinal| self.has_deleted_disk(Some(*ordinal)));
        if self.desired.hibernated && !is_asleep && loses_disk() {
            return None;
        }
        let wakes = is_asleep && !self.desired.hibernated;
        if wakes && let Some(plan) = self.end_full_stop() {
            return Some(plan);
        }
        if is_asleep != self.desired.hibernated {
            return Some(Plan::Do(Step::SetReplicas { replicas }));
        }
        is_asleep.then_some(Plan::Settled)
    }

    /// Gives all members of a stopped cluster the desired template at once, if they cannot roll to its image.
    ///
    /// Any other cluster wakes with the template that worked, so that a broken image still stops at the first pod.
    fn end_full_stop(&self) -> Option<Plan> {
        if !self.observed.changes.needs_full_stop || self.is_template_settled() {
            return None;
        }
        if let Some(&ordinal) = self.observed.pods.keys().next() {
            return Some(Plan::Wait(Wait::FullStop { ordinal }));
        }
        // The controller may still create a former pod until it has observed zero replicas.
        if !self.set.is_current {
            return Some(Plan::Wait(Wait::Controller));
        }
        (!self.desired.is_refused).then_some(Plan::Do(Step::SettleTemplate))
    }

    /// Waits until the first member has formed the cluster. Then deletes the seed ConfigMap, so that a member with an
    /// empty PVC can never form a second cluster.
    fn form(&self) -> Option<Plan> {
        if self.observed.cluster_id.is_none() {
            let wait = self.unreachable().unwrap_or(Wait::Forming);
            return Some(self.roll().unwrap_or(Plan::Wait(wait)));
        }
        self.observed.founding.seed_exists.then_some(Plan::Do(Step::DeleteSeed))
    }

    // --- Without a quorum ------------------------------------------------------------------------------------------

    /// Plans for a cluster without a quorum. It never deletes a PVC, which may hold the last copy of a write.
    fn without_quorum(&self) -> Plan {
        let disks = self.observed.disks();
        if disks > self.set.replicas {
            return Plan::Do(Step::SetReplicas { replicas: disks });
        }
        let recovery = self.recover().map(|plan| admit(plan, self.observed));
        let is_step = |plan: &Plan| matches!(plan, Plan::Do(_));
        // A recovery waits for unresponsive members. The cause may be a broken pod template, so a roll may go ahead.
        let step = recovery.clone().filter(is_step).or_else(|| self.roll().filter(is_step));
        step.or(recovery).unwrap_or_else(|| Plan::Wait(self.no_quorum()))
    }

    /// Completes the recovery of a copied cluster by pointing the survivor's peer URL at this namespace. The new
    /// cluster ID proves that the request cannot reach the original cluster.
    fn move_survivor(&self) -> Option<Plan> {
        let Recovery { cluster, survivor, .. } = *self.observed.recovery.as_ref()?;
        let id = self.observed.member(survivor)?.id;
        let is_recovered = self.observed.has_quorum && self.observed.cluster_id != Some(cluster);
        is_recovered.then_some(Plan::Do(Step::SetPeerUrl { ordinal: survivor, id }))
    }

    /// Returns a reason to wait if a member has exited because of its data, but the evidence does not justify a repair.
    fn exited(&self) -> Option<Wait> {
        // The member list is empty while no member responds, so the PVCs count too.
        let used_claims = self.observed.claims.values().filter(|claim| claim.member.is_some());
        let is_alone = self.observed.members.len() <= 1 && used_claims.count() <= 1;
        self.observed.pods.iter().find_map(|(&ordinal, pod)| {
            let id = match self.observed.members.is_empty() {
                true => self.observed.claims.get(&ordinal)?.member?,
                false => self.observed.member(ordinal)?.id,
            };
            let has_exited = pod.disk != Disk::Fine && self.is_down(ordinal, pod);
            let is_decided = self.is_data_gone(ordinal) || self.desired.replace_member == Some(id);
            // The mark on a PVC outlasts the pod that has exited, so the present pod may be pending or on a lost node.
            if self.has_own_writes(ordinal) && !self.observed.reports.contains_key(&ordinal) {
                return (!is_decided).then_some(Wait::OwnWrites { ordinal, id });
            }
            (has_exited && !is_decided).then_some(Wait::Exited {
                ordinal,
                id,
                disk: pod.disk,
                is_alone,
            })
        })
    }

    /// Returns a reason to wait if the kubelet reports a pod as ready, but the pod does not respond to the operator.
    fn unreachable(&self) -> Option<Wait> {
        let mut pods = self.observed.pods.iter();
        let is_silent = |ordinal| !self.observed.reports.contains_key(ordinal);
        let (ordinal, _) = pods.find(|(ordinal, pod)| pod.is_ready && is_silent(ordinal))?;
        Some(Wait::Unreachable { ordinal: *ordinal })
    }

    fn no_quorum(&self) -> Wait {
        if let Some((cluster, from)) =
            self.observed.cluster_id.zip(self.observed.copied_from.clone())
        {
            return Wait::CopiedVolumes { cluster, from };
        }
        if let Some(wait) = self.unreachable() {
            return wait;
        }
        let voters = self.observed.voters().count();
        let lost = self.observed.voters().filter(|member| self.has_lost_disk(member)).count();

        // If no member responds, the member list is empty and both counts are zero. So check the PVCs too.
        if lost == voters && !self.observed.has_data() {
            return Wait::AllDisksLost;
        }
        let cluster =
            self.observed.cluster_id.filter(|_| voters > 0 && voters - lost < quorum(voters));
        let exited = self.exited().filter(|_| cluster.is_none());
        exited.unwrap_or(Wait::NoQuorum { lost_cluster: cluster })
    }

    /// Returns whether a recovery, which only a user starts, can go without this member.
    fn has_lost_disk(&self, member: &Member) -> bool {
        let Some(ordinal) = member.ordinal else { return false };
        // If the old quorum returned while an earlier recovery ran, that recovery's survivor has a new cluster ID. It
        // can never vote in this cluster again.
        let survivor = self.observed.recovery.as_ref().map(|recovery| recovery.survivor);
        let has_left = self.observed.has_left(member) && survivor != Some(ordinal);
        if has_left || self.has_deleted_disk(member.ordinal) {
            return true;
        }
        let claim = self.observed.claims.get(&ordinal);
        let Some(pod) = self.observed.pods.get(&ordinal) else { return claim.is_none() };
        // If a copy lacks a PVC, the pod waits on an empty volume and does not exit.
        let is_not_copied = self.observed.copied_from.is_some()
            && claim.is_none_or(|claim| claim.member.is_none())
            && self.observed.report(member).is_none();
        // A volume that cannot be mounted may be intact, and a zone can come back. So this evidence never removes a member
        // by itself. It only lets the status offer a recovery, and lets a recovery go on that a user has requested.
        let is_blocked =
            self.observed.risks.blocked.contains(&ordinal) && self.is_down(ordinal, pod);
        is_not_copied
            || is_blocked
            || self.fails_with_any_image(ordinal, pod)
            || self.has_lost_node(pod)
    }

    /// Returns whether a pod's exit proves that its PVC has nothing which the cluster could miss.
    fn is_data_gone(&self, ordinal: Ordinal) -> bool {
        is_data_gone(self.observed, ordinal) && !self.has_own_writes(ordinal)
    }

    /// Returns whether a rolled-back or diverged PVC may have the last copy of some writes. Only a user may discard that PVC.
    fn has_own_writes(&self, ordinal: Ordinal) -> bool {
        self.observed.risks.own_writes.contains(&ordinal)
    }

    /// Returns whether another image would not help a failing pod, according to the evidence or to a user.
    fn fails_with_any_image(&self, ordinal: Ordinal, pod: &Pod) -> bool {
        let is_given_up = match self.observed.member(ordinal) {
            Some(member) => self.desired.replace_member == Some(member.id),
            None => !self.observed.members.is_empty(),
        };
        pod.disk == Disk::Removed
            || pod.disk != Disk::Fine && is_given_up
            || self.is_data_gone(ordinal)
    }

    /// Returns whether a user has deleted the PVC of a member. Kubernetes keeps that PVC until its pod is gone.
    fn has_deleted_disk(&self, ordinal: Option<Ordinal>) -> bool {
        let claim = ordinal.and_then(|ordinal| self.observed.claims.get(&ordinal));
        claim.is_some_and(|claim| claim.is_terminating && claim.member.is_some())
    }

    /// Restarts the cluster from one survivor, if a user has asked for that and a majority of the PVCs is lost.
    fn recover(&self) -> Option<Plan> {
        // A majority has returned since the user's request. Only a user may decide that the majority is lost again.
        if self.observed.is_recovery_declined() {
            return Some(Plan::Do(Step::EndRecovery));
        }
        let cluster = self.observed.cluster_id.filter(|id| self.desired.recover == Some(*id))?;
        if let Some(Recovery { survivor, created_at, .. }) = &self.observed.recovery {
            let member = self.observed.member(*survivor);
            // An empty member list proves nothing: no member responds while the only survivor restarts, for example.
            if !self.observed.members.is_empty() && member.is_none_or(|one| self.has_lost_disk(one))
            {
                return Some(Plan::Do(Step::EndRecovery));
            }
            // The server reads the recovery ConfigMap only at startup, so restart a pod that is older than the
            // ConfigMap.
            let pod = self.observed.pods.get(survivor)?;
            let is_older = pod.created_at <= *created_at && !pod.is_terminating;
            return is_older.then(|| Plan::Do(self.restart(*survivor, pod)));
        }
        if !matches!(
            self.no_quorum(),
            Wait::NoQuorum { lost_cluster: Some(_) } | Wait::CopiedVolumes { .. }
        ) {
            return None;
        }
        // The copy of a single voter elects itself, so its report counts although it names a leader.
        let is_alone = self.observed.voters().count() == 1;
        let tells_log = |member: &&Member| {
            self.observed.report(member).is_some_and(|report| report.leader.is_none() || is_alone)
        };
        let silent =
            self.observed.voters().find(|member| !tells_log(member) && !self.has_lost_disk(member));
        if let Some(Member { ordinal: Some(ordinal), .. }) = silent {
            // The unresponsive member may have the newest Raft log, and another survivor would lose those writes.
            return Some(Plan::Wait(Wait::Survivor { ordinal: *ordinal }));
        }
        let survivors = self.observed.members.iter().filter(|member| !self.has_lost_disk(member));
        let logs = survivors.filter_map(|member| {
            let report = self.observed.report(member)?;
            Some((report.leader == Some(member.id), report.last_log, member.ordinal?))
        });
        let (_, _, survivor) = logs.max()?;
        Some(Plan::Do(Step::StartRecovery { cluster, survivor }))
    }

    /// Ends a recovery and the request for it once there is a quorum, also if lost nodes came back first. Otherwise
    /// the next loss of the quorum would start a recovery that no person asked for.
    fn end_recovery(&self) -> Option<Plan> {
        let is_asked = self.desired.recover == self.observed.cluster_id;
        (is_asked || self.observed.recovery.is_some()).then_some(Plan::Do(Step::EndRecovery))
    }

    // --- Membership ------------------------------------------------------------------------------------------------

    /// Removes a learner that the spec no longer needs, or that is lost.
    fn remove_learner(&self) -> Option<Plan> {
        let learner = self.observed.learner()?;
        let ordinal = learner.ordinal?;
        let is_useless = ordinal >= self.desired.replicas
            || self.is_lost(learner) && !self.awaits_class(learner);
        is_useless.then(|| Plan::Do(removal(learner, ordinal)))
    }

    fn promote(&self) -> Option<Plan> {
        let learner = self.observed.learner()?;
        let Some(ordinal) = learner.ordinal else {
            return Some(Plan::Wait(Wait::UnknownLearner { id: learner.id }));
        };
        Some(match self.observed.is_healthy(learner) {
            true => Plan::Do(Step::Promote { ordinal, id: learner.id }),
            false => Plan::Wait(Wait::Learner { ordinal }),
        })
    }

    /// Gives each member a pod, also if a user shrank the StatefulSet.
    fn start_pods(&self) -> Option<Plan> {
        let replicas = self.observed.members.iter().filter_map(|member| member.ordinal).max()? + 1;
        (replicas > self.set.replicas).then_some(Plan::Do(Step::SetReplicas { replicas }))
    }

    fn first_gap(&self) -> Option<Ordinal> {
        replacement::first_gap(self.desired, self.observed)
    }

    /// Adds a learner for a pod without a member. If the pod's PVC was used before, replaces that PVC first.
    fn refill(&self) -> Option<Plan> {
        let ordinal = self.first_gap()?;
        if let Some(plan) = self.empty_disk(ordinal) {
            return Some(plan);
        }
        // The operator adds one learner at a time. So a learner whose pod cannot start would block other repairs.
        let is_running = self.observed.pods.get(&ordinal).is_some_and(|pod| pod.is_running);
        if !is_running {
            return Some(Plan::Wait(Wait::Pod { ordinal }));
        }
        if self.observed.learner().is_some() {
            return None;
        }
        // The cluster refuses new members while one of its voters does not respond.
        let is_silent = |member: &&Member| self.observed.report(member).is_none();
        match self.observed.voters().find(is_silent).and_then(|member| member.ordinal) {
            Some(ordinal) => Some(Plan::Wait(Wait::Pod { ordinal })),
            None => Some(Plan::Do(Step::AddLearner { ordinal })),
        }
    }

    /// Deletes the PVC of a removed member, and then the pod that mounts it, so that Kubernetes creates an empty PVC.
    fn empty_disk(&self, ordinal: Ordinal) -> Option<Plan> {
        let claim = self.observed.claims.get(&ordinal)?;
        let pod = self.observed.pods.get(&ordinal);
        if let Some(uid) = &claim.foreign {
            return Some(Plan::Wait(Wait::ForeignClaims { uid: uid.clone() }));
        }
        let is_useless = |pod: &Pod| !matches!(pod.disk, Disk::Fine | Disk::Newer);
        let is_used = claim.member.is_some() || pod.is_some_and(is_useless);
        if !claim.is_terminating && !is_used {
            return None;
        }
        if self.may_be_listed(claim) {
            return Some(Plan::Wait(Wait::PeerUrl { ordinal }));
        }
        if !claim.is_terminating {
            return Some(Plan::Do(Step::DeleteClaim { ordinal, uid: claim.uid.clone() }));
        }
        // Kubernetes keeps a deleted PVC until its pod is gone. On a lost node, only a forced deletion ends the pod.
        match pod {
            Some(pod) if !pod.is_terminating || pod.node_lost_since.is_some() => {
                Some(Plan::Do(Step::DeletePod { ordinal, uid: pod.uid.clone() }))
            }
            _ => Some(Plan::Wait(Wait::Disk { ordinal })),
        }
    }

    /// Returns whether the member of a PVC may still be in the member list, possibly under another peer URL.
    fn may_be_listed(&self, claim: &Claim) -> bool {
        self.observed.members.iter().any(|member| match claim.member {
            Some(id) => member.id == id,
            None => member.ordinal.is_none() && !claim.is_terminating,
        })
    }

    /// Removes one voter whose PVC or node is lost, or that a user has asked to replace.
    fn remove_lost_voter(&self) -> Option<Plan> {
        let serves = |member: &Member| self.observed.report(member).is_some();
        let lost = self.observed.voters().filter(|member| self.is_lost(member));
        let lost = lost.min_by_key(|member| {
            (self.awaits_class(member), !self.can_remove(member), serves(member))
        })?;
        if self.awaits_class(lost) {
            return Some(Plan::Wait(Wait::StorageClass));
        }
        // A member that a user has asked to replace may still serve. Add the missing members before removing it.
        if self.first_gap().is_some() && serves(lost) {
            return None;
        }
        let ordinal = lost.ordinal?;
        if !self.needs_repair(lost)
            && let Some(awaited) = replacement::joining(self.desired, self.observed, lost)
        {
            return Some(Plan::Wait(Wait::Turn(Turn { replaced: ordinal, awaited })));
        }
        Some(match self.can_remove(lost) {
            true => Plan::Do(removal(lost, ordinal)),
            false if self.has_deleted_disk(lost.ordinal) => {
                Plan::Wait(Wait::DeletedDisk { ordinal })
            }
            false if self.observed.members.len() == 1 && self.desired.replicas == 1 => {
                Plan::Wait(Wait::OnlyMember { ordinal })
            }
            false => Plan::Wait(Wait::Quorum { ordinal }),
        })
    }

    /// Returns whether a requested replacement would cost a PVC only to create another one of the former StorageClass.
    fn awaits_class(&self, member: &Member) -> bool {
        self.observed.changes.is_class_outdated && !self.needs_repair(member)
    }

    fn is_lost(&self, member: &Member) -> bool {
        self.desired.replace_member == Some(member.id) || self.needs_repair(member)
    }

    fn needs_repair(&self, member: &Member) -> bool {
        let pod = member.ordinal.and_then(|ordinal| self.observed.pods.get(&ordinal));
        let is_gone = member.ordinal.is_some_and(|ordinal| self.is_data_gone(ordinal))
            || pod.is_some_and(|pod| self.has_lost_node(pod))
                && self.observed.report(member).is_none();
        let may_repair = self.desired.repairs
            && !member.ordinal.is_some_and(|ordinal| self.has_own_writes(ordinal));
        self.has_deleted_disk(member.ordinal)
            || self.observed.has_left(member)
            || may_repair && is_gone
    }

    fn has_lost_node(&self, pod: &Pod) -> bool {
        let after = SignedDuration::try_from(self.desired.repair_after);
        let after = after.unwrap_or(SignedDuration::MAX);
        pod.node_lost_since.is_some_and(|since| self.now.duration_since(since) > after)
    }

    /// Returns whether the remaining voters would have a healthy quorum after the removal of `member`.
    fn can_remove(&self, member: &Member) -> bool {
        // A voter whose PVC was deleted loses its data when its pod ends. So do not count on that voter to justify the
        // removal of an intact member.
        let stays = |voter: &Member| self.is_lost(member) || !self.has_deleted_disk(voter.ordinal);
        let rest = self.observed.voters().filter(|voter| voter.id != member.id);
        let (healthy, all) = rest.fold((0, 0), |(healthy, all), voter| {
            (healthy + usize::from(self.observed.is_healthy(voter) && stays(voter)), all + 1)
        });
        all > 0 && healthy >= quorum(all)
    }

    // --- Rolling ---------------------------------------------------------------------------------------------------

    /// Restarts one pod after the other with the desired template.
    ///
    /// The StatefulSet carries a new template only while the chosen pod is recreated. A pod that dies for another
    /// reason meanwhile comes back with the template that worked.
    fn roll(&self) -> Option<Plan> {
        if self.desired.is_refused {
            return None;
        }
        if self.is_pod_refused()
            && self.failed_update().is_none()
            && let Some(step) = self.next_template()
        {
            return Some(Plan::Do(step));
        }
        // If a pod's PVC was deleted, a restart would destroy its data. The operator replaces that member instead.
        let is_outdated = |(ordinal, pod): &(&Ordinal, &Pod)| {
            pod.template != self.desired.template && !self.has_deleted_disk(Some(**ordinal))
        };
        let outdated = self.observed.pods.iter().filter(is_outdated);
        let Some((&ordinal, pod)) = outdated.min_by_key(|(ordinal, pod)| self.turn(**ordinal, pod))
        else {
            return self.settle_template();
        };
        if let Err(wait) = self.may_restart(ordinal, pod) {
            let is_offered = self.set.settled_template.is_some();
            let restores = is_offered && !self.is_pod_missing(None);
            return Some(if restores { Plan::Do(Step::RestoreTemplate) } else { Plan::Wait(wait) });
        }
        if let Some(step) = self.next_template() {
            return Some(Plan::Do(step));
        }
        if !self.set.is_current {
            return Some(Plan::Wait(Wait::Controller));
        }
        Some(Plan::Do(self.restart(ordinal, pod)))
    }

    fn restart(&self, ordinal: Ordinal, pod: &Pod) -> Step {
        // A ready pod is normally evicted, so that the PodDisruptionBudget also counts concurrent node drains. The
        // operator deletes the pod directly where the budget would refuse forever:
        // - With two pods, the budget allows no eviction, so no drain can race with the deletion.
        // - The same holds from the start of a scale-down to fewer than three, which an old release holds back.
        // - In a copy, or in a cluster that has not formed, the other pods never become ready.
        let has_formed = self.observed.cluster_id.is_some() || self.observed.has_data();
        let stays_closed = self.set.replicas == 2
            || self.observed.risks.old_tag.is_some()
                && evictions_max(self.set.replicas, self.desired.replicas) == 0;
        let evicts = !stays_closed && self.observed.copied_from.is_none() && has_formed;
        Step::RestartPod { ordinal, uid: pod.uid.clone(), is_ready: pod.is_ready && evicts }
    }

    /// Returns the step that puts the desired template into the StatefulSet, unless that template is there already.
    fn next_template(&self) -> Option<Step> {
        let is_settled = self.set.settled_template.as_ref() == Some(&self.desired.template);
        let step = if is_settled { Step::RestoreTemplate } else { Step::OfferTemplate };
        (self.set.template != self.desired.template).then_some(step)
    }

    /// Returns whether Kubernetes has tried to create all pods, but one does not exist.
    fn is_pod_refused(&self) -> bool {
        self.set.is_current
            && !(0..self.set.replicas).all(|ordinal| self.observed.pods.contains_key(&ordinal))
    }

    fn is_template_settled(&self) -> bool {
        self.set.template == self.desired.template && self.set.settled_template.is_none()
    }

    fn settle_template(&self) -> Option<Plan> {
        let next = || match self.unready_after_update() {
            _ if self.is_pod_missing(None) => Plan::Wait(Wait::Controller),
            Some(ordinal) => Plan::Wait(Wait::Updated { ordinal }),
            None => Plan::Do(Step::SettleTemplate),
        };
        (!self.is_template_settled()).then(next)
    }

    /// Orders pods for a roll: pods that serve nothing, then unhealthy members, then followers, the leader last.
    fn turn(&self, ordinal: Ordinal, pod: &Pod) -> (bool, bool, bool, Reverse<Ordinal>) {
        let member = self.observed.member(ordinal);
        let is_healthy = member.is_some_and(|member| self.observed.is_healthy(member));
        let leads = member.is_some_and(|member| self.observed.leader() == Some(member.id));
        (!self.is_down(ordinal, pod), is_healthy, leads, Reverse(ordinal))
    }

    /// Returns whether a pod serves nothing. A member that responds still votes, even if it has no leader.
    fn is_down(&self, ordinal: Ordinal, pod: &Pod) -> bool {
        !pod.is_running && !self.observed.reports.contains_key(&ordinal)
    }

    /// The quorum gate: decides whether a pod may be restarted now.
    fn may_restart(&self, ordinal: Ordinal, pod: &Pod) -> Result<(), Wait> {
        if pod.is_terminating {
            return Err(Wait::Pod { ordinal });
        }
        // A cluster without an ID and without data has no quorum to protect. Check both, because an adopted cluster has
        // data before its status has an ID.
        if self.observed.cluster_id.is_none() && !self.observed.has_data() {
            return Ok(());
        }
        if self.is_down(ordinal, pod) {
            // The pod's current image cannot read the data, so only a restart with another image can help.
            if pod.disk != Disk::Fine && !self.fails_with_any_image(ordinal, pod) {
                return Ok(());
            }
            // The pod may only be starting. If the desired template has failed on another pod, keep the one that
            // worked.
            return self.failed_update().map_or(Ok(()), |ordinal| Err(Wait::Updated { ordinal }));
        }
        if let Some(learner) = self.observed.learner().and_then(|learner| learner.ordinal) {
            return Err(Wait::Learner { ordinal: learner });
        }
        if self.is_pod_missing(Some(ordinal)) {
            return Err(Wait::Controller);
        }
        if let Some(ordinal) = self.first_gap() {
            return Err(Wait::Pod { ordinal });
        }
        if let Some(ordinal) = self.unready_after_update() {
            return Err(Wait::Updated { ordinal });
        }
        self.keeps_quorum(ordinal)?;
        self.missing_connection(ordinal).map_or(Ok(()), Err)
    }

    /// Returns a reason to wait if two healthy voters, other than `besides`, are not connected. They could not elect a
    /// leader while `besides` restarts.
    ///
    /// A restarted pod is ready once the leader reaches it. DNS may give other members its old address for longer.
    fn missing_connection(&self, besides: Ordinal) -> Option<Wait> {
        let needed = |id: &Id| {
            let voter = self.observed.voters().find(|voter| voter.id == *id)?;
            voter.ordinal.filter(|ordinal| *ordinal != besides && self.observed.is_healthy(voter))
        };
        let mut pairs = self.observed.risks.disconnected.iter();
        pairs.find_map(|(from, to)| Some(Wait::Connection { from: needed(from)?, to: needed(to)? }))
    }

    /// Returns a member that runs the desired template and does not serve.
    fn unready_after_update(&self) -> Option<Ordinal> {
        self.observed.pods.iter().find_map(|(ordinal, pod)| {
            let member = self.observed.member(*ordinal)?;
            let serves = pod.is_ready && self.observed.is_healthy(member);
            (pod.template == self.desired.template && !serves).then_some(*ordinal)
        })
    }

    /// Returns a pod that is down with the desired template, and whose data and node do not explain the failure.
    fn failed_update(&self) -> Option<Ordinal> {
        let mut pods = self.observed.pods.iter();
        let found = pods.find(|(ordinal, pod)| {
            let has_disk =
                !self.fails_with_any_image(**ordinal, pod) && pod.node_lost_since.is_none();
            pod.template == self.desired.template && has_disk && self.is_down(**ordinal, pod)
        });
        found.map(|(ordinal, _)| *ordinal)
    }

    fn keeps_quorum(&self, ordinal: Ordinal) -> Result<(), Wait> {
        let voters = self.observed.voters().count();
        let others = self.observed.voters().filter(|voter| voter.ordinal != Some(ordinal));
        let healthy = others.filter(|voter| self.observed.is_healthy(voter)).count();
        // One or two members cannot be restarted without an outage.
        let is_small = voters <= 2 && self.observed.has_quorum && healthy + 1 >= voters;
        let is_safe = self.observed.has_quorum && healthy >= quorum(voters);
        if is_safe || is_small { Ok(()) } else { Err(Wait::Quorum { ordinal }) }
    }

    /// Returns whether any pod other than `besides` is missing or terminating.
    fn is_pod_missing(&self, besides: Option<Ordinal>) -> bool {
        (0..self.set.replicas)
            .filter(|ordinal| Some(*ordinal) != besides)
            .any(|ordinal| self.observed.pods.get(&ordinal).is_none_or(|pod| pod.is_terminating))
    }

    // --- Scaling ---------------------------------------------------------------------------------------------------

    /// Starts pods, which wait until their members are added.
    fn scale_up(&self) -> Option<Plan> {
        let replicas = self.desired.replicas;
        if self.set.replicas >= replicas {
            return None;
        }
        let left = self.observed.claims.range(self.set.replicas..replicas).next();
        Some(match left {
            Some((_, Claim { foreign: Some(uid), .. })) => {
                Plan::Wait(Wait::ForeignClaims { uid: uid.clone() })
            }
            Some((ordinal, _)) => Plan::Wait(Wait::Disk { ordinal: *ordinal }),
            None => Plan::Do(Step::SetReplicas { replicas }),
        })
    }

    /// Removes the member with the highest ordinal, then its pod.
    fn scale_down(&self) -> Option<Plan> {
        let ordinal = self.set.replicas - 1;
        if ordinal < self.desired.replicas {
            return None;
        }
        let Some(member) = self.observed.member(ordinal) else {
            return Some(Plan::Do(Step::SetReplicas { replicas: ordinal }));
        };
        Some(match self.can_remove(member) {
            // A user who lowers `replicas` may not know of these writes.
            true if self.has_own_writes(ordinal) => {
                Plan::Wait(Wait::OwnWrites { ordinal, id: member.id })
            }
            true => Plan::Do(removal(member, ordinal)),
            false => Plan::Wait(Wait::Quorum { ordinal }),
        })
    }

    /// Deletes a PVC that a scale-down has left behind.
    fn delete_leftover_claim(&self) -> Option<Plan> {
        let mut beyond = self.observed.claims.range(self.set.replicas..);
        let is_left = |claim: &Claim| claim.is_kept() && !self.may_be_listed(claim);
        let (ordinal, claim) = beyond.find(|(_, claim)| is_left(claim))?;
        Some(Plan::Do(Step::DeleteClaim { ordinal: *ordinal, uid: claim.uid.clone() }))
    }
}

fn removal(member: &Member, ordinal: Ordinal) -> Step {
    Step::RemoveMember { ordinal, id: member.id }
}
