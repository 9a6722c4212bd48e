//! Refuses settings that would leave a backup in plaintext, and notices a change of the key.
//!
//! Only the kubelet reads the key. Each command that gets a key also gets `--encrypt`, at which an older image exits.
//! So the checks here only give an earlier and clearer message.

use http::header::ACCEPT;
use kube::{Api, Client, ResourceExt as _};
use serde_json::Value;

use super::job::KEY_VARIABLE;
use super::settings;
use crate::api::added::{ExtendedBackup, ExtendedSchedule};
use crate::api::cluster::{FromBackup, Image, QuorateCluster};
use crate::api::encryption::{AddedSource, Encryption};
use crate::values::{is_object_name, version};

/// Returns whether an image has version 0.3 or newer, or `None` if its tag names no version.
pub(crate) fn knows_keys(image: &Image) -> Option<bool> {
    Some(version(image.tag.as_deref()?)? >= (0, 3))
}

/// Returns why the Jobs of a cluster must not write with this key, or without a key.
pub(super) fn obstacle(cluster: &QuorateCluster, key: Option<&Encryption>) -> Option<String> {
    let (name, image) = (cluster.name_any(), settings::image(cluster));
    let mut variables = cluster.spec.jobs.iter().flat_map(|jobs| &jobs.pod_template.env);
    match key {
        Some(_) if knows_keys(&image) == Some(false) => Some(format!(
            "encryption needs version 0.3; raise the tag {} in image or jobs.image of the cluster {name}",
            image.tag.unwrap_or_default()
        )),
        None if variables.any(|variable| variable.name == KEY_VARIABLE) => Some(format!(
            "the cluster {name} has {KEY_VARIABLE} in jobs.podTemplate.env; remove it, and name the key in \
             encryption.secretRef"
        )),
        _ => None,
    }
}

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

/// Replaces the usage text with which an older image refuses `--encrypt`.
pub(super) fn explained(last_words: &str) -> &str {
    match last_words.contains("unexpected argument '--encrypt'") {
        true => {
            "encryption needs version 0.3, and the image is older; change image or jobs.image of the cluster"
        }
        false => last_words,
    }
}

/// Returns the resource version of the key's Secret, or `None` if the Secret does not exist.
///
/// The request asks for a table without the object. Even the metadata could hold the key, because `kubectl apply`
/// copies a manifest into an annotation.
pub(super) async fn secret_version(
    client: &Client,
    namespace: &str,
    key: &Encryption,
) -> kube::Result<Option<String>> {
    let name = &key.secret_ref.name;
    let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}?includeObject=None");
    let request = http::Request::get(path)
        .header(ACCEPT, "application/json;as=Table;v=v1;g=meta.k8s.io")
        .body(Vec::new())
        .map_err(kube::Error::HttpError)?;
    match client.request::<Value>(request).await {
        Ok(table) => {
            Ok(Some(table["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned()))
        }
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        Err(error) => Err(error),
    }
}
