//! Sums up the backups of a cluster in the word that `kubectl get` shows. The status of each schedule has the details.

use crate::api::v1alpha1::{ClusterStatus, QuorateBackupSchedule};
use crate::backup::forecast::{cannot_save, has_failed_save};

/// Returns `status.backups`. The best schedule counts, because one working schedule protects the cluster.
///
/// The word may depend only on fields of a schedule whose change wakes its cluster. `watches` lists those fields.
pub(super) fn summary(old: &ClusterStatus, schedules: &[QuorateBackupSchedule]) -> &'static str {
    let has_snapshot = old.last_backup.is_some();
    if schedules.is_empty() {
        return if has_snapshot { "Unscheduled" } else { "None" };
    }
    let active = schedules.iter().filter(|schedule| !schedule.spec.suspend);
    let mut statuses: Vec<_> = active.map(QuorateBackupSchedule::status_or_default).collect();
    if statuses.is_empty() {
        return "Suspended";
    }
    statuses
        .retain(|status| !cannot_save(&status.conditions) && !has_failed_save(&status.conditions));
    if statuses.is_empty() {
        return "Failing";
    }
    let mut archives = statuses.iter().filter_map(|status| status.continuous.as_ref());
    if has_snapshot || archives.any(|archive| archive.to.is_some()) {
        "Scheduled"
    } else {
        "NoneYet"
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const TIME: &str = "2026-01-01T00:00:00Z";

    fn schedule(suspend: bool, status: Value) -> QuorateBackupSchedule {
        let target = json!({"volumeClaim": {"name": "backups"}});
        let spec = json!({"clusterRef": {"name": "demo"}, "schedule": "@daily", "target": target, "suspend": suspend});
        serde_json::from_value(json!({"metadata": {}, "spec": spec, "status": status})).unwrap()
    }

    #[test]
    fn only_a_working_schedule_with_a_backup_counts_as_scheduled() {
        let working = || schedule(false, json!({}));
        let archiving = || schedule(false, json!({"continuous": {"to": TIME}}));
        let suspended = || schedule(true, json!({}));
        let unready = json!({"type": "Ready", "status": "False", "reason": "TargetFails", "message": "", "lastTransitionTime": TIME});
        let failing = || schedule(false, json!({"conditions": [unready]}));
        for (has_snapshot, schedules, expected) in [
            (false, vec![], "None"),
            (true, vec![], "Unscheduled"),
            (false, vec![working()], "NoneYet"),
            (false, vec![archiving()], "Scheduled"),
            (true, vec![suspended()], "Suspended"),
            (true, vec![suspended(), failing()], "Failing"),
            (true, vec![suspended(), failing(), working()], "Scheduled"),
        ] {
            let last = has_snapshot.then(|| json!({"name": "saved", "time": TIME}));
            let old = serde_json::from_value(json!({"lastBackup": last})).unwrap();
            assert_eq!(summary(&old, &schedules), expected);
        }
    }
}
