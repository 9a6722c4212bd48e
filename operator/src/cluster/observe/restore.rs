//! Reads the annotation that requests a restore under the same name, the backup that it names, and its Job.

use k8s_openapi::api::batch::v1::Job as KubeJob;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client, ResourceExt as _};

use super::backups::find_backup;
use super::lost_restore;
use crate::api::keys::{JOB_CLAIM, RESTORE};
use crate::api::v1alpha1::RestoreRequest;
use crate::backup::Outcome;
use crate::cluster::desired::Cluster;
use crate::cluster::inventory::{Job, Replacement, Request, Role, Source};
use crate::cluster::manifests::jobs;
use crate::cluster::observed::{Id, Restore};
use crate::cluster::state::{Observation, Start, Subject};
use crate::job_state::End;
use crate::objects::belongs_to;

/// The status rounds the highest revision up to a multiple of this, so that client writes seldom cause a status update.
const REVISION_STEP: i64 = 1_000_000;

/// Adds the state of a restore to the observation. A cluster without a restore needs no request to Kubernetes.
pub(crate) async fn request(
    client: &Client,
    subject: &Subject,
    seen: &mut Observation,
) -> kube::Result<()> {
    let status = subject.object.status_or_default();
    let served = seen.replies.statuses.values().filter_map(|status| Some(status.header?.revision));
    let bounds =
        served.map(|revision| (revision / REVISION_STEP + 1).saturating_mul(REVISION_STEP));
    seen.observed.replacement = Replacement {
        inventory: subject.children.inventory.clone(),
        reported: status.restore,
        highest_revision: bounds.chain(status.revision_bound).max().unwrap_or(0),
        ..Replacement::default()
    };
    if let Some(text) = subject.object.annotations().get(RESTORE) {
        seen.observed.replacement.request =
            Some(read_request(client, &subject.cluster, text, seen).await?);
    }
    let Replacement { inventory, request, reported, .. } = &seen.observed.replacement;
    let is_staged = inventory.volumes.iter().any(|volume| volume.role == Role::Staged);
    if request.is_some() || reported.is_some() || is_staged {
        seen.observed.replacement.job = read_job(client, subject, &mut seen.start).await?;
    }
    Ok(())
}

async fn read_request(
    client: &Client,
    cluster: &Cluster,
    text: &str,
    seen: &mut Observation,
) -> kube::Result<Request> {
    let answer = |replaces, source| Ok(Request { text: text.to_owned(), replaces, source });
    let invalid = |error| Source::Invalid(format!("the annotation {RESTORE} is invalid: {error}"));
    let id = |text: &String| {
        text.parse::<Id>().map_err(|_| invalid(format!("{text:?} is not a cluster ID")))
    };
    let parsed = RestoreRequest::parse(text).map_err(invalid);
    let (replaces, request) = match parsed.and_then(|it| Ok((id(&it.replaces)?, it))) {
        Ok((replaces, request)) => (Some(replaces), request),
        Err(source) => return answer(None, source),
    };
    if let Some(former) = &request.former_cluster {
        let source = id(former).map(|id| Source::Former(id, request.skip_claims.clone()));
        return answer(replaces, source.unwrap_or_else(|invalid| invalid));
    }
    if replaces != seen.observed.replacement.inventory.cluster_id() {
        return answer(replaces, Source::Backup);
    }
    let from = request.backup.clone();
    let kind =
        if from.archive.is_some() { "QuorateBackupSchedule" } else { "complete QuorateBackup" };
    let source = match find_backup(client, cluster, from).await? {
        Restore::NotStarted(snapshot) => {
            seen.restore_source = Some((request, snapshot));
            Source::Backup
        }
        Restore::NoBackup(name) => Source::Missing(format!("there is no {kind} {name:?} yet")),
        Restore::Failed(reason) => Source::Invalid(reason),
        Restore::Running | Restore::Done => unreachable!("only a Job runs"),
    };
    answer(replaces, source)
}

async fn read_job(
    client: &Client,
    subject: &Subject,
    start: &mut Start,
) -> kube::Result<Option<Job>> {
    let Subject { object, children, cluster } = subject;
    let api: Api<KubeJob> = Api::namespaced(client.clone(), &cluster.namespace);
    let found = api.get_opt(&cluster.restore_name()).await?;
    let Some(job) = found.filter(|job| belongs_to(job, &cluster.uid)) else {
        return Ok(None);
    };
    // A Job without this annotation bootstraps a new cluster. It blocks a restore only once that cluster has a
    // StatefulSet.
    let volume = job.annotations().get(JOB_CLAIM).cloned();
    let Some(volume) = volume.or_else(|| children.set.as_ref().map(|_| String::new())) else {
        return Ok(None);
    };
    let outcome = Outcome::of(client, &job).await?;
    let shortage = outcome.shortage(&job);
    let Outcome { state, end, message, remark, success, .. } = outcome;
    start.exhausted_job = state.is_exhausted.then(|| job.clone());
    let message = remark.or(message);
    let mut message = message.filter(|_| end.is_some() || success.is_none());
    // No member has run on a staged PVC, and a restore can fill another one.
    let mut staged = children.inventory.volumes.iter().filter(|found| found.role == Role::Staged);
    let staged = staged.find(|found| found.uid == volume);
    let end = if staged.is_some() { state.end_of_restore() } else { end };
    if let Some(staged) = staged.filter(|_| end.is_none()) {
        let lost = lost_restore::find(client, cluster, &staged.name, Timestamp::now()).await?;
        message = lost.map(|lost| lost.message).or(message);
    }
    let pod = job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref());
    if end == Some(End::Failed) && pod.is_some_and(|pod| pod.init_containers.is_some()) {
        let Cluster { namespace, .. } = cluster;
        let logs = format!("see `kubectl -n {namespace} logs job/{} -c save`", job.name_any());
        message = Some(message.map_or(logs.clone(), |words| format!("{words}; {logs}")));
    }
    let has_succeeded = end.map(|end| end == End::Complete);
    let has_auth = has_succeeded == Some(true) && jobs::proves_auth(success.as_ref());
    let origin = staged.and_then(|staged| staged.origin.as_ref());
    let is_requested =
        origin.is_some_and(|origin| object.annotations().get(RESTORE) == Some(&origin.request));
    let shortage = shortage.filter(|_| is_requested);
    let uid = job.uid().unwrap_or_default();
    Ok(Some(Job { uid, volume, has_succeeded, message, has_auth, shortage }))
}
