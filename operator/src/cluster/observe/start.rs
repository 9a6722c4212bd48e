//! Reads the Job that fills the first PVC of a new cluster from `bootstrap.fromBackup` or `bootstrap.fromNewest`.
//!
//! [`bootstrap`] has the rules for `bootstrap.fromNewest`, and [`gate`](crate::cluster::decide::gate) those for an
//! outdated `fromBackup`.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client, ResourceExt as _};

use super::attempt::state_of;
use super::backups::{find_backup, key_of};
use super::lost_restore;
use super::search::Searches;
use crate::api::keys::{
    ACCEPT_BOOTSTRAP, CREATED_BY_RESTORE, SEARCHED, START_FROM, TEMPLATE_LABEL,
};
use crate::api::v1alpha1::{BootstrapPhase, BootstrapStatus, FromBackup, FromNewest, Snapshot};
use crate::backup::{self, Outcome};
use crate::cluster::children::tag;
use crate::cluster::decide::bootstrap::{self, Attempt, AttemptState, Setting};
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::jobs;
use crate::cluster::observed::{Cause, Observed, Restore, Withheld};
use crate::cluster::sizing::restore::Remedy;
use crate::cluster::state::{Start, Subject};
use crate::job_state::{End, end_of};
use crate::objects::{Find as _, belongs_to};
use crate::values::tag_of;

/// Reads the Job, and sets `observed.founding.restore`. A cluster that has started needs no request to Kubernetes.
pub(super) async fn read(
    client: &Client,
    subject: &Subject,
    observed: &mut Observed,
) -> kube::Result<Start> {
    let Subject { object, children, cluster } = subject;
    let is_restored = children.generation() > 0;
    let is_accepted = object.annotations().get(ACCEPT_BOOTSTRAP) == Some(&cluster.uid);
    let mut start = Start { is_data_settled: is_restored || is_accepted, ..Start::default() };
    start.bootstrap.reported = object.status_or_default().bootstrap;
    start.bootstrap.created = object.creation_timestamp().map(|time| time.0);
    if is_restored {
        // A restore under the same name has ended an unfinished start, so only a final result stays in the status.
        start.bootstrap.reported.take_if(|status| status.phase != BootstrapPhase::Complete);
    }
    // The command of an earlier reconcile must not outlast its cause.
    if let Some(status) = &mut start.bootstrap.reported
        && status.message.starts_with(lost_restore::PREFIX)
    {
        let original_seen = status.original_seen;
        *status = BootstrapStatus { original_seen, ..bootstrap::running(status.target.clone()) };
    }
    let mut searches = Searches::new(client, subject);
    searches.before_empty_start(observed, &mut start).await?;
    if !is_restored && bootstrap::is_new(observed) {
        observed.founding.restore =
            read_first_job(client, subject, observed, &mut searches, &mut start).await?;
        if matches!(observed.founding.restore, Some(Restore::Running | Restore::NotStarted(_))) {
            // The cluster is new, so no member has run on its first PVC.
            let claim = cluster.claim_name(0);
            start.lost = lost_restore::find(client, cluster, &claim, Timestamp::now()).await?;
        }
    }
    searches.finish(&mut start).await?;
    Ok(start)
}

/// Finds the source of a new cluster, and reads the Job that restores it.
async fn read_first_job(
    client: &Client,
    subject: &Subject,
    observed: &mut Observed,
    searches: &mut Searches<'_>,
    start: &mut Start,
) -> kube::Result<Option<Restore>> {
    let cluster = &subject.cluster;
    if let Some(from) = from_newest(cluster) {
        start.newest = Some(from.clone());
    } else if let Some(id) =
        searches.choice().filter(|_| cluster.spec.bootstrap.from_backup.is_some())
    {
        let named = named_backup(client, cluster).await?.map(|(_, from)| from);
        start.newest = searches.offering(id, start).await?.or(named);
    }
    let uses_newest = start.newest.is_some() || start.bootstrap.reported.is_some();
    if uses_newest && read_attempt(start, client, subject, observed).await? {
        return Ok(start.bootstrap.restore(observed, Timestamp::now()));
    }
    // A Job of `fromBackup` has come first, so any other source can only replace its result.
    observed.founding.gate.has_other_source = start.newest.take().is_some();
    let restore = read_from_backup(client, cluster, start).await?;
    if restore == Some(Restore::Done) {
        observed.founding.gate.withheld =
            check_age(client, subject, observed, searches, start).await?;
    }
    Ok(restore)
}

/// Returns the name of the backup in `fromBackup`, with its target and its key.
async fn named_backup(
    client: &Client,
    cluster: &Cluster,
) -> kube::Result<Option<(String, FromNewest)>> {
    let Some(source) = &cluster.spec.bootstrap.from_backup else { return Ok(None) };
    let Restore::NotStarted(named) = find_backup(client, cluster, source.clone()).await? else {
        return Ok(None);
    };
    let encryption = key_of(client, &cluster.namespace, source).await?;
    Ok(Some((named.name, FromNewest { target: named.target, encryption })))
}

/// Returns the reason to wait after a successful Job of `fromBackup`, unless its user is known to want that state.
async fn check_age(
    client: &Client,
    subject: &Subject,
    observed: &Observed,
    searches: &mut Searches<'_>,
    start: &mut Start,
) -> kube::Result<Option<Withheld>> {
    let Subject { object, cluster, .. } = subject;
    // `kubectl quorate restore` has named any newer backup before it asked its user.
    let is_confirmed = object.annotations().contains_key(CREATED_BY_RESTORE);
    let report = start.restore_report.take();
    let is_copy = report.as_ref().is_some_and(|report| report.findings.may_be_unrelated);
    if is_confirmed || is_copy || start.restores_moment {
        return Ok(None);
    }
    // The condition `NewerBackup` is for a cluster that serves old data unasked, which this cluster never does.
    let warned =
        start.newer_backup.take().map(|warning| Withheld::after_restore(cluster, &warning));
    // The Job's report may be gone long before a user chooses.
    let reported = Withheld::reported(&object.status_or_default());
    if start.is_data_settled {
        Ok(None)
    } else if observed.founding.gate.has_other_source {
        Ok(warned.or(reported.filter(|it| it.cause != Cause::Searching)))
    } else if let Some(known) = warned.or(reported.filter(|it| it.cause == Cause::OutdatedBackup)) {
        Ok(Some(known))
    } else {
        let (name, source) = named_backup(client, cluster).await?.unzip();
        let unchecked = source.filter(|_| report.is_none());
        searches.after_restore(&name.unwrap_or_default(), unchecked, start).await
    }
}

/// Reads the setting and its Job. Returns false if a Job of `fromBackup` has come first, and works.
async fn read_attempt(
    start: &mut Start,
    client: &Client,
    subject: &Subject,
    observed: &Observed,
) -> kube::Result<bool> {
    let Subject { object, cluster, .. } = subject;
    let api: Api<Job> = Api::namespaced(client.clone(), &cluster.namespace);
    let job = api.find(&cluster.restore_name()).await?;
    // Ignore a terminating Job, because its pods vanish, and their reports with them.
    let job = job
        .filter(|job| belongs_to(job, &cluster.uid) && job.metadata.deletion_timestamp.is_none());
    let choice = bootstrap::choice(object.annotations().get(START_FROM), &cluster.uid);
    let setting = setting(start.newest.as_ref(), choice);
    if let Some(job) = job {
        let outcome = Outcome::of(client, &job).await?;
        let shortage = outcome.shortage(&job);
        let mut state = state_of(&job, outcome);
        let Some(target) = job.annotations().get(SEARCHED) else {
            let works = match state {
                AttemptState::Running => !waits_with_old_settings(&job, cluster),
                AttemptState::Succeeded(_) => observed.disks() > 0,
                AttemptState::Stuck(_) | AttemptState::Failed(..) => false,
            };
            start.bootstrap.setting = if works { Setting::Absent } else { setting };
            return Ok(!works);
        };
        start.shortage = shortage;
        let remedy = shortage.map(|shortage| shortage.remedy(cluster));
        let mut size_advice = None;
        match (&state, &remedy) {
            (AttemptState::Stuck(obstacle), _) => start.obstacle = Some(obstacle.clone()),
            (AttemptState::Succeeded(it), _) => start.has_auth = jobs::proves_auth(Some(it)),
            (AttemptState::Failed(..), Some(Remedy::Wait(advice))) => {
                size_advice = Some(advice.clone());
            }
            (AttemptState::Failed(..), Some(Remedy::Record { .. })) => {
                state = AttemptState::Running;
            }
            _ => {}
        }
        let desired = start.newest.as_ref().map(|it| jobs::resume_settings(cluster, it, choice));
        start.bootstrap.attempt = Some(Attempt {
            is_outdated: job.annotations().get(TEMPLATE_LABEL) != desired.as_ref()
                || remedy == Some(Remedy::Retry),
            size_advice,
            is_chosen: jobs::obeys_choice(&job),
            started: job.creation_timestamp().map(|time| time.0),
            ..Attempt::new(target.clone(), state)
        });
    }
    start.bootstrap.setting = setting;
    Ok(true)
}

fn from_newest(cluster: &Cluster) -> Option<&FromNewest> {
    cluster.spec.bootstrap.from_newest.as_ref()
}

fn setting(newest: Option<&FromNewest>, choice: Option<&str>) -> Setting {
    match newest {
        None => Setting::Absent,
        Some(FromNewest { target, .. }) => {
            let name = choice.unwrap_or_default().to_owned();
            Setting::Usable(Box::new(Snapshot { name, target: target.clone() }))
        }
    }
}

/// Reads the Job of `bootstrap.fromBackup`. Call this only for a new cluster, because used PVCs have newer data than
/// the backup.
async fn read_from_backup(
    client: &Client,
    cluster: &Cluster,
    start: &mut Start,
) -> kube::Result<Option<Restore>> {
    let jobs: Api<Job> = Api::namespaced(client.clone(), &cluster.namespace);
    let name = cluster.restore_name();
    let job = jobs.find(&name).await?.filter(|job| belongs_to(job, &cluster.uid));
    let job = job.filter(|job| !waits_with_old_settings(job, cluster));
    // A PVC without a Job may be left from an attempt that was interrupted before it created the Job.
    let Some(job) = job else { return find_source(client, cluster).await };
    let outcome = Outcome::of(client, &job).await?;
    start.shortage = outcome.shortage(&job);
    let Outcome { state, message, remark, success, .. } = outcome;
    start.exhausted_job = state.is_exhausted.then(|| job.clone());
    let key = cluster.spec.bootstrap.from_backup.as_ref().and_then(FromBackup::encryption);
    let is_corrected = cluster.restored_archive().is_some_and(|archive| {
        let has_other_key =
            archive.target.is_some() && backup::job::encryption_of(&job).as_ref() != key;
        has_other_key || job.annotations().get(TEMPLATE_LABEL) != Some(&cluster.restore_settings())
    });
    match start.shortage.map(|shortage| shortage.remedy(cluster)) {
        Some(Remedy::Record { .. }) => return Ok(Some(Restore::Running)),
        // A corrected time or revision may have less data.
        Some(Remedy::Wait(advice)) if !is_corrected => return Ok(Some(Restore::Failed(advice))),
        Some(Remedy::Retry | Remedy::Wait(_)) => return find_source(client, cluster).await,
        None => {}
    }
    Ok(Some(match state.end_of_restore() {
        None => {
            start.obstacle = remark.or(message).filter(|_| success.is_none());
            Restore::Running
        }
        Some(End::Complete) => {
            start.has_auth = jobs::proves_auth(success.as_ref());
            start.newer_backup = jobs::newer_backup(success.as_ref());
            start.restores_moment = jobs::restores_moment(&job);
            start.restore_report = success;
            Restore::Done
        }
        // A restore never writes to a directory with data, so another attempt can overwrite nothing.
        Some(_) if is_corrected => return find_source(client, cluster).await,
        Some(_) => Restore::Failed(message.unwrap_or_else(|| format!("see the Job {name}"))),
    }))
}

/// Finds the backup from which the spec restores this cluster.
async fn find_source(client: &Client, cluster: &Cluster) -> kube::Result<Option<Restore>> {
    let Some(source) = &cluster.spec.bootstrap.from_backup else { return Ok(None) };
    find_backup(client, cluster, source.clone()).await.map(Some)
}

/// Returns whether a restore Job does not run, and has settings that the user has corrected since.
fn waits_with_old_settings(job: &Job, cluster: &Cluster) -> bool {
    let status = job.status.clone().unwrap_or_default();
    // A pod that has just finished is not active either, but is counted or about to be.
    let has_succeeded = status.succeeded.is_some()
        || status.uncounted_terminated_pods.is_some_and(|it| it.succeeded.is_some());
    let is_waiting = status.ready == Some(0) && !has_succeeded && end_of(job).is_none();
    let pod = job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
    is_waiting
        && match job.annotations().get(TEMPLATE_LABEL) {
            Some(settings) => *settings != cluster.restore_settings(),
            None => {
                tag(pod, backup::job::CONTAINER) != tag_of(&cluster.spec.pods.image.reference())
            }
        }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::{Request, Response};
    use kube::client::Body;
    use quorate_proto::jobs::{Fault, Report, Warning, WarningKind};
    use serde_json::{Value, json};

    use super::*;
    use crate::api::v1alpha1::QuorateCluster;
    use crate::cluster::children::Children;
    use crate::cluster::decide::Choice;
    use crate::cluster::decide::gate::WITHHELD;
    use crate::cluster::decide::members::plan;
    use crate::cluster::decide::step::{Plan, Step};
    use crate::cluster::decide::wait::Wait;
    use crate::cluster::manifests;
    use crate::cluster::observed::{Claim, Id};
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::state::{Applied, Observation};
    use crate::cluster::status::{self, NEWER_BACKUP};
    use crate::conditions::Finding;

    fn object(bootstrap: Value) -> QuorateCluster {
        let metadata = json!({"name": "demo", "namespace": "shop", "uid": "u1"});
        let spec = json!({"storage": {"size": "1Gi"}, "bootstrap": bootstrap});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn newest() -> QuorateCluster {
        object(json!({"fromNewest": {"target": {"s3": {"bucket": "b", "prefix": "p"}}}}))
    }

    /// Returns a client whose API server has this Job, which has just ended with this report.
    fn client(job: Job, report: &Report) -> Client {
        let (end, code) = if report.fault.is_some() { ("Failed", 1) } else { ("Complete", 0) };
        let mut job = json!(job);
        let condition =
            json!({"type": end, "status": "True", "lastTransitionTime": Timestamp::now()});
        job["status"] = json!({"conditions": [condition]});
        let state = json!({"terminated": {"exitCode": code, "message": report.encode()}});
        let pod = json!({"metadata": {}, "status": {"containerStatuses": [{"name": "snapshot", "state": state}]}});
        let server = tower::service_fn(move |request: Request<Body>| {
            let reply = match request.uri().path().rsplit('/').next() {
                Some("demo-restore") => job.clone(),
                Some("pods") => json!({"metadata": {}, "items": [pod]}),
                _ => json!({"metadata": {}, "items": []}),
            };
            async move { Ok::<_, Infallible>(Response::new(Body::from(reply.to_string().into_bytes()))) }
        });
        Client::new(server, "shop")
    }

    fn resumed(object: &QuorateCluster, report: &Report) -> Client {
        let cluster = validate(object, Limits::default());
        client(
            jobs::resuming(&cluster, object, from_newest(&cluster).unwrap(), None, false),
            report,
        )
    }

    /// Plans for a cluster with its first PVC, and writes the status.
    async fn reconcile(client: &Client, object: &mut QuorateCluster, id: Option<Id>) -> Plan {
        let cluster = &validate(object, Limits::default());
        let uid = String::new();
        let claim = Claim { uid, foreign: None, member: None, tag: None, is_terminating: false };
        let mut observed =
            Observed { cluster_id: id, claims: [(0, claim)].into(), ..Observed::default() };
        let subject = Subject {
            object: object.clone(),
            children: Children::default(),
            cluster: cluster.clone(),
        };
        let start = read(client, &subject, &mut observed).await.unwrap();
        let now = Timestamp::now();
        let plan = plan(&cluster.desired, &observed, now);
        let plan = observed.founding.gate.amend(plan, &cluster.desired, &observed);
        let choice = Choice { plan: plan.clone(), preparation: None, restore: None };
        let inputs = status::Inputs {
            subject: &subject,
            seen: &Observation { observed, start, ..Observation::default() },
            security: Default::default(),
            secure: Finding::no("Plaintext", ""),
            applied: &Applied::default(),
            choice: &choice,
            operator: "",
            now,
        };
        object.status = Some(status::build(&inputs));
        plan
    }

    #[tokio::test]
    async fn doubt_waits_for_a_choice() {
        let mut report = Report::failure(Fault::Doubt, "error: a fork");
        report.candidates = vec!["a.db".to_owned(), "b.db".to_owned()];
        let mut object = newest();
        let client = resumed(&object, &report);
        object.annotations_mut().insert(START_FROM.to_owned(), "u0/b.db".to_owned());
        assert!(matches!(reconcile(&client, &mut object, None).await, Plan::Wait(_)));
        let status = object.status_or_default();
        let ready = &status.conditions[0];
        assert!(ready.reason == "BootstrapInDoubt" && ready.message.contains("=u1/a.db`"));
        assert!(status.is("Degraded") && !status.is("Stalled"));
        assert_eq!(status.bootstrap.unwrap().candidates, report.candidates);

        object.annotations_mut().insert(START_FROM.to_owned(), "u1/b.db".to_owned());
        let plan = reconcile(&client, &mut object, None).await;
        assert!(
            matches!(plan, Plan::Do(Step::StartRestore { snapshot }) if snapshot.name == "b.db")
        );
    }

    #[tokio::test]
    async fn result_outlasts_the_job_and_the_setting() {
        let report = Report { revision: Some(1), ..Report::default() };
        let mut object = newest();
        let client = resumed(&object, &report);
        let plan = reconcile(&client, &mut object, None).await;
        assert_eq!(plan, Plan::Do(Step::CreateSet { replicas: 3 }));
        object.spec.bootstrap.from_newest = None;
        reconcile(&client, &mut object, Some(Id(1))).await;
        let message = object.status_or_default().bootstrap.unwrap().message;
        assert_eq!(message, "started empty, because s3://b/p has no backup of shop/demo");
    }

    fn passing_over() -> Report {
        let mut report = Report::default();
        report.warnings.push(Warning::new(WarningKind::NewerBackup, "a backup may be newer"));
        report.warnings[0].snapshot = Some("late.db".to_owned());
        report
    }

    /// Returns a cluster that restores an archive, up to the given point.
    fn from_archive(mut point: Value) -> QuorateCluster {
        point["name"] = json!("early");
        point["target"] = json!({"s3": {"bucket": "b"}});
        object(json!({"fromBackup": {"archive": point}}))
    }

    fn restored(object: &QuorateCluster, report: &Report) -> Client {
        let cluster = validate(object, Limits::default());
        let store = crate::api::v1alpha1::Store { target: &Default::default(), encryption: None };
        client(jobs::restoring(&cluster, object, store, "early"), report)
    }

    #[tokio::test]
    async fn outdated_backup_waits_for_a_choice() {
        let mut waiting = from_archive(json!({}));
        let client = restored(&waiting, &passing_over());
        assert!(matches!(reconcile(&client, &mut waiting, None).await, Plan::Wait(_)));
        let status = waiting.status_or_default();
        let ready = &status.conditions[0];
        assert!(ready.reason == "BootstrapInDoubt" && ready.message.contains("=u1/late.db`"));
        assert!(status.is(WITHHELD) && !status.is(NEWER_BACKUP));

        // The wait outlasts the report.
        let silent = restored(&waiting, &Report::default());
        let start = Plan::Do(Step::CreateSet { replicas: 3 });
        let discard = Plan::Do(Step::DiscardRestore { uid: String::new() });
        for (key, value, expected) in [
            (ACCEPT_BOOTSTRAP, "u0", None),
            (START_FROM, "u0/late.db", None),
            (ACCEPT_BOOTSTRAP, "u1", Some(&start)),
            (START_FROM, "u1/late.db", Some(&discard)),
        ] {
            let mut object = waiting.clone();
            object.annotations_mut().insert(key.to_owned(), value.to_owned());
            let plan = reconcile(&silent, &mut object, None).await;
            assert_eq!(Some(&plan).filter(|it| matches!(it, Plan::Do(_))), expected, "{value}");
            assert_eq!(object.status_or_default().is(WITHHELD), plan != start);
        }
        waiting.spec.bootstrap = newest().spec.bootstrap;
        assert_eq!(reconcile(&client, &mut waiting, None).await, discard);
    }

    #[tokio::test]
    async fn grown_backup_waits_until_the_spec_allows_its_size() {
        let mut report = Report::failure(Fault::TooLarge, "error: too large");
        report.findings.data_bytes = Some(3 << 30);
        report.candidates = vec!["new.db".to_owned(), "old.db".to_owned()];
        let archived = from_archive(json!({}));
        for (client, mut object) in [
            (resumed(&newest(), &report), newest()),
            (restored(&archived, &report), archived.clone()),
        ] {
            assert!(matches!(reconcile(&client, &mut object, None).await, Plan::Wait(_)));
            let ready = &object.status_or_default().conditions[0];
            assert!(ready.message.contains("3Gi of data"), "{ready:?}");
            assert!(ready.message.contains("raise storage.size"), "{ready:?}");
            assert!(!json!(object.status).to_string().contains("old.db"), "{ready:?}");

            // The first reconcile only records the size.
            object.spec.storage.max_size = serde_json::from_value(json!("100Gi")).unwrap();
            assert_eq!(reconcile(&client, &mut object, None).await, Plan::Wait(Wait::Restoring));
            let plan = reconcile(&client, &mut object, None).await;
            assert!(matches!(plan, Plan::Do(Step::StartRestore { .. })), "{plan:?}");
            let claim = manifests::first_claim(&validate(&object, Limits::default()));
            assert_eq!(claim["spec"]["resources"]["requests"]["storage"], "32Gi");
            assert!(!object.status_or_default().is("Stalled"));
        }
    }

    #[tokio::test]
    async fn lost_report_needs_a_search() {
        let mut object = from_archive(json!({}));
        let cluster = validate(&object, Limits::default());
        let job = Job { metadata: cluster.metadata("demo-restore"), ..Job::default() };
        let mut job = json!(job);
        job["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        let server = tower::service_fn(move |request: Request<Body>| {
            let is_job = request.uri().path().ends_with("/demo-restore");
            let reply = if is_job { job.clone() } else { json!({"metadata": {}, "items": []}) };
            async move { Ok::<_, Infallible>(Response::new(Body::from(reply.to_string().into_bytes()))) }
        });
        let plan = reconcile(&Client::new(server, "shop"), &mut object, None).await;
        assert!(matches!(plan, Plan::Wait(_)), "{plan:?}");
        let withheld = Withheld::reported(&object.status_or_default()).unwrap();
        assert_eq!(withheld.cause, Cause::Searching);
    }

    #[tokio::test]
    async fn wanted_older_state_starts() {
        let mut of_plugin = from_archive(json!({}));
        of_plugin.annotations_mut().insert(CREATED_BY_RESTORE.to_owned(), "{}".to_owned());
        let timed = from_archive(json!({"toTime": "2026-01-01T00:00:00Z"}));
        for mut object in [of_plugin, timed, from_archive(json!({"toRevision": 5}))] {
            let client = restored(&object, &passing_over());
            // A later change of the spec does not discard that state either.
            for bootstrap in [object.spec.bootstrap.clone(), newest().spec.bootstrap] {
                object.spec.bootstrap = bootstrap;
                let plan = reconcile(&client, &mut object, None).await;
                assert_eq!(plan, Plan::Do(Step::CreateSet { replicas: 3 }));
            }
        }
    }

    #[tokio::test]
    async fn newer_backup_of_a_clone_shows_until_it_is_accepted() {
        let mut report = passing_over();
        report.findings.may_be_unrelated = true;
        let mut object = object(json!({"fromBackup": {"backupRef": {"name": "early"}}}));
        let metadata = validate(&object, Limits::default()).metadata("demo-restore");
        let client = client(Job { metadata, ..Job::default() }, &report);
        for (id, accepted, is_shown) in
            [(None, "", true), (Some(Id(1)), "u0", true), (Some(Id(1)), "u1", false)]
        {
            object.annotations_mut().insert(ACCEPT_BOOTSTRAP.to_owned(), accepted.to_owned());
            reconcile(&client, &mut object, id).await;
            let status = object.status_or_default();
            assert_eq!(status.is(NEWER_BACKUP), is_shown);
            assert_eq!(json!(status).to_string().contains("--id=late.db`"), is_shown);
        }
    }
}
