#!/usr/bin/env python3
"""Records what Kubernetes makes of a Job whose pods fail, are evicted, or lose their node.

The test of `operator/src/job_state` reads the result. The controllers for Jobs, nodes, taints and garbage are real.
This script plays the scheduler and the kubelets: it binds pods, reports their status, and keeps one of two nodes alive.
It needs `kube-apiserver`, `kube-controller-manager`, `kubectl` and `openssl` on the PATH, and no root.
"""

import argparse
import concurrent.futures
import datetime
import json
import time
from pathlib import Path

from harness.processes import Sandbox, wait_until
from loopback import WAIT_SECONDS_MAX, ControlPlane

RECORDS = Path(__file__).resolve().parents[3] / "operator/tests/jobs"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
PODS = "/api/v1/namespaces/default/pods"
NODES = "/api/v1/nodes"
CONTROLLERS = "job-controller,node-lifecycle-controller,taint-eviction-controller,garbage-collector-controller"
# A record is taken once the controllers have left a Job and its pods unchanged for this long.
QUIET_SECONDS = 3
IGNORE_EVICTIONS = {"rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}]}


def now():
    return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def until(what, holds):
    return wait_until(what, holds, WAIT_SECONDS_MAX, poll_seconds=0.5, tolerate=())


def container(name, **state):
    return {"name": name, "image": "none", "imageID": "", "ready": "running" in state, "restartCount": 0, "state": state}


def exited(code):
    return container("snapshot", terminated={"exitCode": code, "reason": "Error" if code else "Completed", "finishedAt": now()})


def trimmed(found, *spec_fields):
    """Returns an object without the fields that say nothing about its state."""
    metadata = {key: value for key, value in found["metadata"].items() if key in ("name", "creationTimestamp", "deletionTimestamp")}
    return {"metadata": metadata, "spec": {key: found["spec"][key] for key in spec_fields if key in found["spec"]}, "status": found["status"]}


class Job:
    """One Job, with the actions of the scheduler and the kubelets on its pods."""

    def __init__(self, api, records, name, sidecars=(), **spec):
        self.api, self.records, self.name, self.known = api, records, name, set()
        lost = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5}
        containers = [{"name": one, "image": "none"} for one in ("snapshot", *sidecars)]
        template = {"spec": {"restartPolicy": "Never", "containers": containers, "tolerations": [lost]}}
        api.call("POST", JOBS, {"metadata": {"name": name}, "spec": {"backoffLimit": 10, "template": template} | spec})

    def pods(self):
        found = self.api.call("GET", f"{PODS}?labelSelector=job-name%3D{self.name}")["items"]
        return sorted(found, key=lambda pod: pod["metadata"]["creationTimestamp"])

    def next_pod(self):
        name = until(f"{self.name} gets a pod", lambda: {pod["metadata"]["name"] for pod in self.pods()} - self.known).pop()
        self.known.add(name)
        return name

    def report(self, pod, phase, *containers, **status):
        self.api.call("PATCH", f"{PODS}/{pod}/status", {"status": {"phase": phase, "containerStatuses": containers} | status})

    def bind(self, pod, node):
        self.api.call("POST", f"{PODS}/{pod}/binding", {"metadata": {"name": pod}, "target": {"kind": "Node", "name": node}})

    def run(self, node="alive"):
        pod = self.next_pod()
        self.bind(pod, node)
        self.report(pod, "Running", container("snapshot", running={}))
        return pod

    def finish(self, pod, code):
        self.report(pod, "Failed" if code else "Succeeded", exited(code))

    def lose(self):
        """Runs a pod on the dead node, and waits until Kubernetes has evicted that pod."""
        pod = self.run("dead")
        until(f"{pod} is evicted", lambda: self.api.call("GET", f"{PODS}/{pod}")["metadata"].get("deletionTimestamp"))
        return pod

    def evict(self, pod):
        self.api.call("POST", f"{PODS}/{pod}/eviction", {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})

    def remove(self, pod):
        """Does what a kubelet does with a terminating pod."""
        self.finish(pod, 143)
        self.api.call("DELETE", f"{PODS}/{pod}?gracePeriodSeconds=0")

    def facts(self):
        job = trimmed(self.api.call("GET", f"{JOBS}/{self.name}"), "backoffLimit", "podFailurePolicy", "podReplacementPolicy")
        job["spec"]["template"] = {}
        return {"job": job, "pods": [trimmed(pod, "nodeName", "containers") for pod in self.pods()]}

    def record(self, case):
        def settled():
            before = self.facts()
            time.sleep(QUIET_SECONDS)
            return self.facts() == before and before

        facts = until(f"{self.name} settles", settled)
        nodes = [trimmed(node) for node in self.api.call("GET", NODES)["items"]]
        self.records[case] = {"case": case, "now": now(), "nodes": nodes} | facts


def plain(new):
    job = new("plain")
    pod = job.next_pod()
    unscheduled = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/2 nodes are available"}
    job.report(pod, "Pending", conditions=[unscheduled])
    job.record("pod has no node")
    job.bind(pod, "alive")
    job.record("pod starts")
    job.report(pod, "Running", container("snapshot", running={}))
    job.record("pod runs")
    job.finish(pod, 0)
    job.record("command succeeded")


def failing(new):
    job = new("failing")
    for _ in range(2):
        job.finish(job.run(), 1)
    job.record("command failed twice")
    job.finish(job.run(), 1)
    job.record("command failed three times")
    job.api.call("PATCH", f"{JOBS}/{job.name}", {"spec": {"backoffLimit": 2}})
    job.record("limit was lowered")


def evicted(new):
    job = new("evicted")
    for _ in range(2):
        pod = job.run()
        job.evict(pod)
        job.remove(pod)
    # A kubelet that evicts for lack of memory keeps the pod.
    disrupted = {"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"}
    job.report(job.run(), "Failed", exited(137), reason="Evicted", message="The node was low on memory.", conditions=[disrupted])
    pod = job.run()
    job.record("pod runs after three evictions")
    job.finish(pod, 0)
    job.record("command succeeded after three evictions")


def evicted_without_retries(new):
    job = new("once", backoffLimit=0)
    pod = job.run()
    job.evict(pod)
    job.record("only pod terminates on a healthy node")
    job.remove(pod)
    job.record("only pod was evicted")


def slow_eviction(new):
    job = new("slow")
    job.evict(job.run())
    job.finish(job.run(), 0)
    job.record("retry succeeded, and first pod terminates on a healthy node")


def lost_save(new):
    job = new("save")
    first = job.lose()
    second = job.run()
    job.record("retry runs, and first pod is lost")
    job.finish(second, 0)
    job.record("retry succeeded, and first pod is lost")
    job.remove(first)
    job.record("retry succeeded, and first pod has returned")


def lost_restore(new):
    job = new("restore", backoffLimit=0)
    job.lose()
    job.record("only pod is lost")
    job.api.call("DELETE", f"{JOBS}/{job.name}?propagationPolicy=Foreground")
    job.record("foreground deletion waits for a lost pod")


def lost_check(new):
    job = new("check", backoffLimit=0, podFailurePolicy=IGNORE_EVICTIONS)
    job.lose()
    job.record("pod with a failure policy is lost")


def late(new):
    job = new("late", activeDeadlineSeconds=5)
    pod = job.run()
    until("the deadline passes", lambda: job.pods()[0]["metadata"].get("deletionTimestamp"))
    job.remove(pod)
    job.record("deadline has passed")


def meshed(new):
    job = new("meshed", sidecars=["proxy"])
    job.report(job.run(), "Running", exited(0), container("proxy", running={}))
    job.record("sidecar outlives the command")


STORIES = [plain, failing, evicted, evicted_without_retries, slow_eviction, lost_save, lost_restore, lost_check, late, meshed]


def heartbeat(api, node):
    ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": now()}
    api.call("PATCH", f"{NODES}/{node}/status", {"status": {"conditions": [ready]}})


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("quorate", help="the binary")
    records = {}
    with Sandbox(WAIT_SECONDS_MAX) as sandbox, concurrent.futures.ThreadPoolExecutor(len(STORIES)) as threads:
        api = ControlPlane(sandbox, parser.parse_args().quorate).api
        api.start("--disable-admission-plugins=ServiceAccount")
        for node in ("alive", "dead"):
            api.call("POST", NODES, {"metadata": {"name": node}})
            heartbeat(api, node)
        flags = ["--secure-port=0", "--leader-elect=false", "--node-monitor-grace-period=20s", f"--controllers={CONTROLLERS}"]
        sandbox.spawn("controllers", ["kube-controller-manager", f"--kubeconfig={api.kubeconfig}", *flags])
        running = [threads.submit(story, lambda name, **spec: Job(api, records, name, **spec)) for story in STORIES]
        while concurrent.futures.wait(running, timeout=2).not_done:
            heartbeat(api, "alive")
        for story in running:
            story.result()
        version = api.call("GET", "/version")
    path = RECORDS / f"{version['major']}.{version['minor'].rstrip('+')}.jsonl"
    path.write_text("".join(json.dumps(records[case], separators=(",", ":")) + "\n" for case in sorted(records)))
    print(f"recorded {len(records)} cases of Kubernetes {version['gitVersion']} in {path}")


main()
