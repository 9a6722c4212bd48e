//! Publishes a Kubernetes Event for each change of the status that a user should know about.

use kube::runtime::events::EventType;

use super::executor::Executor;
use crate::api::v1alpha1::{BootstrapPhase, ClusterStatus, Operation, Phase};
use crate::cluster::sizing::report::STORAGE_LIMITED;
use crate::cluster::status::NEWER_BACKUP;

/// The conditions that get an Event when they become true, or get another reason.
const ANNOUNCED: [(&str, EventType); 5] = [
    ("Ready", EventType::Normal),
    ("Degraded", EventType::Warning),
    ("SlowDisk", EventType::Warning),
    (STORAGE_LIMITED, EventType::Warning),
    (NEWER_BACKUP, EventType::Warning),
];

/// A step is often refused for some seconds, for example until a restarted pod is ready. It gets a warning each time that
/// its refusals have lasted for this much longer.
const REFUSAL_WARNING_S: i64 = 300;

/// Returns the warning about a refused step, if one has become due since the previous attempt.
fn refusal_warning(old: &ClusterStatus, new: &ClusterStatus) -> Option<String> {
    let first = new.refused_since.as_ref()?.0;
    let (previous, step) = old.operation.as_ref().zip(new.operation.as_ref())?;
    let periods =
        |attempt: &Operation| attempt.since.0.duration_since(first).as_secs() / REFUSAL_WARNING_S;
    let error = step.error.as_ref().filter(|_| periods(step) > periods(previous).max(0))?;
    Some(format!("cannot {} since {first:.0}: {error}", step.what))
}

impl Executor<'_> {
    /// Compares the status that this reconcile has written with the previous one.
    ///
    /// Returns whether a PVC still lacks the record of a failed restore, which this function also writes.
    pub(crate) async fn publish_changes(&self, new: &ClusterStatus) -> bool {
        let old = self.object.status_or_default();
        let publish = async |type_, reason: &str, note: &String| {
            self.context.publish(self.object, type_, reason, note.clone()).await;
        };

        let bootstrap = new.bootstrap.as_ref().filter(|_| new.bootstrap != old.bootstrap);
        if let Some(result) = bootstrap.filter(|status| status.phase == BootstrapPhase::Complete) {
            publish(EventType::Normal, "BootstrapComplete", &result.message).await;
        }

        for (type_, severity) in ANNOUNCED {
            let Some(found) = new.true_condition(type_) else { continue };
            if old.true_condition(type_).is_none_or(|before| before.reason != found.reason) {
                publish(severity, &found.reason, &found.message).await;
            }
        }

        if let Some(warning) = refusal_warning(&old, new) {
            publish(EventType::Warning, "StepRefused", &warning).await;
        }

        // The message includes the time of the OOM kill, so each kill gets one Event.
        if let Some(kill) = new.true_condition("OutOfMemory")
            && old.true_condition("OutOfMemory").is_none_or(|before| before.message != kill.message)
        {
            publish(EventType::Warning, &kill.reason, &kill.message).await;
        }

        // The record keeps a failed request from acting later, so it must not wait for the Event about that failure.
        let has_unrecorded_failure = self.note_failed_restore(new.restore.as_ref()).await;
        if let Some(restore) = &new.restore
            && old.restore.is_none_or(|before| {
                before.phase != restore.phase || before.request != restore.request
            })
        {
            let severity =
                if restore.phase == Phase::Failed { EventType::Warning } else { EventType::Normal };
            publish(severity, &format!("Restore{:?}", restore.phase), &restore.message).await;
        }
        has_unrecorded_failure
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;
    use serde_json::json;

    use super::*;

    #[test]
    fn refused_step_warns_every_five_minutes() {
        let attempt = |second| -> ClusterStatus {
            let since = Timestamp::from_second(second).unwrap();
            let operation = json!({"what": "restart member 2", "since": since, "by": "", "error": "no eviction"});
            serde_json::from_value(
                json!({"operation": operation, "refusedSince": Timestamp::UNIX_EPOCH}),
            )
            .unwrap()
        };
        let warns =
            |second: &i64| refusal_warning(&attempt(second - 2), &attempt(*second)).is_some();
        assert_eq!(Vec::from_iter((2..700).step_by(2).filter(warns)), [300, 600]);
    }
}
