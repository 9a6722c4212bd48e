//! Reads from a backup how it ended, and from a cluster whether a Job can save it. Pure.

use k8s_openapi::jiff::SignedDuration;
use kube::{Resource, ResourceExt as _};
use quorate_proto::jobs::KEY_VARIABLE;

use super::settings;
use crate::api::keys::{ARCHIVE, DELETE, IMAGE, ORIGIN};
use crate::api::reasons;
use crate::api::v1alpha1::{BackupStatus, Encryption, QuorateBackup, QuorateCluster, Snapshot};
use crate::owners::{belongs_to, is_left_by};
use crate::pods::pod_error;
use crate::values::{OLDEST_SUPPORTED, named_release, too_old};

/// The clocks of the operator and the API servers differ by less.
pub(super) const SKEW: SignedDuration = SignedDuration::from_secs(60);

/// The Service with the name of a cluster, which backup Jobs and archivers dial.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientService {
    /// A new cluster gets its Service only once auth is on.
    Missing,
    /// The cluster owns the Service, or adopts it as an orphan.
    Own,
    Foreign,
}

impl ClientService {
    pub(super) fn of(cluster: &QuorateCluster, service: Option<&impl Resource>) -> Self {
        let Some(service) = service else { return Self::Missing };
        let is_own = belongs_to(service, &cluster.uid().unwrap_or_default())
            || is_left_by(&cluster.name_any(), service);
        if is_own { Self::Own } else { Self::Foreign }
    }
}

/// Returns whether a backup has ended, well or not.
pub(super) fn is_finished(status: &BackupStatus) -> bool {
    status.conditions.iter().any(|condition| condition.status == "True")
}

pub(super) fn is_complete(status: &BackupStatus) -> bool {
    status.conditions.iter().any(|found| found.type_ == "Complete" && found.status == "True")
}

pub(super) fn has_ended(backup: &QuorateBackup) -> bool {
    backup.status.as_ref().is_some_and(is_finished)
}

pub(super) fn is_saved(backup: &QuorateBackup) -> bool {
    backup.status.as_ref().is_some_and(is_complete)
}

pub(super) fn revision(backup: &QuorateBackup) -> Option<i64> {
    backup.status.as_ref()?.revision
}

pub(super) fn is_verified(backup: &QuorateBackup) -> bool {
    backup.status.as_ref().is_some_and(|status| status.verified.is_some())
}

/// Returns whether a backup may lack writes that were acknowledged before its start.
pub(super) fn is_stale(backup: &QuorateBackup) -> bool {
    backup.status.as_ref().is_some_and(|status| status.possibly_stale == Some(true))
}

pub(super) fn is_deleting(backup: &QuorateBackup) -> bool {
    backup.status.as_ref().is_some_and(|status| status.deleting == Some(true))
}

/// Returns whether a user has asked for the deletion of a backup.
pub(super) fn is_unwanted(backup: &QuorateBackup) -> bool {
    backup.annotations().get(DELETE).is_some_and(|value| value == "true")
}

/// Returns the archive of which a backup is a base.
pub(super) fn archive(backup: &QuorateBackup) -> Option<&String> {
    backup.annotations().get(ARCHIVE)
}

/// Returns the location of a finished backup.
pub(super) fn location(backup: &QuorateBackup) -> &str {
    let status = backup.status.as_ref();
    status.and_then(|status| status.location.as_deref()).unwrap_or_default()
}

/// Returns the snapshot of a complete backup.
pub(crate) fn snapshot(backup: QuorateBackup) -> Option<Snapshot> {
    let location = backup.status.filter(is_complete)?.location?;
    let (_, file) = location.rsplit_once('/')?;
    Some(Snapshot { name: file.strip_suffix(".db")?.to_owned(), target: backup.spec.target })
}

/// Returns whether a record was restored or copied. Another cluster may rely on its snapshot.
pub(super) fn is_inherited(backup: &QuorateBackup) -> bool {
    let status = backup.status.as_ref();
    let is_restored =
        match backup.annotations().get(ORIGIN).and_then(|origin| origin.split_once('/')) {
            // Under another name, a user has taken the record as the template of a new backup.
            Some((name, uid)) => {
                name == backup.name_any() && Some(uid) != backup.metadata.uid.as_deref()
            }
            // Version 0.1 wrote no annotation.
            None => {
                let times =
                    status.and_then(|it| it.conditions.first()).zip(backup.creation_timestamp());
                backup.labels().contains_key("velero.io/restore-name")
                    || times.is_some_and(|(end, created)| {
                        created.0.duration_since(end.last_transition_time.0) > SKEW
                    })
            }
        };
    is_restored || status.is_some_and(|it| it.inherited == Some(true))
}

/// Returns why no Job can save a cluster now.
pub(super) fn obstacle(cluster: &QuorateCluster) -> Option<String> {
    let (name, status) = (cluster.name_any(), cluster.status.clone().unwrap_or_default());
    if status.is("Copied") {
        Some(format!(
            "the cluster {name} is a copy; its status shows the command that separates it"
        ))
    } else if status.cluster_id.is_none() || !cluster.annotations().contains_key(IMAGE) {
        // Until then, the image and the need for TLS are unknown.
        Some(format!("the cluster {name} has not started yet"))
    } else if is_asleep(cluster) {
        Some(format!("the cluster {name} is hibernated"))
    } else {
        None
    }
}

/// Returns why a backup Job or an archiver cannot reach a cluster through its client Service yet.
///
/// The operator creates the client Service only after it has enabled auth, which can be minutes after the first member
/// has reported the cluster's ID. A pod that started in between would fail to resolve the Service's name, and the
/// operator would warn about a cluster that has no fault.
pub(super) fn lack_of_service(cluster: &QuorateCluster, service: ClientService) -> Option<String> {
    let name = cluster.name_any();
    match service {
        ClientService::Own => None,
        ClientService::Missing => Some(format!("the cluster {name} has no client Service yet")),
        ClientService::Foreign => Some(format!(
            "the Service {name} belongs to something else, so a backup would save another store; delete that \
             Service, or give the cluster another name"
        )),
    }
}

/// Returns why the Jobs of a cluster must not write with this key, or without a key.
pub(super) fn key_obstacle(cluster: &QuorateCluster, key: Option<&Encryption>) -> Option<String> {
    let mut variables = cluster.spec.jobs.iter().flat_map(|jobs| &jobs.pod_template.env);
    (key.is_none() && variables.any(|variable| variable.name == KEY_VARIABLE)).then(|| {
        format!(
            "the cluster {} has {KEY_VARIABLE} in jobs.podTemplate.env; remove it, and name the key in \
             encryption.secretRef",
            cluster.name_any()
        )
    })
}

/// Returns the way up, if the members or the Jobs of this cluster have a release that the operator does not support.
///
/// Only the cluster's reconcile knows the release behind a tag. Until it has seen the present spec, an old tag counts too.
pub(super) fn old_release(cluster: &QuorateCluster) -> Option<String> {
    let name = cluster.name_any();
    let mut conditions = cluster.status.iter().flat_map(|status| &status.conditions);
    match conditions.find(|found| found.type_ == reasons::OLD_RELEASE) {
        Some(found) if found.status == "True" => {
            Some(format!("in the cluster {name}, {}", found.message))
        }
        Some(found) if found.observed_generation == cluster.metadata.generation => None,
        _ => {
            let tag =
                settings::image(cluster).tag.filter(|tag| named_release(tag) < OLDEST_SUPPORTED)?;
            Some(format!(
                "{}; raise the tag in image or jobs.image of the cluster {name}",
                too_old(&tag)
            ))
        }
    }
}

/// Returns why the client Service of a cluster has no member to save from, and the way out.
pub(super) fn lack_of_quorum(cluster: &QuorateCluster) -> Option<String> {
    let status = cluster.status.as_ref().filter(|status| !status.was_available())?;
    let name = cluster.name_any();
    let way_out = match status.members.iter().find(|member| member.role != "Unreachable") {
        Some(member) => format!(
            "to save the data of one member now, create another QuorateBackup with `member: {}` in its spec",
            member.name
        ),
        None => format!("no member answers, so see `kubectl describe qc {name}`"),
    };
    Some(format!("the cluster {name} has no quorum; {way_out}"))
}

/// A cluster that is paused, or has a terminating PVC, does not hibernate and still takes writes.
pub(super) fn is_asleep(cluster: &QuorateCluster) -> bool {
    cluster.spec.hibernated && !cluster.status.as_ref().is_some_and(|it| it.was_available())
}

pub(super) fn settings_error(cluster: &QuorateCluster) -> Option<String> {
    let error = pod_error("jobs.", cluster.spec.jobs.as_ref()?)?;
    Some(format!("in the cluster {}, {error}", cluster.name_any()))
}
