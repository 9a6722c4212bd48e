//! Tries every order in which a single plain backup and its Job can meet a schedule that encrypts the same target.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::world::typed;
use crate::api::keys::IMAGE;
use crate::backup::observed::{HeldVolumes, ObservedBackup, Run};
use crate::backup::outcome::Outcome;
use crate::backup::plan::{Action, Answer, Kind};
use crate::backup::rules::single;
use crate::backup::state::ClientService;
use crate::backup::tests::kubernetes::merge;
use crate::backup::tests::objects::schedule;
use crate::backup::tests::{SAVED, available};
use crate::job_state::{JobState, LostNodes};

const STEPS: usize = 6;
const EVENTS: [fn(&mut World); 4] = [
    |world| world.has_schedule = true,
    World::advance_pod,
    |world| world.reconcile(Answer::Done),
    |world| world.reconcile(Answer::Failed("timeout".to_owned())),
];

#[derive(Clone, Default)]
struct World {
    status: Value,
    job: Option<Job>,
    /// The phase of the Job's pod, once the Job has one.
    pod: Option<&'static str>,
    has_schedule: bool,
    /// Whether the operator has seen the schedule, and could act on it.
    knows_key: bool,
    is_uploaded: bool,
}

impl World {
    fn advance_pod(&mut self) {
        let Some(job) = &mut self.job else { return };
        match self.pod {
            None => self.pod = Some("Pending"),
            Some("Pending") => {
                assert!(!self.knows_key, "a plain upload starts after the operator has seen a key");
                self.pod = Some("Running");
                self.is_uploaded = true;
            }
            Some(_) => {
                self.pod = Some("Succeeded");
                job.status = typed(json!({"conditions": [{"type": "Complete", "status": "True"}]}));
            }
        }
    }

    fn observe(&self) -> ObservedBackup {
        let pods = Vec::from_iter(self.pod.map(|phase| -> Pod {
            let exit = (phase == "Succeeded").then(|| json!({"exitCode": 0, "message": SAVED}));
            let container = json!({"name": "snapshot", "state": {"terminated": exit}});
            typed(json!({"status": {"phase": phase, "containerStatuses": [container]}}))
        }));
        let run = self.job.clone().map(|job| {
            let state = JobState::of(&job, &pods, &LostNodes::new(), Timestamp::UNIX_EPOCH);
            Run { outcome: Outcome::read(&job, &pods, state, None), job }
        });
        let mut schedule = schedule("schedule");
        schedule.spec.encryption = typed(json!({"secretRef": {"name": "age"}}));
        ObservedBackup {
            backup: typed(json!({
                "metadata": {"name": "single", "uid": "backup"},
                "spec": {"clusterRef": {"name": "demo"}, "target": schedule.spec.target},
                "status": self.status,
            })),
            service: ClientService::Own,
            run,
            schedules: Vec::from_iter(self.has_schedule.then_some(schedule)),
            cluster: typed(json!({
                "metadata": {"name": "demo", "uid": "cluster", "annotations": {IMAGE: "{}"}},
                "spec": {"storage": {"size": "1Gi"}, "image": {"repository": "quorate", "tag": "0.9.0"}},
                "status": {"clusterID": "1", "conditions": available("True")},
            })),
            held_volumes: HeldVolumes::default(),
        }
    }

    /// A deletion gets this answer, and all other writes succeed.
    fn reconcile(&mut self, to_deletion: Answer) {
        let observed = self.observe();
        let deletion =
            self.job.as_ref().filter(|_| to_deletion != Answer::Done).map(Action::delete);
        let answers = Vec::from_iter(deletion.map(|action| (action, to_deletion)));
        for action in single::decide(&observed, &answers, Timestamp::UNIX_EPOCH).actions {
            match action {
                Action::Create { kind: Kind::Job, object } => self.job = Some(typed(object)),
                Action::Delete { .. } => {
                    assert!(!self.is_uploaded, "the only trace of a file is deleted");
                    (self.job, self.pod) = (None, None);
                }
                Action::PatchStatus { kind: Kind::Backup, patch, .. } => {
                    merge(&mut self.status, patch["status"].clone());
                }
                _ => {}
            }
        }
        self.knows_key |= self.has_schedule && answers.is_empty();
        let has_failed = self.status["phase"] == "Failed";
        assert!(!has_failed || self.job.is_none(), "a failed backup leaves a Job that may upload");
    }

    /// Returns the number of orders that end with a refusal.
    fn explore(mut self, steps: usize) -> usize {
        if steps > 0 {
            let explore_after = |event: fn(&mut Self)| {
                let mut next = self.clone();
                event(&mut next);
                next.explore(steps - 1)
            };
            return EVENTS.into_iter().map(explore_after).sum();
        }
        for _ in 0..4 {
            self.reconcile(Answer::Done);
            self.advance_pod();
        }
        let expected = if self.is_uploaded { "Complete" } else { "Failed" };
        assert_eq!(self.status["phase"], expected, "{}", self.status);
        assert!(self.is_uploaded || self.has_schedule, "a backup fails without a reason");
        usize::from(!self.is_uploaded)
    }
}

#[test]
fn no_plain_upload_starts_once_the_operator_has_seen_the_schedule() {
    let refusals = World::default().explore(STEPS);
    assert!(0 < refusals && refusals < EVENTS.len().pow(STEPS as u32), "{refusals}");
}
