//! The kinds that the commands read, with the operator's own types.
//!
//! A missing field is empty, zero or false, as in the Kubernetes API.

use std::sync::LazyLock;

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::Resource;
use serde::de::DeserializeOwned;

use crate::api::v1alpha1::{
    BackupStatus, ClusterStatus, QuorateBackup, QuorateBackupSchedule, QuorateCluster,
    QuorateQuota, QuorateUser, QuotaStatus, ScheduleStatus, UserStatus,
};

pub(crate) const API_VERSION: &str = "quorate.io/v1alpha1";

pub(crate) trait Kind: Resource + DeserializeOwned {
    /// The name of the kind for `kubectl`.
    const RESOURCE: &str;

    fn name(&self) -> &str {
        self.meta().name.as_deref().unwrap_or_default()
    }

    fn namespace(&self) -> &str {
        self.meta().namespace.as_deref().unwrap_or_default()
    }

    fn uid(&self) -> &str {
        self.meta().uid.as_deref().unwrap_or_default()
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        self.meta().annotations.as_ref()?.get(key).map(String::as_str)
    }

    fn is_terminating(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }
}

impl Kind for Job {
    const RESOURCE: &str = "jobs.batch";
}

impl Kind for PersistentVolumeClaim {
    const RESOURCE: &str = "persistentvolumeclaims";
}

pub(crate) trait WithStatus {
    type Status;

    /// Returns the default status for an object that has none yet.
    fn status(&self) -> &Self::Status;
}

macro_rules! kinds_with_status {
    ($($kind:ty, $status:ty, $resource:literal;)*) => {$(
        impl Kind for $kind {
            const RESOURCE: &str = $resource;
        }

        impl WithStatus for $kind {
            type Status = $status;

            fn status(&self) -> &$status {
                static NONE: LazyLock<$status> = LazyLock::new(Default::default);
                self.status.as_ref().unwrap_or(&NONE)
            }
        }
    )*};
}

kinds_with_status! {
    QuorateCluster, ClusterStatus, "quorateclusters.quorate.io";
    QuorateBackup, BackupStatus, "quoratebackups.quorate.io";
    QuorateBackupSchedule, ScheduleStatus, "quoratebackupschedules.quorate.io";
    QuorateUser, UserStatus, "quorateusers.quorate.io";
    QuorateQuota, QuotaStatus, "quoratequotas.quorate.io";
    Pod, PodStatus, "pods";
}

/// A kind whose objects belong to a cluster.
pub(crate) trait OfCluster: Kind {
    fn cluster_name(&self) -> &str;
}

macro_rules! kinds_of_a_cluster {
    ($($kind:ty),*) => {$(
        impl OfCluster for $kind {
            fn cluster_name(&self) -> &str {
                &self.spec.cluster_ref.name
            }
        }
    )*};
}

kinds_of_a_cluster!(QuorateBackup, QuorateBackupSchedule, QuorateUser, QuorateQuota);

pub(crate) trait WithConditions {
    fn condition(&self, type_: &str) -> Option<&Condition>;

    /// Returns whether a condition is true.
    fn is(&self, type_: &str) -> bool {
        self.condition(type_).is_some_and(|it| it.status == "True")
    }

    fn reason(&self, type_: &str) -> &str {
        self.condition(type_).map_or("", |it| &it.reason)
    }

    fn message(&self, type_: &str) -> &str {
        self.condition(type_).map_or("", |it| &it.message)
    }

    /// Returns the time at which a condition has become true.
    fn since(&self, type_: &str) -> Option<&Time> {
        Some(&self.condition(type_).filter(|_| self.is(type_))?.last_transition_time)
    }
}

macro_rules! kinds_with_conditions {
    ($($kind:ty),*) => {$(
        impl WithConditions for $kind {
            fn condition(&self, type_: &str) -> Option<&Condition> {
                self.status().conditions.iter().find(|it| it.type_ == type_)
            }
        }
    )*};
}

kinds_with_conditions!(
    QuorateCluster,
    QuorateBackup,
    QuorateBackupSchedule,
    QuorateUser,
    QuorateQuota
);

#[cfg(test)]
pub(super) mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Reads an object, and adds the fields that its kind requires.
    pub(in crate::plugin) fn object<K: Kind>(mut fields: Value) -> K {
        let required = json!({
            "clusterRef": {"name": "demo"},
            "storage": {"size": "1Gi"},
            "target": {"volumeClaim": {"name": "backups"}},
            "schedule": "@daily",
            "limits": {},
        });
        for (name, field) in required.as_object().unwrap() {
            if fields["spec"][name].is_null() {
                fields["spec"][name] = field.clone();
            }
        }
        if fields["metadata"]["name"].is_null() {
            fields["metadata"]["name"] = json!("demo");
        }
        let conditions = fields.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
        for condition in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
            condition.entry("lastTransitionTime").or_insert(json!("2026-01-01T00:00:00Z"));
        }
        serde_json::from_value(fields).unwrap()
    }
}
