//! Checks that a Job has saved the cluster for which it was made, and not another store behind a Service of that name.
//!
//! Retention deletes the file of a failed backup, so a wrong verdict would cost a good backup. An ID therefore counts as
//! foreign only if the cluster object of the Job still exists, serves, and is not known to have had that ID.

use std::collections::BTreeMap;

use k8s_openapi::api::batch::v1::Job;
use kube::ResourceExt as _;

use crate::api::keys::{CLUSTER_ID, CLUSTER_UID_LABEL};
use crate::api::v1alpha1::QuorateCluster;
use crate::backup::observed::ObservedBackup;

/// The verdict on the cluster ID that a Job has reported. The texts are for the status of the backup.
pub(super) enum Provenance {
    /// The ID belongs to the cluster's lineage, or nothing can prove otherwise.
    Accepted,
    Undecided(String),
    Foreign(String),
}

/// Returns the annotations for the Job of a single backup. Without a schedule, nothing else would remember the present ID
/// after a recovery of the quorum.
pub(super) fn annotations(cluster: &QuorateCluster) -> BTreeMap<String, String> {
    let id = cluster.status.as_ref().and_then(|status| status.cluster_id.clone());
    let entries = [(CLUSTER_UID_LABEL, cluster.uid()), (CLUSTER_ID, id)];
    entries.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

impl Provenance {
    /// `saved` is the reported ID. The cluster must have been read after the Job.
    pub(super) fn of(saved: Option<&String>, job: &Job, observed: &ObservedBackup) -> Self {
        // A Job for a predecessor of the same name may have saved the last data of that predecessor.
        let intended = job.annotations().get(CLUSTER_UID_LABEL);
        let cluster = observed.cluster.as_ref().filter(|found| found.uid().as_ref() == intended);
        let status = cluster.and_then(|cluster| cluster.status.as_ref());
        let (Some(saved), Some(status)) = (saved, status) else { return Self::Accepted };
        let Some(present) = &status.cluster_id else { return Self::Accepted };

        // A restore or a recovery may have changed the ID since the save. An adoption keeps the ID, but not the UID.
        let mut lineage = vec![present];
        lineage.extend(&status.former_clusters);
        lineage.extend(job.annotations().get(CLUSTER_ID));
        let statuses = observed.schedules.iter().filter_map(|schedule| schedule.status.as_ref());
        for known in statuses.filter_map(|status| status.cluster.as_ref()) {
            if Some(&known.uid) == intended || known.id == *present {
                lineage.push(&known.id);
                lineage.extend(known.replaced.iter().map(|replaced| &replaced.id));
            }
        }

        let name = &observed.backup.spec.cluster_ref.name;
        if lineage.contains(&saved) {
            Self::Accepted
        } else if status.is("Available") {
            Self::Foreign(format!(
                "the snapshot is from another cluster, with the ID {saved}, but {name} has the ID {present}; check \
                 where the Service {name} leads"
            ))
        } else {
            // After a restore or a recovery, the members serve before the status has their new ID.
            Self::Undecided(format!(
                "the snapshot has the unknown cluster ID {saved}, which is checked once {name} has a quorum"
            ))
        }
    }
}
