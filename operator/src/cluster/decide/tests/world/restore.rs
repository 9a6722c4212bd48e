//! Restores under the same name: the PVCs of other generations, the Job, the steps, and their invariants.

use std::collections::{BTreeMap, BTreeSet};

use super::{Data, Seen, SimClaim, SimMember, World};
use crate::api::v1alpha1::{Phase, RestoreStatus};
use crate::cluster::decide::members::plan;
use crate::cluster::decide::step::{Plan, RestoreStep, Step};
use crate::cluster::inventory::{
    Generation, Inventory, Job, LastEntry, Origin, Replacement, Request, Role, Source, Volume,
};
use crate::cluster::observed::{Claim, Id, Observed, Ordinal};

/// More than half of the distance by which a restore raises the revision.
const BURST: i64 = 600_000_000;

#[derive(Debug, Default)]
pub(crate) struct Restores {
    /// The generation of `World::claims`.
    generation: Generation,
    /// The PVCs of all other generations.
    others: BTreeMap<(Generation, Ordinal), SimClaim>,
    job: Option<Job>,
    /// The request of the Job.
    job_request: String,
    pub(crate) reported: Option<RestoreStatus>,
    /// The ID that stays in the status until the restored cluster answers.
    replaced_id: Option<Id>,
    /// The highest revision that clients have seen, and the highest that the operator has seen.
    revision: i64,
    noted_revision: i64,
    /// The data of each PVC at the time when the members left it.
    left: BTreeMap<u64, Data>,
    /// The requests that have replaced a cluster.
    done: BTreeSet<String>,
    /// All requests so far, which a tool may put back.
    history: Vec<Request>,
}

fn volume(generation: Generation, ordinal: Ordinal, claim: &SimClaim) -> Volume {
    let mut volume = claim.volume.clone();
    volume.name = format!("{generation}-{ordinal}");
    volume.uid = claim.uid.to_string();
    (volume.generation, volume.ordinal) = (generation, ordinal);
    volume.is_own = !matches!(volume.role, Role::Former(_));
    volume.is_terminating = claim.is_terminating;
    volume.has_served = claim.noted.is_some();
    volume
}

impl World {
    // --- The operator's view ---------------------------------------------------------------------------------------

    pub(super) fn inventory(&self) -> Inventory {
        let Restores { generation, others, replaced_id, .. } = &self.restores;
        let running = self.claims.iter().map(|(at, claim)| volume(*generation, *at, claim));
        let others = others.iter().map(|((generation, at), claim)| volume(*generation, *at, claim));
        Inventory {
            volumes: running.chain(others).collect(),
            of_set: self.set.as_ref().map(|_| *generation),
            of_pods: (!self.pods.is_empty()).then_some(*generation),
            recorded_id: self.cluster_id.or(*replaced_id),
        }
    }

    pub(super) fn replacement(&self) -> Replacement {
        Replacement {
            inventory: self.inventory(),
            request: self.requests.restore.clone(),
            job: self.restores.job.clone(),
            reported: self.restores.reported.clone(),
            highest_revision: self.restores.noted_revision,
        }
    }

    pub(crate) fn is_switching(&self) -> bool {
        !self.restores.others.is_empty() && self.inventory().current() != self.restores.generation
    }

    /// Returns whether a restore has nothing left to do.
    pub(super) fn is_restore_over(&self) -> bool {
        let reported = self.restores.reported.as_ref().filter(|it| it.phase.is_final());
        let is_kept = |claim: &SimClaim| matches!(claim.volume.role, Role::Former(_));
        let is_clean = self.restores.job.is_none() && self.restores.others.values().all(is_kept);
        match &self.requests.restore {
            None => is_clean,
            Some(request) => reported.is_some_and(|it| {
                it.request == request.text && (is_clean || it.phase == Phase::Failed)
            }),
        }
    }

    // --- Steps -----------------------------------------------------------------------------------------------------

    /// Returns a PVC, unless it has changed since it was read.
    fn unchanged(&mut self, read: &Volume) -> Option<&mut SimClaim> {
        let claim = self.restores.others.get_mut(&(read.generation, read.ordinal))?;
        (volume(read.generation, read.ordinal, claim) == *read).then_some(claim)
    }

    pub(crate) fn take_restore_step(&mut self, step: &RestoreStep, seen: &Seen) {
        assert!(!seen.requests.is_paused, "{step:?} in a paused cluster");
        match step {
            RestoreStep::Stage { generation, min_revision } => {
                self.stage(*generation, *min_revision, seen);
            }
            RestoreStep::StartReading { volume } => self.start_job(volume, seen),
            RestoreStep::StartJob { volume, source } => {
                source.iter().for_each(|source| self.check_source(source));
                self.start_job(volume, seen);
            }
            RestoreStep::NoteEntry { volume, entry } => {
                self.unchanged(volume)
                    .into_iter()
                    .for_each(|it| it.volume.last_entry = Some(*entry));
            }
            RestoreStep::DeleteJob { uid } => {
                drop(self.restores.job.take_if(|job| job.uid == *uid))
            }
            RestoreStep::Discard { volume } => {
                if self.unchanged(volume).is_some() {
                    self.restores.others.remove(&(volume.generation, volume.ordinal));
                }
            }
            RestoreStep::Commit { volume } => {
                let Some(claim) = self.unchanged(volume) else { return };
                assert_ne!(claim.data, Data::Empty, "members stop for a PVC without data");
                claim.volume.role = Role::Live;
                let replaces = claim.volume.origin.as_ref().and_then(|origin| origin.replaces);
                assert_eq!(replaces, seen.observed.cluster_id, "another cluster is replaced");
            }
            RestoreStep::Revoke { volume } => {
                self.unchanged(volume).into_iter().for_each(|it| it.volume.role = Role::Staged);
            }
            RestoreStep::EndPod { ordinal, uid, is_forced } => {
                self.end_pod(*ordinal, uid, *is_forced, seen);
            }
            RestoreStep::DeleteSet => {
                drop(self.set.take_if(|set| seen.observed.set.as_ref() == Some(set)))
            }
            RestoreStep::SetAside { volume, cluster } => {
                let request = self.claims[&0].volume.origin.clone().map(|origin| origin.request);
                let Some(claim) = self.unchanged(volume) else { return };
                (claim.volume.role, claim.volume.replaced_by) = (Role::Former(*cluster), request);
            }
        }
        self.follow_generation();
    }

    fn stage(&mut self, generation: Generation, min_revision: i64, seen: &Seen) {
        let request = seen.requests.restore.as_ref().expect("a request causes the step");
        let mut origin = Origin::default();
        origin.request.clone_from(&request.text);
        (origin.replaces, origin.min_revision) = (request.replaces, min_revision);
        let mut claim = SimClaim { uid: self.uid(), ..SimClaim::default() };
        (claim.volume.role, claim.volume.origin) = (Role::Staged, Some(origin));
        if generation != self.restores.generation || !self.claims.contains_key(&0) {
            self.restores.others.entry((generation, 0)).or_insert(claim);
        }
    }

    fn start_job(&mut self, volume: &Volume, seen: &Seen) {
        if self.restores.job.is_none() {
            self.restores.job = Some(Job::running(self.uid().to_string(), volume.uid.clone()));
            let request = seen.requests.restore.as_ref().expect("a request causes the step");
            self.restores.job_request.clone_from(&request.text);
        }
    }

    fn end_pod(&mut self, ordinal: Ordinal, uid: &str, is_forced: bool, seen: &Seen) {
        let since = seen.observed.pods[&ordinal].node_lost_since;
        let is_overdue = since.is_some_and(|since| since + self.wanted.repair_after < self.now);
        let is_outvoted = since.is_some() && seen.observed.has_quorum;
        assert!(!is_forced || is_overdue || is_outvoted, "a quorum may go on: {self:#?}");
        if let Some(pod) = self.pods.get_mut(&ordinal).filter(|pod| pod.uid.to_string() == uid) {
            pod.is_terminating = true;
            self.pods.retain(|at, _| !is_forced || *at != ordinal);
        }
    }

    // --- Time ------------------------------------------------------------------------------------------------------

    /// Lets clients write, and the Job work.
    pub(super) fn advance_restore(&mut self) {
        self.restores.revision += i64::from(self.has_quorum());
        if self.members().any(|member| self.is_up(member)) {
            self.restores.noted_revision = self.restores.revision;
        }
        if self.restores.job.as_ref().is_some_and(|job| job.has_succeeded.is_none())
            && self.rng.bool()
        {
            self.end_job();
        }
        self.follow_generation();
        let kept = |uid: &u64| self.restores.others.values().find(|claim| claim.uid == *uid);
        for (uid, data) in &self.restores.left {
            let is_kept = kept(uid).is_some_and(|it| it.data == *data && !it.is_terminating);
            assert!(is_kept, "the former PVC {uid} has lost its data: {self:#?}");
        }
    }

    fn end_job(&mut self) {
        let (cluster, id) = (Id(self.uid()), Id(self.uid()));
        let Restores { job, job_request, others, .. } = &mut self.restores;
        let job = job.as_mut().expect("the caller found the Job");
        let found = others.iter_mut().find(|(_, claim)| claim.uid.to_string() == job.volume);
        let Some(((_, ordinal), claim)) = found else { return };
        job.has_succeeded = Some(false);
        if matches!(claim.volume.role, Role::Former(_)) {
            if let Data::Of { cluster, .. } = claim.data {
                let index = u8::from(self.newest_log == Some(*ordinal));
                (job.has_succeeded, job.message) =
                    (Some(true), Some(format!("{cluster} 1 {index}")));
            }
        } else if claim.data == Data::Empty && !job_request.contains("corrupt") {
            (job.has_succeeded, claim.data) = (Some(true), Data::Of { cluster, member: id });
            let (is_learner, has_started, is_copy) = (false, true, false);
            self.members.push(SimMember {
                cluster,
                id,
                ordinal: 0,
                is_learner,
                has_started,
                is_copy,
            });
        }
    }

    /// Gives the next pods the PVCs that the operator would name in their StatefulSet.
    fn follow_generation(&mut self) {
        if self.restores.others.is_empty() {
            return;
        }
        let (former, running) = (self.restores.generation, self.inventory().running());
        if running != former {
            assert!(self.set.is_none() && self.pods.is_empty(), "two clusters run: {self:#?}");
            let claim = self.restores.others.remove(&(running, 0)).expect("a restore filled a PVC");
            let origin = claim.volume.origin.clone().expect("a restore filled the PVC");
            assert!(
                origin.min_revision > self.restores.revision,
                "the revision goes back: {self:#?}"
            );
            assert!(self.restores.done.insert(origin.request), "a request acts twice: {self:#?}");
            (self.restores.generation, self.restores.revision) = (running, origin.min_revision);
            let left = std::mem::replace(&mut self.claims, [(0, claim)].into());
            for (ordinal, claim) in left.into_iter().filter(|(_, claim)| !claim.is_terminating) {
                self.restores.left.insert(claim.uid, claim.data);
                self.restores.others.insert((former, ordinal), claim);
            }
        }
        if self.inventory().is_starting() {
            self.restores.replaced_id = self.cluster_id.take().or(self.restores.replaced_id);
        }
    }

    // --- Invariants ------------------------------------------------------------------------------------------------

    /// The way back must take the PVC with the last writes.
    fn check_source(&self, source: &Volume) {
        let Role::Former(id) = source.role else { panic!("{source:?} is in use") };
        let has_data = |ordinal| {
            let claim = self.restores.others.get(&(source.generation, ordinal));
            claim.is_some_and(|it| {
                matches!(it.data, Data::Of { cluster, .. } if cluster == id) && it.noted.is_some()
            })
        };
        let newest = self.newest_log.filter(|ordinal| has_data(*ordinal));
        assert!(newest.is_none_or(|newest| newest == source.ordinal), "writes are lost: {self:#?}");
        assert_eq!(source.last_entry.map(|LastEntry { cluster, .. }| cluster), Some(id));
    }

    /// Release 0.2 has the same rules for members, but sees only generation 0. It must not use or delete a former PVC.
    pub(crate) fn check_rolled_back_operator(&self, seen: &Seen) {
        let first = self.restores.others.range((0, 0)..(1, 0));
        let former = first.filter(|(_, claim)| claim.volume.role != Role::Live);
        let claim = |claim: &SimClaim| Claim {
            uid: claim.uid.to_string(),
            foreign: Some("former".to_owned()),
            member: claim.noted,
            tag: claim.noted_tag.clone(),
            is_terminating: false,
        };
        let claims: BTreeMap<_, _> = former.map(|((_, at), it)| (*at, claim(it))).collect();
        if !claims.is_empty() {
            let old = plan(&seen.wanted, &Observed { claims, ..seen.observed.clone() }, self.now);
            let harms = matches!(old, Plan::Do(Step::DeleteClaim { .. } | Step::CreateSet { .. }));
            assert!(!harms, "release 0.2 would take {old:?}: {self:#?}");
        }
    }

    // --- Users and faults ------------------------------------------------------------------------------------------

    /// Asks for a restore of the present cluster. The Job fails if `name` contains `corrupt`.
    pub(crate) fn ask_restore(&mut self, name: &str, source: Source) {
        let request = Request {
            text: format!("{name} {}", self.restores.history.len()),
            replaces: self.inventory().recorded_id.or(Some(Id(0))),
            source,
        };
        self.restores.history.push(request.clone());
        self.requests.restore = Some(request);
    }

    /// Lets clients write very much while no operator takes a step.
    pub(crate) fn burst(&mut self) {
        if self.has_quorum() {
            self.restores.revision += BURST;
            self.restores.noted_revision = self.restores.revision;
        }
    }

    pub(crate) fn disturb_restore(&mut self) {
        match self.rng.u32(..100) {
            0..3 => self.ask_restore("backup", Source::Backup),
            3 => self.ask_restore("corrupt", Source::Backup),
            4..7 => {
                let roles = self.restores.others.values().map(|claim| claim.volume.role);
                if let Some(Role::Former(id)) = self.rng.choice(roles) {
                    self.ask_restore("back", Source::Former(id, Vec::new()));
                }
            }
            7 => self.requests.restore = None,
            8 => self.requests.restore = self.rng.choice(&self.restores.history).cloned(),
            9 => self.restores.job = None,
            10 => self.restores.others.retain(|_, claim| claim.volume.role != Role::Staged),
            // A rolled-back operator drops these fields of the status.
            11 => self.restores.reported = None,
            12 if self.restores.left.is_empty() => self.newest_log = Some(self.rng.u32(..3)),
            13..15 if !self.is_switching() => self.burst(),
            _ => {}
        }
    }
}
