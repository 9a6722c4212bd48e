//! Chooses the next step of a restore under the same name. [`next_step`](super::next_step) calls these rules.
//!
//! ```text
//! Restoring   Stage a PVC of the next generation, and let a Job fill it     the cluster serves, and is repaired as
//! usual
//!             Commit: the staged PVC becomes live
//! Stopping    stop all pods, delete the StatefulSet, SetAside each former PVC
//! Starting    the rules for members find one PVC with data, as after an adoption
//! ```
//!
//! Each step is one request to the API server, and the next step follows from the observed objects alone. A restore is
//! safe for these reasons:
//!
//! - **No write is lost.** The only PVC that a restore deletes is staged, and the deletion names its resource version.
//!   No pod mounts a staged PVC, except the Job. Former PVCs keep their names and volumes, so no reclaim policy
//!   applies.
//!   They get the UID label of another cluster, so the rules for members never delete them, also in release 0.2.
//! - **Two clusters never serve at once.** One StatefulSet has the cluster's name. The next one is created only after
//!   all former pods are gone. [`Rules::end_pod`] has the evidence for pods on lost nodes.
//! - **A request acts once.** It names the ID that it replaces, and each restore derives a new ID from its PVC's UID.
//!   The way back is a restore too. The live PVCs record a request that has failed, so it never acts later.
//! - **The revision rises.** The Job raises it far above the highest revision seen. If the cluster has used half of
//!   that distance when its pods are about to stop, the restore begins again.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use quorate_proto::targets::RESTORED_REVISIONS;

use super::step::{RestoreStep, Step};
use super::wait::old_release;
use crate::api::keys::RESTORE;
use crate::api::v1alpha1::{Phase, RestoreStatus};
use crate::cluster::desired::Cluster;
use crate::cluster::inventory::{
    Inventory, Job, LastEntry, Origin, Replacement, Request, Role, Source, Volume,
};
use crate::cluster::observed::{Id, Observed, Ordinal, Pod, quorum};
use crate::cluster::sizing::restore::Remedy;

const EARLIER_ATTEMPT: &str = "the PVC and the Job of an earlier attempt are deleted";
/// The assumed highest revision if no member has reported one. It is this high because the cluster may itself come from
/// a restore of a restore.
const UNKNOWN_REVISION: i64 = 2_000_000_000;
/// The first member of a healthy restore is ready within this time.
const START_S_MAX: i64 = 120;
/// A request may name a backup that is still being saved. But a mistyped name may match another backup days later, and
/// the restore would then replace all data by surprise. So a request waits only this long for its backup.
/// The same holds for a backup that is too large, because a user may raise the size days later for another reason.
const BACKUP_WAIT_MAX: SignedDuration = SignedDuration::from_hours(1);

/// The next action of a restore.
pub(crate) enum Next {
    /// The rules for members choose the step.
    Members,
    /// The restore takes this step, which cannot affect the members. The rules for members choose their own step too.
    Prepare(Box<RestoreStep>),
    /// The rules for members wait while the restore takes this step.
    Do(Step),
    Wait,
}

/// The next action, with the phase and the message for the status.
type Verdict = (Next, Phase, String);

pub(crate) struct Rules<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) observed: &'a Observed,
    pub(crate) state: &'a Replacement,
    /// Whether the Secrets have the certificates that new pods need.
    pub(crate) has_certificates: bool,
    pub(crate) now: Timestamp,
}

impl<'a> Rules<'a> {
    pub(crate) fn next(&self) -> (Next, Option<RestoreStatus>) {
        let (request, (next, phase, message)) = match (self.switch(), &self.state.request) {
            (Some(verdict), _) => {
                (self.inventory().restored().map(|(_, origin)| &origin.request), verdict)
            }
            (None, Some(request)) => (Some(&request.text), self.answer(request)),
            (None, None) => return (self.clean_up(), None),
        };
        let status = |text: &String| RestoreStatus {
            request: text.clone(),
            phase,
            message,
            deadline: self.deadline().filter(|_| phase == Phase::Pending).map(Time),
        };
        (next, request.map(status))
    }

    /// Returns the time at which the request fails, if it is waiting for its backup, or for a larger size in the spec.
    fn deadline(&self) -> Option<Timestamp> {
        let request = self.state.request.as_ref()?;
        let is_waiting = matches!(request.source, Source::Missing(_))
            || matches!(self.remedy(), Some(Remedy::Wait(_)));
        // Kubernetes stores whole seconds.
        let first = Timestamp::from_second(self.now.as_second() + BACKUP_WAIT_MAX.as_secs()).ok();
        self.reported_deadline(request).or(first).filter(|_| is_waiting)
    }

    /// Returns the remedy for a backup that did not fit the staged PVC.
    fn remedy(&self) -> Option<Remedy> {
        Some(self.state.job.as_ref()?.shortage?.remedy(self.cluster))
    }

    fn reported_deadline(&self, request: &Request) -> Option<Timestamp> {
        let reported = self.state.reported.as_ref().filter(|it| it.request == request.text)?;
        reported.deadline.as_ref().map(|time| time.0)
    }

    fn inventory(&self) -> &'a Inventory {
        &self.state.inventory
    }

    // --- Before the commit -----------------------------------------------------------------------------------------

    fn answer(&self, request: &Request) -> Verdict {
        let reported = self.state.reported.as_ref().filter(|it| it.request == request.text);
        let is_spent = self.inventory().volumes.iter().any(|volume| {
            let is_restored = volume.role != Role::Staged
                && volume.origin.as_ref().is_some_and(|it| it.request == request.text);
            is_restored || volume.replaced_by.as_ref() == Some(&request.text)
        });
        let Some(id) = self.observed.cluster_id else {
            return (Next::Members, Phase::Pending, "the cluster has no ID yet".to_owned());
        };
        let is_meant = request.replaces.is_none_or(|replaces| replaces == id);
        let was = |phase| reported.is_some_and(|it| it.phase == phase);
        if !is_meant && (is_spent || was(Phase::Complete)) {
            return (self.clean_up(), Phase::Complete, "the cluster was restored".to_owned());
        }
        if !is_meant || is_spent {
            let message = format!("the request is left over; the cluster has the ID {id}");
            return (self.clean_up(), Phase::Ignored, message);
        }
        let is_outdated =
            |it: &Volume| it.origin.as_ref().is_none_or(|it| it.request != request.text);
        if self.staged().any(is_outdated) {
            return (self.clean_up(), Phase::Pending, EARLIER_ATTEMPT.to_owned());
        }
        // A failed request stays failed. If it ran later, once the cause is gone, it would replace newer writes.
        let has_failed =
            self.inventory().volumes.iter().any(|it| it.knows_failure_of(&request.text));
        // The backup may exist by now, if it has appeared while the operator was down. It is too late all the same.
        let is_late = self.reported_deadline(request).is_some_and(|deadline| self.now >= deadline);
        match (reported.filter(|_| was(Phase::Failed)), &request.source) {
            (Some(failed), _) => (Next::Members, Phase::Failed, failed.message.clone()),
            (None, Source::Invalid(reason)) => failure(reason),
            (None, _) if has_failed => failure("this request has failed before"),
            (None, _) if is_late && self.remedy().is_some() => {
                failure("the request has waited an hour for a size that its backup fits")
            }
            (None, _) if is_late => failure("the request has waited an hour for its backup"),
            // If the request only waited, it would replace the data by surprise, right after the upgrade.
            (None, _) if let Some(tag) = &self.observed.risks.old_tag => {
                failure(&old_release("restores nothing under the same name", tag))
            }
            (None, _) => self.prepare(request),
        }
    }

    fn staged(&self) -> impl Iterator<Item = &'a Volume> + use<'a> {
        self.inventory().volumes.iter().filter(|it| it.role == Role::Staged && !it.is_terminating)
    }

    /// Deletes the objects that a finished or withdrawn request has left behind.
    fn clean_up(&self) -> Next {
        let discard = |volume: &Volume| RestoreStep::Discard { volume: volume.clone() };
        let step = self.state.job.as_ref().map(delete_job);
        let step = step.or_else(|| self.staged().next().map(discard));
        step.map(Box::new).map_or(Next::Members, Next::Prepare)
    }

    fn is_outrun(&self, origin: &Origin) -> bool {
        let distance = origin.min_revision.saturating_sub(self.state.highest_revision);
        distance < i64::from(RESTORED_REVISIONS / 2)
    }

    fn prepare(&self, request: &Request) -> Verdict {
        let working = |next, message: &str| (next, Phase::Restoring, message.to_owned());
        let is_usable = |volume: &Volume| {
            let is_newest = volume.generation > self.inventory().current();
            volume.is_own
                && is_newest
                && volume.origin.as_ref().is_some_and(|it| !self.is_outrun(it))
        };
        let staged = self.staged().next();
        let is_clean = match staged {
            Some(_) => self.staged().all(is_usable),
            None => self.state.job.is_none(),
        };
        if !is_clean {
            return working(self.clean_up(), EARLIER_ATTEMPT);
        }
        let job = self.state.job.as_ref();
        if let Some((job, staged)) = job.zip(staged).filter(|(job, it)| job.volume == it.uid) {
            return self.finish(job, staged);
        }
        let from = match &request.source {
            Source::Missing(reason) => {
                return (Next::Members, Phase::Pending, self.waiting(reason));
            }
            Source::Former(id, skipped) => Some((*id, self.former_volumes(*id, skipped))),
            _ => None,
        };
        if let Some(obstacle) = self.obstacle() {
            return obstacle;
        }
        let Some(staged) = staged else {
            return working(
                Next::Prepare(Box::new(self.stage())),
                "a PVC is created for the restored data",
            );
        };
        let mut source = None;
        if let Some((id, volumes)) = from {
            if let Some(unread) = volumes.iter().find(|volume| volume.last_entry.is_none()) {
                return self.read(unread);
            }
            source = newest(id, &volumes);
            if source.is_none() {
                return failure(&format!("no PVC has the data of the former cluster {id}"));
            }
        }
        let start =
            RestoreStep::StartJob { volume: staged.clone(), source: source.cloned().map(Box::new) };
        working(Next::Prepare(Box::new(job.map_or(start, delete_job))), "the restore Job starts")
    }

    /// Describes a request whose backup is missing or too large.
    fn waiting(&self, reason: &str) -> String {
        let Cluster { name, namespace, .. } = self.cluster;
        let end = self.deadline().map(|time| format!("; the request fails at {time}"));
        format!(
            "{reason}{}; to cancel it, run `kubectl -n {namespace} annotate qc {name} {RESTORE}-`",
            end.unwrap_or_default()
        )
    }

    /// Returns a running member whose PVC a user has deleted. Kubernetes keeps that PVC only until the pod ends.
    fn deleted_disk(&self) -> Option<Ordinal> {
        let Observed { claims, pods, .. } = self.observed;
        let runs = |ordinal| {
            pods.get(ordinal).is_some_and(|pod| {
                pod.is_running && !pod.is_terminating && pod.node_lost_since.is_none()
            })
        };
        let mut deleted = claims.iter().filter(|(_, it)| it.is_terminating && it.member.is_some());
        deleted.find(|(ordinal, _)| runs(*ordinal)).map(|(ordinal, _)| *ordinal)
    }

    /// Returns why the former data would be lost, or why the restored cluster could not start.
    fn obstacle(&self) -> Option<Verdict> {
        if let Some(ordinal) = self.deleted_disk() {
            let message = format!(
                "the PVC of {} was deleted, so its data is lost when the pod ends; raise `replicas`, so that other \
                 members copy the data first, or delete the pod to give up its data",
                self.cluster.pod_name(ordinal)
            );
            return Some((Next::Members, Phase::Pending, message));
        }
        let reason = if self.cluster.desired.is_refused {
            "the spec has a validation error"
        } else if !self.has_certificates {
            "the certificates of the members are missing"
        } else {
            return None;
        };
        Some((Next::Members, Phase::Pending, format!("{reason}; see the condition Ready")))
    }

    fn stage(&self) -> RestoreStep {
        let volumes = || self.inventory().volumes.iter();
        let newest = volumes().map(|volume| volume.generation).max().unwrap_or(0);
        // The status may have been lost since an earlier restore, so also use the revisions that the PVCs record.
        let restored = volumes().filter_map(|volume| Some(volume.origin.as_ref()?.min_revision));
        let seen = Some(self.state.highest_revision).filter(|revision| *revision > 0);
        let highest = restored.fold(seen.unwrap_or(UNKNOWN_REVISION), i64::max);
        RestoreStep::Stage {
            generation: newest.max(self.inventory().current()) + 1,
            min_revision: highest.saturating_add(RESTORED_REVISIONS.into()),
        }
    }

    fn finish(&self, job: &Job, staged: &Volume) -> Verdict {
        if let Some(remedy) = self.remedy() {
            return self.enlarge(staged, remedy);
        }
        match job.has_succeeded {
            None => running(job, &format!("a Job restores the data to {}", staged.name)),
            Some(false) => failure(job.message.as_deref().unwrap_or("the Job has failed")),
            Some(true) => self.obstacle().unwrap_or_else(|| {
                let commit = RestoreStep::Commit { volume: staged.clone() };
                // The commit may still fail, so the phase changes only when a later reconcile observes it.
                let message = commit.to_string();
                (Next::Do(Step::Switch(Box::new(commit))), Phase::Restoring, message)
            }),
        }
    }

    /// Replaces a staged PVC that was too small. The PVC goes before its Job, because only the Job shows why it must go.
    fn enlarge(&self, staged: &Volume, remedy: Remedy) -> Verdict {
        let next = match remedy {
            Remedy::Wait(advice) => return (Next::Members, Phase::Pending, self.waiting(&advice)),
            Remedy::Record { .. } => Next::Members,
            Remedy::Retry => {
                Next::Prepare(Box::new(RestoreStep::Discard { volume: staged.clone() }))
            }
        };
        (next, Phase::Restoring, format!("the backup needs a larger PVC than {}", staged.name))
    }

    // --- The way back ----------------------------------------------------------------------------------------------

    /// Returns the PVCs on which a member of a former cluster may have run.
    fn former_volumes(&self, id: Id, skipped: &[String]) -> Vec<&'a Volume> {
        let is_source = |volume: &&Volume| {
            let has_data = volume.has_served || volume.origin.is_some();
            let is_usable = !volume.is_terminating && !skipped.contains(&volume.name);
            volume.role == Role::Former(id) && has_data && is_usable
        };
        self.inventory().volumes.iter().filter(is_source).collect()
    }

    /// Lets a Job read the last Raft entry of a former PVC. Any PVC may have the latest writes, so only a user may
    /// decide to skip one.
    fn read(&self, volume: &Volume) -> Verdict {
        let work = format!("a Job reads {}", volume.name);
        let advice = format!(
            "if {0} is lost, add \"skipClaims\": [\"{0}\"] to the request; the writes that only this PVC has are then missing",
            volume.name
        );
        let step = match &self.state.job {
            None => RestoreStep::StartReading { volume: volume.clone() },
            Some(job) if job.volume != volume.uid => delete_job(job),
            Some(job) if job.has_succeeded.is_none() => {
                let (next, phase, message) = running(job, &work);
                return (next, phase, format!("{message}; {advice}"));
            }
            Some(job) => {
                let words = job.message.as_deref().unwrap_or("the Job has no result");
                match LastEntry::parse(words).filter(|_| job.has_succeeded == Some(true)) {
                    Some(entry) => RestoreStep::NoteEntry { volume: volume.clone(), entry },
                    None => return failure(&format!("{words}; {advice}")),
                }
            }
        };
        (Next::Prepare(Box::new(step)), Phase::Restoring, work)
    }

    // --- After the commit ------------------------------------------------------------------------------------------

    /// Moves the cluster to the current generation. Once the members are told to stop, the request no longer matters.
    fn switch(&self) -> Option<Verdict> {
        let inventory = self.inventory();
        if inventory.running() != inventory.current() {
            return Some(self.stop());
        }
        let may_set_aside = self.observed.set.is_none() && inventory.owns_current();
        let unused = inventory.restored().filter(|(volume, _)| !volume.has_served);
        let former = inventory.live().find(|volume| volume.generation < inventory.current());
        // A recovery may have changed the ID since the commit.
        let id = unused.and_then(|(_, origin)| inventory.recorded_id.or(origin.replaces));
        if let Some((volume, cluster)) = former.zip(id).filter(|_| may_set_aside) {
            return Some(stopping(RestoreStep::SetAside { volume: volume.clone(), cluster }));
        }
        if !inventory.is_starting() {
            return None;
        }
        let next = if self.observed.recovery.is_some() {
            Next::Do(Step::EndRecovery)
        } else if self.observed.founding.seed_exists {
            Next::Do(Step::DeleteSeed)
        } else {
            self.clean_up()
        };
        let message = match self.cluster.desired.hibernated {
            true => "the restored cluster starts once `hibernated` is false".to_owned(),
            false => format!("the first member starts on the restored data{}", self.exit()),
        };
        Some((next, Phase::Starting, message))
    }

    /// Describes how a user leaves a restore whose first member cannot start. Without its PVC, the restore has ended.
    fn exit(&self) -> String {
        let inventory = self.inventory();
        let former = inventory.former_clusters().pop();
        let Some(((volume, _), id)) = inventory.restored().zip(former) else {
            return String::new();
        };
        if !self.observed.pods.get(&volume.ordinal).is_some_and(|pod| is_overdue(pod, self.now)) {
            return String::new();
        }
        format!(
            "; if it cannot, delete the PVC {claim} and its pod by `kubectl -n {namespace} delete pvc/{claim} pod/{pod} \
             --wait=false`, and then request a restore with `formerCluster: '{id}'`",
            claim = volume.name,
            namespace = self.cluster.namespace,
            pod = self.cluster.pod_name(volume.ordinal)
        )
    }

    fn stop(&self) -> Verdict {
        let set = self.observed.set.as_ref();
        if set.is_some_and(|set| set.replicas > 0) {
            if let Some(step) = self.revoke() {
                let message = step.to_string();
                return (Next::Do(Step::Switch(Box::new(step))), Phase::Restoring, message);
            }
            let step = self.end_outvoted_pod();
            let stop = Next::Do(Step::SetReplicas { replicas: 0 });
            return step.map_or((stop, Phase::Stopping, "the members stop".to_owned()), stopping);
        }
        let mut ordinals = self.observed.pods.keys();
        if let Some(step) = ordinals.find_map(|ordinal| self.end_pod(*ordinal)) {
            return stopping(step);
        }
        // The StatefulSet controller creates no more pods once it has observed zero replicas.
        if self.observed.pods.is_empty() && set.is_some_and(|set| set.is_current) {
            return stopping(RestoreStep::DeleteSet);
        }
        let lost = self.observed.pods.iter().find(|(_, pod)| pod.node_lost_since.is_some());
        let message = lost.map_or("the members stop".to_owned(), |(ordinal, _)| {
            format!(
                "the node of {0} is lost, so the pod may still serve; it is deleted after repair.after, or, if you \
                 know that the node is off, by `kubectl -n {1} delete pod {0} --force`",
                self.cluster.pod_name(*ordinal),
                self.cluster.namespace
            )
        });
        (Next::Wait, Phase::Stopping, message)
    }

    /// Revokes a commit if the former cluster still runs, and the reasons for the commit no longer hold. The commit may
    /// be old: the operator may have been down, or an operator of release 0.2 may have restarted the former members.
    ///
    /// The former cluster runs on a live generation, so no StatefulSet has mounted the restored PVC yet.
    fn revoke(&self) -> Option<RestoreStep> {
        let inventory = self.inventory();
        let (volume, origin) = inventory.restored()?;
        let is_unused = !volume.has_served
            && inventory.live().any(|it| it.generation == inventory.running() && it.has_served);
        let is_withdrawn = self.state.request.as_ref().is_none_or(|it| it.text != origin.request);
        (is_unused && (is_withdrawn || self.is_outrun(origin) || self.deleted_disk().is_some()))
            .then(|| RestoreStep::Revoke { volume: volume.clone() })
    }

    /// Force-deletes a pod on a lost node without waiting, if the members that respond are a quorum.
    ///
    /// The pod's process may keep running behind a partition. That is safe because it belongs to a minority, which can
    /// acknowledge no write once the other members have stopped.
    fn end_outvoted_pod(&self) -> Option<RestoreStep> {
        let observed = self.observed;
        let answering = observed.voters().filter(|voter| observed.is_healthy(voter)).count();
        let has_majority = observed.has_quorum && answering >= quorum(observed.voters().count());
        let (ordinal, pod) = observed.pods.iter().find(|(ordinal, pod)| {
            // A pod that was created after the loss of the node never ran there. It replaces a pod that this rule
            // deleted.
            let ran_there = pod.node_lost_since.is_some_and(|since| pod.created_at < since);
            has_majority && ran_there && !observed.reports.contains_key(ordinal)
        })?;
        Some(RestoreStep::EndPod { ordinal: *ordinal, uid: pod.uid.clone(), is_forced: true })
    }

    /// Force-deletes a pod that does not terminate by itself.
    ///
    /// Pods on lost nodes may still be a quorum behind a partition. So a forced deletion needs the same evidence as
    /// `recover-quorum`: a user's request, and a node that has been lost for `repair.after`. After the deletion, the
    /// Services no longer route to the pod.
    fn end_pod(&self, ordinal: Ordinal) -> Option<RestoreStep> {
        let pod = self.observed.pods.get(&ordinal)?;
        let after = SignedDuration::try_from(self.cluster.desired.repair_after);
        let after = after.unwrap_or(SignedDuration::MAX);
        let is_forced = !self.observed.reports.contains_key(&ordinal)
            && pod.node_lost_since.is_some_and(|since| self.now.duration_since(since) > after);
        let is_orphan = self.observed.set.is_none() && !pod.is_terminating;
        (is_forced || is_orphan).then(|| RestoreStep::EndPod {
            ordinal,
            uid: pod.uid.clone(),
            is_forced,
        })
    }
}

/// Returns the PVC with the newest Raft log. Each acknowledged write is on a majority of the members, so that log has
/// all of them (Raft thesis, section 3.6.1). A PVC from before a recovery has another cluster ID.
fn newest<'a>(cluster: Id, volumes: &[&'a Volume]) -> Option<&'a Volume> {
    let position = |volume: &Volume| {
        volume.last_entry.filter(|it| it.cluster == cluster).map(|it| (it.term, it.index))
    };
    volumes.iter().copied().filter(|it| position(it).is_some()).max_by_key(|it| position(it))
}

fn delete_job(job: &Job) -> RestoreStep {
    RestoreStep::DeleteJob { uid: job.uid.clone() }
}

fn running(job: &Job, work: &str) -> Verdict {
    let remark = job.message.as_ref().map(|remark| format!(": {remark}")).unwrap_or_default();
    (Next::Members, Phase::Restoring, format!("{work}{remark}"))
}

fn failure(reason: &str) -> Verdict {
    let message = format!(
        "{reason}; the cluster is unchanged; to try again, correct the request or give it a new \"attempt\""
    );
    (Next::Members, Phase::Failed, message)
}

fn stopping(step: RestoreStep) -> Verdict {
    let message = step.to_string();
    (Next::Do(Step::Switch(Box::new(step))), Phase::Stopping, message)
}

fn is_overdue(pod: &Pod, now: Timestamp) -> bool {
    !pod.is_ready && now.duration_since(pod.created_at).as_secs() > START_S_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::inventory::Shortage;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::observed::{Claim, Disk, Set};
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::sizing::tests::growing;
    use crate::values::hash;

    const ID: Option<Id> = Some(Id(0xa));

    /// Returns a cluster with one member and a request. A Job has filled a PVC that has the given role.
    fn filled(role: Role) -> (Observed, Replacement) {
        let text = String::new;
        let pod = Pod {
            uid: text(),
            template: text(),
            created_at: Timestamp::UNIX_EPOCH,
            is_running: true,
            is_ready: true,
            is_terminating: false,
            disk: Disk::Fine,
            node_lost_since: None,
            node: None,
            tag: None,
            obstacle: None,
        };
        let claim =
            Claim { uid: text(), foreign: None, member: ID, tag: None, is_terminating: false };
        let observed = Observed {
            cluster_id: ID,
            set: Some(Set {
                replicas: 1,
                template: text(),
                settled_template: None,
                is_current: true,
            }),
            pods: [(0, pod)].into(),
            claims: [(0, claim)].into(),
            ..Observed::default()
        };
        let origin = Some(Origin { request: "r".to_owned(), replaces: ID, min_revision: 1 << 30 });
        let own = Volume { is_own: true, ..Volume::default() };
        let name = "restored1-demo-0".to_owned();
        let restored = Volume { name, generation: 1, role, origin, ..own.clone() };
        let volumes = vec![Volume { has_served: true, ..own }, restored];
        let state = Replacement {
            inventory: Inventory { volumes, of_set: Some(0), of_pods: Some(0), recorded_id: ID },
            request: Some(Request { text: "r".to_owned(), replaces: ID, source: Source::Backup }),
            job: Some(Job { has_succeeded: Some(true), ..Job::running(text(), text()) }),
            reported: None,
            highest_revision: 1,
        };
        (observed, state)
    }

    fn verdict(observed: &Observed, state: &Replacement) -> Verdict {
        let (cluster, now) = (&validate(&object(), Limits::default()), Timestamp::UNIX_EPOCH);
        let (next, status) = Rules { cluster, observed, state, has_certificates: true, now }.next();
        let RestoreStatus { phase, message, .. } = status.unwrap();
        (next, phase, message)
    }

    #[test]
    fn deleted_claim_keeps_its_member_running() {
        let (mut observed, staged) = filled(Role::Staged);
        observed.claims.get_mut(&0).unwrap().is_terminating = true;
        assert!(matches!(verdict(&observed, &staged), (Next::Members, Phase::Pending, _)));
        let committed = verdict(&observed, &filled(Role::Live).1);
        assert!(
            matches!(committed.0, Next::Do(Step::Switch(ref step)) if matches!(**step, RestoreStep::Revoke { .. }))
        );
        observed.pods.clear();
        assert!(matches!(
            verdict(&observed, &staged).0,
            Next::Do(Step::Switch(ref step)) if matches!(**step, RestoreStep::Commit { .. })
        ));
    }

    #[test]
    fn failure_outlasts_the_status() {
        let (observed, mut state) = filled(Role::Staged);
        state.inventory.volumes[0].failed_requests.push(hash(&"r".into()));
        assert!(matches!(verdict(&observed, &state), (Next::Members, Phase::Failed, _)));
    }

    #[test]
    fn request_waits_an_hour_for_its_backup() {
        let (observed, mut state) = filled(Role::Staged);
        state.inventory.volumes.pop();
        state.job = None;
        let cluster = &validate(&object(), Limits::default());
        let missing = Source::Missing("no backup".to_owned());
        let mut at = |second, text: &str, source: &Source| {
            let source = source.clone();
            state.request = Some(Request { text: text.to_owned(), replaces: ID, source });
            let now = Timestamp::from_second(second).unwrap();
            let rules =
                Rules { cluster, observed: &observed, state: &state, has_certificates: true, now };
            let (next, status) = rules.next();
            state.reported.clone_from(&status);
            let RestoreStatus { phase, deadline, .. } = status.unwrap();
            (phase, deadline.map(|time| time.0.as_second()), matches!(next, Next::Members))
        };
        assert_eq!(at(0, "first", &missing), (Phase::Pending, Some(3600), true));
        assert_eq!(at(3599, "first", &missing), (Phase::Pending, Some(3600), true));
        assert_eq!(at(3600, "first", &missing), (Phase::Failed, None, true));
        assert_eq!(at(3601, "first", &Source::Backup), (Phase::Failed, None, true));

        assert_eq!(at(4000, "second", &missing), (Phase::Pending, Some(7600), true));
        assert_eq!(at(7599, "second", &Source::Backup), (Phase::Restoring, None, false));
        assert_eq!(at(9000, "second", &Source::Backup), (Phase::Restoring, None, false));

        at(10_000, "while the operator is down", &missing);
        let late = at(90_000, "while the operator is down", &Source::Backup);
        assert_eq!(late, (Phase::Failed, None, true));
    }

    #[test]
    fn large_backup_gets_a_new_claim_or_waits_an_hour_for_the_spec() {
        let (observed, mut state) = filled(Role::Staged);
        let shortage = Some(Shortage::Quota { data_bytes: 3 << 30 });
        state.job = Some(Job { has_succeeded: Some(false), shortage, ..state.job.unwrap() });
        let mut at = |second, size, max_size| {
            let cluster = &validate(&growing(size, max_size), Limits::default());
            let now = Timestamp::from_second(second).unwrap();
            let rules =
                Rules { cluster, observed: &observed, state: &state, has_certificates: true, now };
            let (next, status) = rules.next();
            state.reported.clone_from(&status);
            let step = match next {
                Next::Prepare(step) => Some(*step),
                Next::Members => None,
                Next::Do(_) | Next::Wait => panic!("the members must go on serving"),
            };
            (status.unwrap().phase, step)
        };
        assert_eq!(at(0, "1Gi", None), (Phase::Pending, None));
        assert_eq!(at(10, "1Gi", Some("100Gi")), (Phase::Restoring, None));
        let retry = at(20, "20Gi", None);
        assert!(
            matches!(retry.1, Some(RestoreStep::Discard { volume }) if volume.role == Role::Staged)
        );
        assert_eq!(at(30, "1Gi", None), (Phase::Pending, None));
        assert_eq!(at(3630, "20Gi", None), (Phase::Failed, None));
    }

    #[test]
    fn withdrawn_request_stops_no_member() {
        let (mut observed, mut state) = filled(Role::Live);
        assert!(matches!(
            verdict(&observed, &state).0,
            Next::Do(Step::SetReplicas { replicas: 0 })
        ));
        state.request = None;
        assert!(matches!(
            verdict(&observed, &state).0,
            Next::Do(Step::Switch(ref step)) if matches!(**step, RestoreStep::Revoke { .. })
        ));
        observed.set.as_mut().unwrap().replicas = 0;
        assert!(matches!(verdict(&observed, &state), (Next::Wait, Phase::Stopping, _)));
    }

    #[test]
    fn unknown_revision_gets_a_larger_bump() {
        let (observed, mut state) = filled(Role::Staged);
        state.inventory.volumes.pop();
        state.job = None;
        for (seen, expected) in [(7, 1_000_000_007), (0, 3_000_000_000)] {
            state.highest_revision = seen;
            let stage = RestoreStep::Stage { generation: 1, min_revision: expected };
            assert!(matches!(verdict(&observed, &state).0, Next::Prepare(step) if *step == stage));
        }
    }

    #[test]
    fn named_exit_leads_back_from_starting() {
        let (mut observed, mut state) = filled(Role::Live);
        state.job = None;
        state.inventory.volumes[0].role = Role::Former(Id(0xa));
        (state.inventory.of_set, state.inventory.of_pods) = (Some(1), Some(1));
        observed.pods.get_mut(&0).unwrap().is_ready = false;
        assert!(!verdict(&observed, &state).2.contains("PVC"), "a healthy start needs no exit");
        observed.pods.get_mut(&0).unwrap().created_at = Timestamp::from_second(-121).unwrap();
        let (_, phase, message) = verdict(&observed, &state);
        assert_eq!(phase, Phase::Starting);
        assert!(message.contains("PVC restored1-demo-0") && message.contains("formerCluster: 'a'"));
        assert!(message.contains("pvc/restored1-demo-0 pod/demo-0 --wait=false`"), "{message}");

        // The StatefulSet creates an empty PVC in place of the deleted one.
        state.inventory.volumes[1].origin = None;
        let source = Source::Former(Id(0xa), Vec::new());
        state.request = Some(Request { text: "back".to_owned(), replaces: ID, source });
        assert_eq!(state.inventory.cluster_id(), ID);
        let (next, ..) = verdict(&observed, &state);
        assert!(
            matches!(next, Next::Prepare(ref step) if matches!(**step, RestoreStep::Stage { generation: 2, .. }))
        );
    }
}
