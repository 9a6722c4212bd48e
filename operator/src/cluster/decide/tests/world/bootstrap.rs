//! `bootstrap.fromNewest`: the target, the Job, the loss of the namespace, and their invariants.

use super::{CLUSTER, Data, Requests, Seen, SimClaim, World};
use crate::api::v1alpha1::{BootstrapStatus, Snapshot};
use crate::cluster::decide::bootstrap::{Attempt, AttemptState, Bootstrap, Setting};
use crate::cluster::decide::step::Plan;
use crate::cluster::observed::{Id, Restore};
use k8s_openapi::jiff::Timestamp;
use quorate_proto::jobs::{Fault, Report};
use serde_json::json;

/// The reason why a Job does not succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Problem {
    Doubt,
    /// The archive of the original grows.
    Growth,
    Unreadable,
    /// The pod does not start.
    MissingSecret,
}

#[derive(Debug, Default)]
pub(crate) struct Starts {
    pub(crate) problem: Option<Problem>,
    pub(crate) reported: Option<BootstrapStatus>,
    /// The plan that the conditions describe.
    pub(crate) described: Option<Plan>,
    /// The creation time of each Job of this cluster object.
    pub(crate) attempts: Vec<Timestamp>,
    has_backup: bool,
    /// Whether a reconcile that has written the status has read a report of growth.
    knows_original: bool,
    job: Option<SimJob>,
    /// The UID of the PVC that a Job has filled.
    filled: Option<u64>,
    /// The UID of the PVC that a Job of `fromBackup` has filled with an outdated backup.
    pub(super) outdated: Option<u64>,
}

#[derive(Debug)]
struct SimJob {
    source: Box<Snapshot>,
    asks: bool,
    state: AttemptState,
}

impl Seen {
    pub(crate) fn start_status(&self, plan: &Plan) -> Option<BootstrapStatus> {
        self.bootstrap.next_status(&CLUSTER, &self.observed, plan)
    }
}

impl World {
    // --- The operator ----------------------------------------------------------------------------------------------

    pub(super) fn bootstrap(&self) -> Bootstrap {
        let source = self.requests.from_newest.as_ref().map(|prefix| {
            let target = json!({"s3": {"bucket": "b", "prefix": prefix}});
            let target = serde_json::from_value(target).expect("the target is complete");
            Box::new(Snapshot { name: self.requests.choice.clone().unwrap_or_default(), target })
        });
        let attempt = self.starts.job.as_ref().map(|job| {
            let prefix = job.source.target.s3.as_ref().map_or("", |s3| &s3.prefix);
            let target = format!("s3://b/{prefix}").trim_end_matches('/').to_owned();
            let mut attempt = Attempt::new(target, job.state.clone());
            attempt.is_outdated = Some(&job.source) != source.as_ref();
            attempt.is_chosen = !job.source.name.is_empty();
            attempt
        });
        Bootstrap {
            setting: source.map_or(Setting::Absent, Setting::Usable),
            attempt,
            reported: self.starts.reported.clone(),
            ..Bootstrap::default()
        }
    }

    pub(crate) fn report_start(&mut self, seen: &Seen, plan: &Plan) {
        let status = seen.start_status(plan);
        let described =
            seen.bootstrap.described_plan(&CLUSTER, &seen.observed, plan, status.as_ref());
        self.starts.described = Some(described);
        self.starts.reported = status;
        if let Some(Attempt { state: AttemptState::Failed(_, report), .. }) =
            &seen.bootstrap.attempt
        {
            self.starts.knows_original |= report.is_growing;
        }
    }

    /// Deletes the earlier Job, or creates the PVC and the Job. The operator may stop between those two.
    pub(super) fn start_attempt(&mut self, source: &Snapshot) {
        let has_started = self.set.is_some() || self.cluster_id.is_some() || self.seed_exists;
        assert!(!has_started, "a second bootstrap begins: {self:#?}");
        if self.starts.job.take().is_some() {
            return;
        }
        if !self.claims.contains_key(&0) {
            let uid = self.uid();
            self.claims.insert(0, SimClaim { uid, ..SimClaim::default() });
            if self.rng.bool() {
                return;
            }
        }
        let source = Box::new(source.clone());
        let asks = self.starts.reported.as_ref().is_some_and(|status| status.original_seen);
        self.starts.job = Some(SimJob { source, asks, state: AttemptState::Running });
        self.starts.attempts.push(self.now);
    }

    pub(super) fn check_seed(&self, seen: &Seen) {
        let is_automatic = seen.requests.from_newest.is_some() || !self.starts.attempts.is_empty();
        assert!(!is_automatic, "a cluster starts empty without a Job: {self:#?}");
    }

    /// Checks the first PVC of a new StatefulSet, and deletes the Job unless the operator stops before that.
    pub(super) fn end_attempt(&mut self, seen: &Seen) {
        if self.starts.attempts.is_empty() || seen.observed.cluster_id.is_some() {
            return;
        }
        assert_eq!(seen.observed.founding.restore, Some(Restore::Done), "{self:#?}");
        let filled = self.starts.filled.map(|uid| uid.to_string());
        let is_filled = Some(&seen.observed.claims[&0].uid) == filled.as_ref();
        assert!(is_filled, "members start on a PVC that no Job has filled: {self:#?}");
        let is_killed = self.rng.bool();
        self.starts.job.take_if(|_| !is_killed);
    }

    // --- The Job ---------------------------------------------------------------------------------------------------

    /// Does what `quorate snapshot resume` does.
    pub(super) fn advance_attempt(&mut self) {
        self.starts.has_backup |= self.has_quorum();
        let is_active =
            |job: &&SimJob| matches!(job.state, AttemptState::Running | AttemptState::Stuck(_));
        let Some(job) = self.starts.job.as_ref().filter(is_active) else { return };
        let choice = job.source.name.clone();
        if self.rng.bool() {
            return;
        }
        let failure = |fault, candidates: &[&str]| {
            let mut report = Report::failure(fault, "error: no state was restored");
            report.candidates = candidates.iter().map(|id| (*id).to_owned()).collect();
            report.is_growing =
                fault == Fault::Doubt && self.starts.problem == Some(Problem::Growth);
            AttemptState::Failed(self.now, report)
        };
        let state = match (self.claims.get(&0), self.starts.problem) {
            (None, _) | (_, Some(Problem::MissingSecret)) => AttemptState::Stuck(String::new()),
            (Some(claim), _) if claim.data != Data::Empty => failure(Fault::Other, &[]),
            (_, Some(Problem::Unreadable)) => failure(Fault::Denied, &[]),
            (_, problem) if choice.is_empty() && (problem.is_some() || job.asks) => {
                failure(Fault::Doubt, &["a.db", "b.db"])
            }
            _ => AttemptState::Succeeded(self.fill(choice)),
        };
        self.starts.job.as_mut().expect("the Job was found above").state = state;
    }

    fn fill(&mut self, choice: String) -> Report {
        assert!(self.members.is_empty(), "a second cluster forms: {self:#?}");
        assert!(
            !self.starts.knows_original || !choice.is_empty(),
            "a copy starts by itself: {self:#?}"
        );
        let id = Id(self.uid());
        self.form(0, id);
        self.starts.filled = Some(self.claims[&0].uid);
        Report {
            revision: Some(1),
            source: match choice.as_str() {
                "" => self.starts.has_backup.then(|| "newest.db".to_owned()),
                "empty" => None,
                _ => Some(choice),
            },
            ..Report::default()
        }
    }

    // --- Faults ----------------------------------------------------------------------------------------------------

    /// Loses every object, and applies a manifest with the setting. Only the target stays.
    pub(crate) fn lose_namespace(&mut self) {
        let Starts { problem, has_backup, .. } = self.starts;
        *self = Self {
            rng: self.rng.fork(),
            requests: Requests { from_newest: Some("first".to_owned()), ..Requests::default() },
            starts: Starts { problem, has_backup, ..Starts::default() },
            now: self.now,
            last_uid: self.last_uid,
            version: self.version + 1,
            ..Self::new(0)
        };
    }

    /// Changes the setting, the target or the Job at any time. Before the first step, this applies the setting.
    pub(crate) fn disturb_start(&mut self) {
        let is_new = self.set.is_none() && self.cluster_id.is_none() && !self.seed_exists;
        let problems =
            [Problem::Doubt, Problem::Growth, Problem::Unreadable, Problem::MissingSecret];
        match self.rng.u32(..50) {
            _ if self.version == 0 && self.rng.bool() => self.lose_namespace(),
            0 => self.lose_namespace(),
            1..4 => self.starts.problem = self.rng.choice(problems),
            4..8 => self.starts.problem = None,
            8 => self.requests.choice = self.rng.choice(["b.db", "empty"]).map(str::to_owned),
            9 => self.requests.from_newest = None,
            10..13 => self.requests.from_newest = Some(format!("p{}", self.rng.u32(..3))),
            13..15 => self.starts.job = None,
            15..17 if is_new => self.delete_first_claim(),
            17 => self.requests.is_paused = self.rng.u32(..4) == 0,
            _ if self.cluster_id.is_some() => self.disturb(),
            _ => {}
        }
    }

    /// Deletes the PVC between two reconciles. During a reconcile, the members would get an empty PVC, and no seed.
    pub(super) fn delete_first_claim(&mut self) {
        self.claims.clear();
        self.members.clear();
        self.version += 1;
    }

    pub(super) fn heal_start(&mut self) {
        self.starts.problem = None;
        if self.starts.outdated.is_some() && self.requests.from_newest.is_none() {
            self.requests.accepts = true;
        }
        if self.starts.reported.is_some()
            || self.starts.outdated.is_some() && self.claims.is_empty()
        {
            self.requests.from_newest.get_or_insert_default();
        }
        while self.starts.job.as_ref().is_some_and(|it| matches!(it.state, AttemptState::Running)) {
            self.advance_attempt();
        }
        let state = self.starts.job.as_ref().map(|job| &job.state);
        if self.starts.knows_original
            || matches!(state, Some(AttemptState::Failed(_, it)) if it.is_growing)
        {
            self.requests.choice.get_or_insert_with(|| "a.db".to_owned());
        }
        // A user deletes the filled PVC if its Job was lost, or if the source has changed during that Job.
        let restore = self.observe().observed.founding.restore;
        if restore.is_some_and(|it| it != Restore::Done) && !self.members.is_empty() {
            self.delete_first_claim();
        }
    }
}
