//! Reads from a cluster and its pods whether the operator's work is done, goes on, or is blocked.

use std::time::Duration;

use quorate_operator::api::keys::CLUSTER_LABEL;
use serde_json::Value;

use crate::kubectl::{CLUSTERS, Kubectl};
use crate::text::ValueExt as _;
use crate::wait::{BRIEF, LONG, OPERATOR, Poll};
use crate::{Result, fail};

/// With these reasons, the operator takes no step until a person acts.
const NEED_A_PERSON: &[&str] = &[
    "AccessDenied",
    "CopiedVolumes",
    "DiskDeleted",
    "DisksOfAnotherCluster",
    "Hibernated",
    "NameTaken",
    "Paused",
    "PeerUrlChanged",
    "RestoreFailed",
    "SpecRefused",
    "UnknownLearner",
    "WaitingForBackup",
];
/// These reasons also appear for a moment during a restart.
const MAY_PASS: &[&str] = &[
    "ApplyFailed",
    "AuthProblem",
    "CertificateProblem",
    "HandshakeFailed",
    "MemberExited",
    "MemberUnreachable",
    "ProtectingQuorum",
    "QuorumLost",
    "ReconcileFailed",
    "WaitingForPeers",
];
/// A container that has restarted this often without getting ready will not get ready.
const RESTARTS_MAX: i64 = 3;

pub(crate) fn selector(name: &str) -> String {
    format!("{CLUSTER_LABEL}={name}")
}

pub(crate) fn job_selector(job: &str) -> String {
    format!("batch.kubernetes.io/job-name={job}")
}

/// Returns the current state of a cluster that the command has seen before.
pub(crate) fn refresh(kubectl: &Kubectl, earlier: &Value) -> Result<Value> {
    match kubectl.find(CLUSTERS, earlier.name())? {
        Some(cluster) if cluster.uid() == earlier.uid() => Ok(cluster),
        _ => fail(format!("the cluster {} was deleted meanwhile", earlier.name())),
    }
}

/// Fails if one of these fields of the spec is true.
pub(crate) fn refuse_if(kubectl: &Kubectl, cluster: &Value, fields: &[&str]) -> Result<()> {
    let Some(field) = fields.iter().find(|field| cluster["spec"][field] == true) else {
        return Ok(());
    };
    let name = cluster.name();
    let resume = format!(r#"patch qc {name} --type=merge -p '{{"spec":{{"{field}":false}}}}'"#);
    fail(format!("the cluster {name} is {field}; first run `{}`", kubectl.shown(&resume)))
}

pub(crate) fn is_serving(pod: &Value) -> bool {
    pod.is("Ready") && pod.at("/metadata/deletionTimestamp").is_null()
}

pub(crate) fn silent_operator<T>() -> Poll<T> {
    let text = "the operator has not reacted yet; if it stays so, check that it runs and watches this namespace";
    Poll::Blocked(text.to_owned(), OPERATOR)
}

/// Returns `Done` once all desired members serve and no step is pending.
pub(crate) fn settling(cluster: &Value, pods: &[Value]) -> Poll<()> {
    if cluster.number("/status/observedGeneration") != cluster.number("/metadata/generation") {
        return silent_operator();
    }
    let replicas = cluster.number("/spec/replicas");
    let serving = pods.iter().filter(|pod| is_serving(pod)).count();
    let has_all = cluster.number("/status/readyMembers") == replicas
        && i64::try_from(serving) == Ok(replicas);
    // An alarm keeps a cluster from being ready, but not from being restarted.
    let is_only_full =
        cluster.condition("Ready")["reason"] == "OutOfSpace" && !cluster.is("Progressing");
    if has_all && (cluster.is("Ready") || is_only_full) {
        return Poll::Done(());
    }
    for (reasons, patience) in [(NEED_A_PERSON, BRIEF), (MAY_PASS, LONG)] {
        let conditions = ["Ready", "Progressing"].map(|type_| cluster.condition(type_));
        if let Some(found) = conditions.iter().find(|it| reasons.contains(&it.text("/reason"))) {
            let text = format!("{}: {}", found.text("/reason"), found.text("/message"));
            return Poll::Blocked(text, patience);
        }
    }
    let failure = cluster.text("/status/operation/error");
    let message = cluster.condition("Progressing").text("/message").to_owned();
    match pods.iter().filter_map(obstacle).min_by_key(|(_, patience)| *patience) {
        Some((text, patience)) => Poll::Blocked(text, patience),
        None if !failure.is_empty() => Poll::Blocked(message, LONG),
        None if cluster.is("Ready") => silent_operator(),
        None => Poll::Working(message),
    }
}

/// Returns why a pod does not start, and the patience with that cause.
pub(crate) fn obstacle(pod: &Value) -> Option<(String, Duration)> {
    let name = pod.name();
    let scheduled = pod.condition("PodScheduled");
    if scheduled["status"] == "False" {
        return Some((format!("pod {name} has no node yet: {}", scheduled.text("/message")), LONG));
    }
    // A sidecar among the init containers runs too, but it is ready.
    let is_working = |it: &Value| it.at("/state/running").is_object() && it["ready"] != true;
    let is_initializing = pod.items("/status/initContainerStatuses").iter().any(is_working);
    let lists = ["/status/initContainerStatuses", "/status/containerStatuses"];
    lists.into_iter().flat_map(|list| pod.items(list)).find_map(|container| {
        let waiting = container.at("/state/waiting");
        let (reason, message) = (waiting.text("/reason"), waiting.text("/message"));
        if container.number("/restartCount") >= RESTARTS_MAX && reason == "CrashLoopBackOff" {
            let end = container.at("/lastState/terminated");
            let (code, why) = (end.number("/exitCode"), end.text("/reason"));
            return Some((
                format!("pod {name} keeps exiting with code {code} ({why}); see its logs"),
                BRIEF,
            ));
        }
        let patience = match reason {
            "" | "CrashLoopBackOff" => return None,
            "PodInitializing" if is_initializing => return None,
            // A volume that cannot be mounted shows only in the pod's Events.
            "ContainerCreating" | "PodInitializing" => {
                return Some((format!("pod {name} is starting"), 2 * LONG));
            }
            "ErrImagePull" | "ImagePullBackOff" => OPERATOR,
            _ => BRIEF,
        };
        Some((format!("pod {name} cannot start: {reason}: {message}"), patience))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cluster(ready: &str, reason: &str) -> Value {
        let conditions = json!([
            {"type": "Ready", "status": ready, "reason": reason, "message": "why"},
            {"type": "Progressing", "status": "False", "message": "step"},
        ]);
        let status = json!({"observedGeneration": 2, "readyMembers": 1, "conditions": conditions});
        json!({"metadata": {"generation": 2}, "spec": {"replicas": 1}, "status": status})
    }

    #[test]
    fn outdated_status_is_never_done() {
        let pods = [json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}})];
        let mut ready = cluster("True", "AllMembersServe");
        assert_eq!(settling(&ready, &pods), Poll::Done(()));
        assert_eq!(settling(&cluster("False", "OutOfSpace"), &pods), Poll::Done(()));
        assert_eq!(settling(&ready, &[]), silent_operator());
        ready["metadata"]["generation"] = json!(3);
        assert_eq!(settling(&ready, &pods), silent_operator());
    }

    #[test]
    fn obstacle_is_reported_with_its_cause() {
        let refused = Poll::Blocked("SpecRefused: why".to_owned(), BRIEF);
        assert_eq!(settling(&cluster("False", "SpecRefused"), &[]), refused);
        let rolling = cluster("False", "RestartingMember");
        assert_eq!(settling(&rolling, &[]), Poll::Working("step".to_owned()));
        let state = json!({"waiting": {"reason": "ImagePullBackOff", "message": "no such tag"}});
        let pod =
            json!({"metadata": {"name": "a"}, "status": {"containerStatuses": [{"state": state}]}});
        let text = "pod a cannot start: ImagePullBackOff: no such tag".to_owned();
        assert_eq!(settling(&rolling, &[pod]), Poll::Blocked(text, OPERATOR));
    }

    #[test]
    fn running_init_container_is_no_obstacle() {
        let waiting = json!({"waiting": {"reason": "PodInitializing"}});
        for (state, is_blocked) in [(&json!({"running": {}}), false), (&waiting, true)] {
            let (init, main) = (json!([{"state": state}]), json!([{"state": waiting}]));
            let pod = json!({"status": {"initContainerStatuses": init, "containerStatuses": main}});
            assert_eq!(obstacle(&pod).is_some(), is_blocked);
        }
    }
}
