//! Reads the schedules of a new cluster without `bootstrap`, and the Jobs that [search](search) their targets.

use std::collections::BTreeMap;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use quorate_proto::targets::EMPTY_CHOICE;

use super::start::state_of;
use crate::api::keys::{FORECASTS_LABEL, SEARCHED, START_FROM};
use crate::api::v1alpha1::{FromNewest, QuorateBackupSchedule};
use crate::backup::Outcome;
use crate::cluster::decide::bootstrap;
use crate::cluster::decide::gate::{Cause, WITHHELD, Withheld};
use crate::cluster::decide::search::{self, Search};
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::jobs;
use crate::cluster::observed::Observed;
use crate::cluster::state::{Start, Subject};
use crate::objects::{Find as _, belongs_to, find_for_cluster};

/// Sets `start.searches`, and either `start.gate` or the source of a user's choice. A cluster that has served needs no
/// request to Kubernetes.
pub(super) async fn read(
    client: &Client,
    subject: &Subject,
    observed: &Observed,
    start: &mut Start,
) -> kube::Result<()> {
    let Subject { object, cluster, .. } = subject;
    let status = object.status_or_default();
    let reported = Withheld::reported(&status).filter(|it| it.cause != Cause::OutdatedBackup);
    let choice = bootstrap::choice(object.annotations().get(START_FROM), &cluster.uid);
    let has_attempt = start.bootstrap.reported.is_some();
    let has_formed = !bootstrap::is_new(observed) || observed.seed_exists;
    let is_accepted = choice == Some(EMPTY_CHOICE) && !has_attempt;
    let is_open = !is_accepted && is_unserved(subject, observed, has_attempt, reported.is_some());
    let targets = if is_open { read_targets(client, cluster).await? } else { BTreeMap::new() };

    // Read the Job of each target. Any other Job is left from an ended search, or from earlier settings.
    let has_condition = status.conditions.iter().any(|condition| condition.type_ == WITHHELD);
    let mut found = match has_condition || !targets.is_empty() {
        true => read_jobs(client, cluster).await?,
        false => Vec::new(),
    };
    start.searches.exist = !found.is_empty() || !targets.is_empty();
    let is_chosen = !has_formed && choice.is_some();
    let mut searches = Vec::new();
    for (name, from) in targets {
        let job = found.extract_if(.., |job| job.name_any() == name).next();
        let state = match &job {
            // The pods of a terminating Job vanish, and their reports with them.
            Some(job) if job.metadata.deletion_timestamp.is_none() => {
                Some(state_of(job, Outcome::of(client, job).await?))
            }
            _ => None,
        };
        let search = Search { from, state };
        match job {
            _ if is_chosen || has_attempt => {}
            None => start.searches.missing.push(search.from.clone()),
            Some(job) if search.is_due(Timestamp::now()) => start.searches.spent.push(job),
            Some(_) => {}
        }
        searches.push(search);
    }
    start.searches.spent.extend(found);

    // From the first attempt on, the rules of `bootstrap.fromNewest` hold the cluster back.
    if let Some(id) = choice.filter(|_| is_chosen) {
        start.newest = search::source_of(&searches, id).cloned();
    }
    if is_open && !has_attempt {
        start.gate.withheld = search::withheld(cluster, &searches, reported, has_formed);
    }
    Ok(())
}

/// Returns whether a cluster starts empty, and has not admitted a client yet.
fn is_unserved(
    Subject { children, cluster, .. }: &Subject,
    observed: &Observed,
    has_attempt: bool,
    was_withheld: bool,
) -> bool {
    let bootstrap = &cluster.spec.bootstrap;
    let has_source = bootstrap.from_backup.is_some() || bootstrap.from_newest.is_some();
    let has_no_data = bootstrap::is_new(observed) && (observed.disks() == 0 || has_attempt);
    match observed.cluster_id {
        _ if children.generation() > 0 => false,
        // The client Service follows the cluster ID, unless the status has recorded a reason against that.
        Some(_) => was_withheld,
        None => observed.seed_exists || has_no_data && !has_source,
    }
}

/// Returns the targets of the cluster's schedules by the names of their Jobs.
async fn read_targets(
    client: &Client,
    cluster: &Cluster,
) -> kube::Result<BTreeMap<String, FromNewest>> {
    let api: Api<QuorateBackupSchedule> = Api::namespaced(client.clone(), &cluster.namespace);
    let mut schedules = find_for_cluster(&api, &cluster.name).await?.items;
    schedules.retain(|schedule| schedule.spec.cluster_ref.name == cluster.name);
    let entry = |schedule: QuorateBackupSchedule| {
        let from =
            FromNewest { target: schedule.spec.target, encryption: schedule.spec.encryption };
        (jobs::search_name(cluster, &from), from)
    };
    Ok(schedules.into_iter().map(entry).collect())
}

async fn read_jobs(client: &Client, cluster: &Cluster) -> kube::Result<Vec<Job>> {
    let api: Api<Job> = Api::namespaced(client.clone(), &cluster.namespace);
    let of_cluster = ListParams::default().labels(&format!("{FORECASTS_LABEL}={}", cluster.name));
    let mut jobs = api.find_all(&of_cluster).await?.items;
    jobs.retain(|job| belongs_to(job, &cluster.uid) && job.annotations().contains_key(SEARCHED));
    Ok(jobs)
}
