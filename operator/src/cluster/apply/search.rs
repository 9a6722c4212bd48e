//! Starts and deletes the Jobs that [search](crate::cluster::decide::search) the targets of a new cluster's schedules.

use k8s_openapi::api::batch::v1::Job;
use kube::api::PostParams;
use kube::{Api, Client};

use crate::backup::volume::join_archiver;
use crate::cluster::manifests::jobs;
use crate::cluster::observe::backups::name_namesakes;
use crate::cluster::state::{SearchJobs, Subject};
use crate::objects::{delete_exactly, reason};

/// Returns a message if a write has failed. During a hold the operator starts and deletes no pod.
pub(super) async fn keep(client: &Client, subject: &Subject, due: &SearchJobs) -> Option<String> {
    if subject.cluster.spec.hold().is_some() {
        return None;
    }
    let error = write(client, subject, due).await.err()?;
    Some(format!("the Job that searches for backups: {}", reason(&error)))
}

async fn write(client: &Client, subject: &Subject, due: &SearchJobs) -> kube::Result<()> {
    let Subject { object, cluster, .. } = subject;
    let api: Api<Job> = Api::namespaced(client.clone(), &cluster.namespace);
    for job in &due.spent {
        delete_exactly(&api, job).await?;
    }
    for from in due.missing.iter().filter(|_| !cluster.desired.is_refused) {
        let mut job = jobs::searching(cluster, object, from);
        let spec = job.spec.get_or_insert_default();
        // The user of `fromBackup` has named a source, which may well be a namesake's backup.
        if cluster.spec.bootstrap.from_backup.is_none() {
            name_namesakes(client, cluster, spec).await;
        }
        join_archiver(client, &cluster.namespace, &from.target, spec).await?;
        api.create(&PostParams::default(), &object.spec.common_metadata.added_to(&job)).await?;
    }
    Ok(())
}
