//! Reads the Job that fills the first PVC of a new cluster, and adds its results to the status.
//!
//! [`bootstrap`] has the rules for `bootstrap.fromNewest`.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::events::EventType;
use kube::{Api, Client, ResourceExt as _};
use quorate_proto::jobs::Fault;

use super::jobs;
use crate::api::added::{AddedClusterStatus, ExtendedCluster, ExtendedClusterStatus};
use crate::api::bootstrap::{BootstrapPhase, FromNewest};
use crate::api::cluster::Snapshot;
use crate::api::extended::Extended;
use crate::api::keys::{ACCEPT_BOOTSTRAP, SEARCHED, START_FROM, TEMPLATE_LABEL};
use crate::backup::Outcome;
use crate::cluster::bootstrap::{self, Attempt, AttemptState, Bootstrap, Setting};
use crate::cluster::desired::Cluster;
use crate::cluster::observe::{self, Objects, RestoreDetails};
use crate::cluster::observed::Observed;
use crate::cluster::status::{self, Facts, Remarks};
use crate::context::Context;
use crate::objects::{Find as _, belongs_to};

/// The type of the condition which says that `bootstrap.fromBackup` has passed over a newer backup.
///
/// Its evidence is the listing of the restore Job. A restore or `accept-bootstrap` voids it. It never expires, because
/// the cluster goes on without the newer data.
pub(in crate::cluster) const NEWER_BACKUP: &str = "NewerBackup";

/// The start of a cluster during one reconcile.
#[derive(Default)]
pub(in crate::cluster) struct Start {
    pub(in crate::cluster) details: RestoreDetails,
    bootstrap: Bootstrap,
    /// Whether a user has replaced or accepted the data with which the cluster began.
    is_data_settled: bool,
}

impl Start {
    /// Reads the Job, and sets `observed.restore`. A cluster that has started needs no request to Kubernetes.
    pub(in crate::cluster) async fn read(
        context: &Context,
        object: &ExtendedCluster,
        cluster: &Cluster,
        objects: &Objects,
        observed: &mut Observed,
    ) -> kube::Result<Self> {
        let is_restored = objects.generation() > 0;
        let is_accepted = object.annotations().get(ACCEPT_BOOTSTRAP) == Some(&cluster.uid);
        let mut start = Self { is_data_settled: is_restored || is_accepted, ..Self::default() };
        start.bootstrap.reported = object.extended_status().added.bootstrap;
        start.bootstrap.created = object.creation_timestamp().map(|time| time.0);
        if is_restored {
            // Only a result outlasts the start.
            start.bootstrap.reported.take_if(|status| status.phase != BootstrapPhase::Complete);
        }
        if is_restored || !bootstrap::is_new(observed) {
            return Ok(start);
        }
        let is_used = from_newest(object).is_some() || start.bootstrap.reported.is_some();
        if is_used && start.read_attempt(&context.client, object, cluster).await? {
            observed.restore = start.bootstrap.restore(observed, Timestamp::now());
        } else {
            observed.restore =
                observe::restore(context, object, cluster, &mut start.details).await?;
        }
        Ok(start)
    }

    /// Reads the setting and its Job. Returns false if a Job of `fromBackup` has come first, and works.
    async fn read_attempt(
        &mut self,
        client: &Client,
        object: &ExtendedCluster,
        cluster: &Cluster,
    ) -> kube::Result<bool> {
        let api: Api<Job> = Api::namespaced(client.clone(), &cluster.namespace);
        let job = api.find(&cluster.restore_name()).await?;
        // The pods of a terminating Job vanish, and their reports with them.
        let job = job.filter(|job| {
            belongs_to(job, &cluster.uid) && job.metadata.deletion_timestamp.is_none()
        });
        let choice = bootstrap::choice(object.annotations().get(START_FROM), &cluster.uid);
        if let Some(job) = job {
            let state = state_of(&job, Outcome::of(client, &job).await?);
            let Some(target) = job.annotations().get(SEARCHED) else {
                let works = matches!(state, AttemptState::Running | AttemptState::Succeeded(_));
                self.bootstrap.setting =
                    if works { Setting::Absent } else { setting(object, cluster, choice) };
                return Ok(!works);
            };
            match &state {
                AttemptState::Stuck(obstacle) => self.details.obstacle = Some(obstacle.clone()),
                AttemptState::Succeeded(it) => self.details.has_auth = jobs::proves_auth(Some(it)),
                _ => {}
            }
            let desired = from_newest(object).map(|it| jobs::resume_settings(cluster, it, choice));
            self.bootstrap.attempt = Some(Attempt {
                is_outdated: job.annotations().get(TEMPLATE_LABEL) != desired.as_ref(),
                is_chosen: jobs::obeys_choice(&job),
                started: job.creation_timestamp().map(|time| time.0),
                ..Attempt::new(target.clone(), state)
            });
        }
        self.bootstrap.setting = setting(object, cluster, choice);
        Ok(true)
    }

    /// Returns the status of the cluster, with `status.bootstrap` and the condition `NewerBackup`.
    pub(in crate::cluster) fn status(
        &self,
        facts: &Facts,
        old: &ExtendedClusterStatus,
        remarks: &Remarks,
    ) -> ExtendedClusterStatus {
        let Facts { cluster, observed, plan, generation, now, .. } = *facts;
        let bootstrap = self.bootstrap.status(cluster, observed, plan);
        let described = self.bootstrap.described(cluster, observed, plan, bootstrap.as_ref());
        let mut new = status::status_with(&Facts { plan: &described, ..*facts }, old, remarks);
        // A repeated attempt is recorded as any other step, although the conditions describe a wait.
        new.operation = status::operation(facts, old);

        // The Job is deleted after the start, so the condition is the only record of its warning.
        let kept = old.conditions.iter().find(|condition| condition.type_ == NEWER_BACKUP);
        let found = self.details.newer_backup.as_ref();
        let found = found.map(|warning| bootstrap::newer_backup(cluster, warning));
        let message = kept.map(|condition| condition.message.clone()).or(found);
        if let Some(message) = message.filter(|_| !self.is_data_settled) {
            let found = (true, NEWER_BACKUP, message);
            let condition =
                status::condition(&old.conditions, generation, NEWER_BACKUP, found, now);
            new.conditions.push(condition);
        }
        Extended { released: new, added: AddedClusterStatus { bootstrap, ..Default::default() } }
    }

    /// Publishes an Event when `bootstrap.fromNewest` has its result.
    pub(in crate::cluster) async fn tell(
        &self,
        context: &Context,
        object: &ExtendedCluster,
        new: &ExtendedClusterStatus,
    ) {
        let changed = new.added.bootstrap.as_ref();
        let changed = changed.filter(|new| Some(*new) != self.bootstrap.reported.as_ref());
        if let Some(result) = changed.filter(|new| new.phase == BootstrapPhase::Complete) {
            let note = result.message.clone();
            context.publish(&object.released, EventType::Normal, "BootstrapComplete", note).await;
        }
    }
}

fn from_newest(object: &ExtendedCluster) -> Option<&FromNewest> {
    object.added.spec.bootstrap.from_newest.as_ref()
}

fn setting(object: &ExtendedCluster, cluster: &Cluster, choice: Option<&str>) -> Setting {
    match from_newest(object) {
        None => Setting::Absent,
        Some(_) if jobs::lacks_resume(&cluster.spec.pods.image) => Setting::OldImage,
        Some(FromNewest { target, .. }) => {
            let name = choice.unwrap_or_default().to_owned();
            Setting::Usable(Box::new(Snapshot { name, target: target.clone() }))
        }
    }
}

pub(in crate::cluster) fn state_of(job: &Job, outcome: Outcome) -> AttemptState {
    let Outcome { end, message, is_stuck, fault, failure, success, .. } = outcome;
    match end {
        None if is_stuck => AttemptState::Stuck(message.unwrap_or_default()),
        None => AttemptState::Running,
        Some("Complete") => AttemptState::Succeeded(success.unwrap_or_default()),
        Some(_) => {
            let mut report = failure.unwrap_or_default();
            report.fault = fault.or(Some(Fault::Other));
            report.message = message;
            let conditions = job.status.iter().flat_map(|it| it.conditions.iter().flatten());
            let changes = conditions.filter_map(|condition| condition.last_transition_time.clone());
            let time = changes.chain(job.creation_timestamp()).map(|time| time.0).max();
            AttemptState::Failed(time.unwrap_or(Timestamp::UNIX_EPOCH), report)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::{Request, Response};
    use kube::client::Body;
    use kube::runtime::events::Recorder;
    use quorate_proto::jobs::{Report, Warning, WarningKind};
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::observed::{Claim, Id};
    use crate::cluster::plan::plan;
    use crate::cluster::step::{Plan, Step};
    use crate::cluster::validate::{Limits, validate};

    fn object(bootstrap: Value) -> ExtendedCluster {
        let metadata = json!({"name": "demo", "namespace": "shop", "uid": "u1"});
        let spec = json!({"storage": {"size": "1Gi"}, "bootstrap": bootstrap});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn newest() -> ExtendedCluster {
        object(json!({"fromNewest": {"target": {"s3": {"bucket": "b", "prefix": "p"}}}}))
    }

    /// Returns a context whose API server has this Job, which has just ended with this report.
    fn context(job: Job, report: &Report) -> Context {
        let (end, code) = if report.fault.is_some() { ("Failed", 1) } else { ("Complete", 0) };
        let mut job = json!(job);
        let condition =
            json!({"type": end, "status": "True", "lastTransitionTime": Timestamp::now()});
        job["status"] = json!({"conditions": [condition]});
        let state = json!({"terminated": {"exitCode": code, "message": report.encode()}});
        let pod = json!({"metadata": {}, "status": {"containerStatuses": [{"name": "snapshot", "state": state}]}});
        let server = tower::service_fn(move |request: Request<Body>| {
            let is_job = request.uri().path().ends_with("/demo-restore");
            let reply = if is_job { job.clone() } else { json!({"metadata": {}, "items": [pod]}) };
            async move { Ok::<_, Infallible>(Response::new(Body::from(reply.to_string().into_bytes()))) }
        });
        let client = Client::new(server, "shop");
        Context {
            events: Recorder::new(client.clone(), "test".into()),
            client,
            member_image: Default::default(),
            identity: String::new(),
            watch_namespace: None,
        }
    }

    fn resumed(object: &ExtendedCluster, report: &Report) -> Context {
        let cluster = validate(object, Limits::default());
        context(jobs::resuming(&cluster, object, from_newest(object).unwrap(), None, false), report)
    }

    /// Plans for a cluster with its first PVC, and writes the status.
    async fn reconcile(context: &Context, object: &mut ExtendedCluster, id: Option<Id>) -> Plan {
        let cluster = &validate(object, Limits::default());
        let uid = String::new();
        let claim = Claim { uid, foreign: None, member: None, tag: None, is_terminating: false };
        let mut observed =
            Observed { cluster_id: id, claims: [(0, claim)].into(), ..Observed::default() };
        let objects = Objects::default();
        let start = Start::read(context, object, cluster, &objects, &mut observed).await.unwrap();
        let (observed, now) = (&observed, Timestamp::now());
        let plan = &plan(&cluster.wanted, observed, now);
        let facts =
            Facts { cluster, observed, plan, failures: &[], generation: None, operator: "", now };
        object.set_status(start.status(&facts, &object.extended_status(), &Remarks::default()));
        plan.clone()
    }

    #[tokio::test]
    async fn doubt_waits_for_a_choice() {
        let mut report = Report::failure(Fault::Doubt, "error: a fork");
        report.candidates = vec!["a.db".to_owned(), "b.db".to_owned()];
        let mut object = newest();
        let context = resumed(&object, &report);
        object.annotations_mut().insert(START_FROM.to_owned(), "u0/b.db".to_owned());
        assert!(matches!(reconcile(&context, &mut object, None).await, Plan::Wait(_)));
        let status = object.extended_status();
        let ready = &status.conditions[0];
        assert!(ready.reason == "BootstrapInDoubt" && ready.message.contains("=u1/a.db`"));
        assert!(status.is("Degraded") && !status.is("Stalled"));
        assert_eq!(status.added.bootstrap.unwrap().candidates, report.candidates);

        object.annotations_mut().insert(START_FROM.to_owned(), "u1/b.db".to_owned());
        let plan = reconcile(&context, &mut object, None).await;
        assert!(
            matches!(plan, Plan::Do(Step::StartRestore { snapshot }) if snapshot.name == "b.db")
        );
    }

    #[tokio::test]
    async fn result_outlasts_the_job_and_the_setting() {
        let mut report = Report::default();
        report.revision = Some(1);
        let mut object = newest();
        let context = resumed(&object, &report);
        let plan = reconcile(&context, &mut object, None).await;
        assert_eq!(plan, Plan::Do(Step::CreateSet { replicas: 3 }));
        object.added.spec.bootstrap.from_newest = None;
        reconcile(&context, &mut object, Some(Id(1))).await;
        let message = object.extended_status().added.bootstrap.unwrap().message;
        assert_eq!(message, "started empty, because s3://b/p has no backup of shop/demo");
    }

    #[tokio::test]
    async fn old_image_stops_only_a_new_cluster() {
        let mut object = newest();
        let context = resumed(&object, &Report::failure(Fault::Other, ""));
        object.released.spec.pods.image.tag = Some("0.3.1".to_owned());
        assert!(matches!(reconcile(&context, &mut object, None).await, Plan::Wait(_)));
        let ready = &object.extended_status().conditions[0];
        assert!(ready.reason == "SpecRefused" && ready.message.contains("version 0.4"));
        assert!(matches!(reconcile(&context, &mut object, Some(Id(1))).await, Plan::Do(_)));
        assert!(!object.extended_status().is("Stalled"));
    }

    #[tokio::test]
    async fn newer_backup_shows_until_it_is_accepted() {
        let mut report = Report::default();
        report.warnings.push(Warning::new(WarningKind::NewerBackup, "a backup may be newer"));
        report.warnings[0].snapshot = Some("late.db".to_owned());
        let mut object = object(json!({"fromBackup": {"backupRef": {"name": "early"}}}));
        let metadata = validate(&object, Limits::default()).metadata("demo-restore");
        let context = context(Job { metadata, ..Job::default() }, &report);
        for (id, accepted, is_shown) in
            [(None, "", true), (Some(Id(1)), "u0", true), (Some(Id(1)), "u1", false)]
        {
            object.annotations_mut().insert(ACCEPT_BOOTSTRAP.to_owned(), accepted.to_owned());
            reconcile(&context, &mut object, id).await;
            let status = object.extended_status();
            assert_eq!(status.is(NEWER_BACKUP), is_shown);
            assert_eq!(json!(status).to_string().contains("--id=late.db`"), is_shown);
        }
    }
}
