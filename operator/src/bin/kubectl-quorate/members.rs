//! The commands that work on the members' pods: `restart` and `ctl`.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::os::unix::process::CommandExt as _;

use k8s_openapi::jiff::Timestamp;
use quorate_operator::api::keys::RESTART;
use serde_json::{Value, json};

use crate::cluster::{self, is_serving};
use crate::kubectl::{CLUSTERS, Kubectl, not_started};
use crate::text::{ValueExt as _, say};
use crate::wait::{self, Poll};
use crate::{Result, fail};

/// The server's container. A sidecar may be the pod's default.
pub(crate) const CONTAINER: &str = "--container=quorate";

pub(crate) fn restart(kubectl: &Kubectl, name: &str) -> Result<()> {
    let cluster = kubectl.get(CLUSTERS, name)?;
    cluster::refuse_if(kubectl, &cluster, &["paused", "hibernated"])?;
    let selector = cluster::selector(name);
    let old = kubectl.list("pods", &selector)?;
    // The fraction of a second makes each request differ from the previous one.
    let request = json!({"metadata": {"annotations": {RESTART: Timestamp::now().to_string()}}});
    kubectl.patch_cluster(&cluster, request)?;
    wait::until(kubectl, || {
        // The status is read last, so that it is not older than the pods.
        let pods = kubectl.list("pods", &selector)?;
        Ok(restarting(&cluster::refresh(kubectl, &cluster)?, &old, &pods))
    })?;
    say(&format!("All members of {name} have restarted."));
    Ok(())
}

fn restarting(cluster: &Value, old: &[Value], pods: &[Value]) -> Poll<()> {
    let is_new = |pod: &&Value| old.iter().all(|old| old.uid() != pod.uid());
    let new = pods.iter().filter(is_new).count();
    let count = format!("{new} of {} pods are new", cluster.number("/spec/replicas"));
    match cluster::settling(cluster, pods) {
        Poll::Done(()) if new < pods.len() => cluster::silent_operator(),
        Poll::Working(step) => Poll::Working(format!("{count}: {step}")),
        other => other,
    }
}

/// Replaces this process by `kubectl exec`, which passes on input, output, signals and the exit code.
pub(crate) fn ctl(kubectl: &Kubectl, name: &str, args: &[OsString]) -> Result<()> {
    let pod = member_pod(kubectl, &kubectl.get(CLUSTERS, name)?)?;
    let mut command = kubectl.command();
    command.args(["exec", &pod, CONTAINER, "--stdin"]);
    if io::stdin().is_terminal() && io::stdout().is_terminal() {
        command.arg("--tty");
    }
    Err(not_started(&command.args(["--", "quorate", "ctl"]).args(args).exec()))
}

/// Returns the name of the pod that is most likely to answer.
pub(crate) fn member_pod(kubectl: &Kubectl, cluster: &Value) -> Result<String> {
    let pods = kubectl.list("pods", &cluster::selector(cluster.name()))?;
    if let Some(pod) = choose(cluster, &pods) {
        return Ok(pod.name().to_owned());
    }
    none_runs(kubectl, cluster)
}

pub(crate) fn none_runs<T>(kubectl: &Kubectl, cluster: &Value) -> Result<T> {
    cluster::refuse_if(kubectl, cluster, &["hibernated"])?;
    let why = cluster.condition("Ready").text("/message");
    fail(format!("no member of {} runs; the cluster reports: {why}", cluster.name()))
}

/// Prefers the leader, which `move-leader` needs. Without a quorum, a running member still answers some commands.
fn choose<'a>(cluster: &Value, pods: &'a [Value]) -> Option<&'a Value> {
    let running = pods.iter().filter(|pod| is_running(pod));
    running.max_by_key(|pod| (is_serving(pod), pod.name() == cluster.text("/status/leader")))
}

pub(crate) fn is_running(pod: &Value) -> bool {
    let runs = |container: &Value| {
        container["name"] == "quorate" && container.at("/state/running").is_object()
    };
    pod.items("/status/containerStatuses").iter().any(runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, ready: &str, state: &str) -> Value {
        let status = json!({
            "conditions": [{"type": "Ready", "status": ready}],
            "containerStatuses": [{"name": "quorate", "state": {state: {}}}],
        });
        json!({"metadata": {"name": name, "uid": name}, "status": status})
    }

    #[test]
    fn ready_cluster_with_old_pod_has_not_restarted() {
        let status =
            json!({"readyMembers": 1, "conditions": [{"type": "Ready", "status": "True"}]});
        let cluster = json!({"spec": {"replicas": 1}, "status": status});
        let old = [pod("old", "True", "running")];
        assert_eq!(restarting(&cluster, &old, &old), cluster::silent_operator());
        assert_eq!(restarting(&cluster, &old, &[pod("new", "True", "running")]), Poll::Done(()));
    }

    #[test]
    fn ctl_avoids_members_that_cannot_answer() {
        let pods = [
            pod("crashed", "False", "waiting"),
            pod("cut", "False", "running"),
            pod("a", "True", "running"),
            pod("b", "True", "running"),
        ];
        let chosen = |leader: &str, count: usize| {
            choose(&json!({"status": {"leader": leader}}), &pods[..count]).map(Value::name)
        };
        assert_eq!(chosen("a", 4), Some("a"));
        assert_eq!(chosen("cut", 3), Some("a"));
        assert_eq!(chosen("crashed", 2), Some("cut"));
        assert_eq!(chosen("crashed", 1), None);
    }
}
