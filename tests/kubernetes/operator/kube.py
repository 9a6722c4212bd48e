"""Runs kubectl and helm, and waits for conditions."""

import contextlib
import ipaddress
import json
import os
import pathlib
import re
import subprocess

from harness.processes import Failed, wait_until

TOP = pathlib.Path(__file__).resolve().parents[3]
MANIFESTS = TOP / "operator" / "manifests"
# The namespace of the operator and its clusters.
NAMESPACE = "quorate-tests"
# This variable names the kubeconfig context. Helm reads it, and worker processes inherit it.
CONTEXT = "HELM_KUBECONTEXT"
# An unoptimized etcdctl needs 0.2 s of CPU time for a request with TLS. While pods start on a machine with two cores, a
# pod gets as little as 4 % of a core, so the default limits of 2 s and 5 s would fail requests to a healthy cluster.
ETCDCTL_TIMEOUTS = ["--dial-timeout=20s", "--command-timeout=20s"]
namespaces = [NAMESPACE]


class Failure(Exception):
    """A check that did not hold."""


def run(*command, text=None, timeout=120):
    """Returns the output of a command. Its errors become a Failure."""
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=timeout, check=False)
    if done.returncode != 0:
        raise Failure(f"{' '.join(command)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def kubectl(*arguments, text=None, timeout=120):
    place = ["--context", os.environ[CONTEXT], "--namespace", namespaces[-1]]
    return run("kubectl", *place, *arguments, text=text, timeout=timeout)


def etcdctl_in(pod: str, *arguments: str) -> str:
    """Runs etcdctl in a pod, for a check that does not depend on the latency."""
    return kubectl("exec", pod, "--", "etcdctl", *ETCDCTL_TIMEOUTS, *arguments)


@contextlib.contextmanager
def inside(namespace):
    """Lets kubectl use another namespace during the block."""
    namespaces.append(namespace)
    try:
        yield
    finally:
        namespaces.pop()


def get(kind, name="", *more):
    """Returns an object, or a list of objects, as Python data."""
    return json.loads(kubectl("get", kind, *([name] if name else []), *more, "-o", "json"))


def apply(manifest):
    """Applies an object, or the text of some objects."""
    text = manifest if isinstance(manifest, str) else json.dumps(manifest)
    return kubectl("apply", "-f", "-", text=text)


@contextlib.contextmanager
def temporary(version, kind, name, **fields):
    """Applies an object, and deletes it after the block."""
    apply({"apiVersion": version, "kind": kind, "metadata": {"name": name}} | fields)
    try:
        yield
    finally:
        kubectl("delete", kind, name, "--wait=false")


def patch(name, spec):
    kubectl("patch", "qc", name, "--type=merge", "-p", json.dumps({"spec": spec}))


def annotate(name, key, value):
    kubectl("annotate", "qc", name, "--overwrite", f"quorate.io/{key}={value}")


def until(seconds, what, holds):
    """Waits until `holds` returns something true, and returns that. A busy machine gets three times `seconds`."""
    try:
        return wait_until(what, holds, 3 * seconds, poll_seconds=0.5, tolerate=(Failure,))
    except Failed as error:
        raise Failure(str(error)) from None


def conditions(name):
    """Returns the conditions of a cluster by type."""
    found = get("qc", name).get("status", {}).get("conditions", [])
    return {condition["type"]: condition for condition in found}


def ready(name, seconds=90):
    """Waits until the status describes the newest spec, and all members serve."""

    def is_ready():
        cluster = get("qc", name)
        status = cluster.get("status", {})
        is_newest = status.get("observedGeneration") == cluster["metadata"]["generation"]
        ready = [one for one in status.get("conditions", []) if one["type"] == "Ready"]
        return is_newest and ready and ready[0]["status"] == "True" and status

    return until(seconds, f"{name} is ready", is_ready)


def pods(name):
    """Returns the pods of a cluster by name."""
    found = get("pods", "", "-l", f"quorate.io/cluster={name}")["items"]
    return {pod["metadata"]["name"]: pod for pod in found}


def is_ipv6(address: str) -> bool:
    return ipaddress.ip_address(address).version == 6


def url_host(pod: dict) -> str:
    """Returns the address of a pod as the host of a URL."""
    address = pod["status"]["podIP"]
    return f"[{address}]" if is_ipv6(address) else address


def iptables_for(address: str) -> str:
    """Returns the binary that filters the IP family of an address."""
    return "ip6tables" if is_ipv6(address) else "iptables"


def uids(name):
    return {pod: one["metadata"]["uid"] for pod, one in pods(name).items()}


def claims(name):
    """Returns the UIDs of a cluster's PVCs by name, without PVCs that are being deleted."""
    found = [claim["metadata"] for claim in get("pvc", "", "-l", f"quorate.io/cluster={name}")["items"]]
    return {claim["name"]: claim["uid"] for claim in found if "deletionTimestamp" not in claim}


def reported(name, reason, seconds=90):
    """Waits until the condition Ready has this reason, and returns its message."""

    def message():
        found = conditions(name).get("Ready", {})
        if found.get("reason") != reason:
            raise Failure(f"it reports {found}")
        return found["message"]

    return until(seconds, f"{name} reports {reason}", message)


def events(name):
    """Returns the reasons and notes of a cluster's Events in their order."""
    found = get("events.events.k8s.io")["items"]
    found = [event for event in found if event["regarding"]["name"] == name]
    found.sort(key=lambda event: event["eventTime"] or "")
    return [(event["reason"], event["note"]) for event in found]


def check(holds, what):
    if not holds:
        raise Failure(what)


def cluster(name, replicas=3, **spec):
    """Returns a manifest. The cluster is plaintext unless `tls` names a mode, so that clients need no certificate."""
    spec["tls"] = {"mode": "Disabled"} | spec.get("tls", {})
    return {
        "apiVersion": "quorate.io/v1alpha1",
        "kind": "QuorateCluster",
        "metadata": {"name": name},
        "spec": {"replicas": replicas, "storage": {"size": "100Mi", "onDelete": "Delete"}} | spec,
    }


def follow(message):
    """Runs the first kubectl command of a status message."""
    kubectl(*re.search("`kubectl ([^`]*)`", message)[1].split())


def rolled(name, before):
    """Waits until a cluster is ready without the pods that it had before."""
    until(180, "all pods are new", lambda: not set(before.values()) & set(uids(name).values()))
    ready(name)
