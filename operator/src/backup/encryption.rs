//! Finds the key that a restore needs. Only the kubelet reads the key itself.

use kube::{Api, Client};

pub(crate) use super::settings::knows_keys;
use crate::api::added::{ExtendedBackup, ExtendedSchedule};
use crate::api::cluster::FromBackup;
use crate::api::encryption::{AddedSource, Encryption};
use crate::values::is_object_name;

/// Returns the key of the backup that a restore names. A backup or a schedule brings its own key.
pub(crate) async fn of_source(
    client: &Client,
    namespace: &str,
    source: &FromBackup,
    added: Option<&AddedSource>,
) -> kube::Result<Option<Encryption>> {
    let schedule = source.archive.as_ref().and_then(|archive| archive.schedule_ref.as_ref());
    Ok(match (&source.backup_ref, schedule) {
        (Some(backup), _) if is_object_name(&backup.name) => {
            let backups: Api<ExtendedBackup> = Api::namespaced(client.clone(), namespace);
            backups.get(&backup.name).await?.added.spec.encryption
        }
        (_, Some(schedule)) if is_object_name(&schedule.name) => {
            let schedules: Api<ExtendedSchedule> = Api::namespaced(client.clone(), namespace);
            schedules.get(&schedule.name).await?.added.spec.encryption
        }
        _ => added.and_then(AddedSource::encryption).cloned(),
    })
}
