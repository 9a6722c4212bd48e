//! Finds the snapshot or the archive that a restore names, and its encryption key. Also finds the other clusters whose
//! backups a new cluster may meet in its target.

use k8s_openapi::api::batch::v1::JobSpec;
use kube::api::ListParams;
use kube::core::PartialObjectMeta;
use kube::{Api, Client, ResourceExt as _};
use quorate_proto::jobs::{LivingNamesakes, NAMESAKES_VARIABLE};

use crate::api::v1alpha1::{
    Archive, Encryption, FromBackup, QuorateBackup, QuorateBackupSchedule, QuorateCluster,
    Snapshot, SnapshotSource,
};
use crate::backup;
use crate::backup::archiver::archive_name;
use crate::cluster::desired::Cluster;
use crate::cluster::observed::Restore;
use crate::objects::Find as _;
use crate::values::is_object_name;

/// Keeps a Job's variable far below the limit of the kernel. Any further namesake counts as missing.
const NAMESAKES_MAX: u32 = 2000;

/// Tells a Job of `resume` which clusters of this name exist in other namespaces. Their backups cause no doubt.
///
/// An operator that watches one namespace may not list the others. After that or any other error, the Job knows of no
/// such cluster, which can only make the start wait for a user.
pub(crate) async fn name_namesakes(client: &Client, cluster: &Cluster, job: &mut JobSpec) {
    let Cluster { name, namespace, .. } = cluster;
    let api: Api<QuorateCluster> = Api::all(client.clone());
    let named = ListParams::default().fields(&format!("metadata.name={name}")).limit(NAMESAKES_MAX);
    let found = api.find_all_metadata(&named).await.map(|list| list.items).unwrap_or_default();
    let owner_of = |other: PartialObjectMeta<QuorateCluster>| {
        let is_living = other.metadata.deletion_timestamp.is_none();
        let place = other.namespace().filter(|place| is_living && place != namespace)?;
        Some(format!("{place}/{name}"))
    };
    let owner = format!("{namespace}/{name}");
    let living = LivingNamesakes::new(&owner, found.into_iter().filter_map(owner_of));
    backup::job::set_variable(job, NAMESAKES_VARIABLE, &living.0);
}

/// Finds the snapshot or the archive that a restore names.
pub(crate) async fn find_backup(
    client: &Client,
    cluster: &Cluster,
    source: FromBackup,
) -> kube::Result<Restore> {
    if let Some(SnapshotSource { name, target, .. }) = source.snapshot {
        return Ok(Restore::NotStarted(Box::new(Snapshot { name, target })));
    }
    if let Some(archive) = source.archive {
        return archive_restore(client, cluster, archive).await;
    }
    let name = source.backup_ref.unwrap_or_default().name;
    let backups: Api<QuorateBackup> = Api::namespaced(client.clone(), &cluster.namespace);
    let backup = if is_object_name(&name) { backups.find(&name).await? } else { None };
    Ok(match backup.and_then(backup::snapshot) {
        Some(snapshot) => Restore::NotStarted(Box::new(snapshot)),
        None => Restore::NoBackup(name),
    })
}

async fn archive_restore(
    client: &Client,
    cluster: &Cluster,
    archive: Archive,
) -> kube::Result<Restore> {
    if let Some((name, target)) = archive.name.zip(archive.target) {
        return Ok(Restore::NotStarted(Box::new(Snapshot { name, target })));
    }
    let name = archive.schedule_ref.unwrap_or_default().name;
    let schedules: Api<QuorateBackupSchedule> = Api::namespaced(client.clone(), &cluster.namespace);
    let schedule = if is_object_name(&name) { schedules.find(&name).await? } else { None };
    Ok(schedule.map_or(Restore::NoBackup(name), |schedule| {
        Restore::NotStarted(Box::new(Snapshot {
            name: archive_name(&schedule),
            target: schedule.spec.target,
        }))
    }))
}

/// Returns the key of the backup that a restore names. A backup or a schedule brings its own key.
pub(crate) async fn key_of(
    client: &Client,
    namespace: &str,
    source: &FromBackup,
) -> kube::Result<Option<Encryption>> {
    let schedule = source.archive.as_ref().and_then(|archive| archive.schedule_ref.as_ref());
    Ok(match (&source.backup_ref, schedule) {
        (Some(backup), _) if is_object_name(&backup.name) => {
            let backups: Api<QuorateBackup> = Api::namespaced(client.clone(), namespace);
            backups.get(&backup.name).await?.spec.encryption
        }
        (_, Some(schedule)) if is_object_name(&schedule.name) => {
            let schedules: Api<QuorateBackupSchedule> = Api::namespaced(client.clone(), namespace);
            schedules.get(&schedule.name).await?.spec.encryption
        }
        _ => source.encryption().cloned(),
    })
}
