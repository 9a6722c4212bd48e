"""A rehearsal beside the etcd of a Kubernetes control plane must end equal.

etcd requires client certificates, and the API server compacts it. The control plane has no node, so its pods stay pending.
"""

import argparse
import itertools
import json
import secrets
import sys
import time

from harness.kubernetes import ApiServer
from processes import QUORATE, Processes

# The default of kube-apiserver. A short run compacts more often.
COMPACTION_SECONDS = 300
STEPS_PER_NAMESPACE = 20


def start_control_plane(processes, etcd_url, compaction_seconds):
    certs = processes.directory / "certs"
    api = ApiServer(processes, [etcd_url])
    api.start(
        f"--etcd-cafile={certs}/ca.crt",
        f"--etcd-certfile={certs}/root-client.crt",
        f"--etcd-keyfile={certs}/root-client.key",
        f"--etcd-compaction-interval={compaction_seconds}s",
        f"--event-ttl={compaction_seconds}s",
        "--lease-reuse-duration-seconds=10",
    )
    controllers = (
        "kube-controller-manager",
        f"--kubeconfig={api.kubeconfig}",
        "--secure-port=0",
        f"--flex-volume-plugin-dir={processes.directory}/plugins",
        f"--service-account-private-key-file={api.key}",
    )
    processes.spawn("controllers", controllers)
    return api


def churn(api, step):
    """Changes a Secret and a Deployment, in a namespace that is replaced from time to time."""
    number, age = divmod(step, STEPS_PER_NAMESPACE)
    namespace = f"/api/v1/namespaces/churn-{number}"
    deployments = f"/apis/apps/v1/namespaces/churn-{number}/deployments"
    if age == 0:
        labels = {"app": "web"}
        pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "localhost/unused"}]}}
        spec = {"selector": {"matchLabels": labels}, "template": pod}
        api.call("POST", "/api/v1/namespaces", {"metadata": {"name": f"churn-{number}"}})
        api.call("POST", f"{namespace}/secrets", {"metadata": {"name": "web"}})
        api.call("POST", deployments, {"metadata": {"name": "web"}, "spec": spec})
    api.call("PATCH", f"{namespace}/secrets/web", {"stringData": {"password": secrets.token_hex(500)}})
    api.call("PATCH", f"{deployments}/web", {"spec": {"replicas": step % 4}})
    if age == STEPS_PER_NAMESPACE - 1:
        api.call("DELETE", namespace)


def rehearse(processes, seconds):
    """Returns the exit code and the report."""
    certs = processes.directory / "certs"
    processes.check(QUORATE, "certs", f"--dir={certs}", "--member=etcd=127.0.0.1", "--client=root")
    tls = []
    for prefix, name, ca in [("", "etcd-server", "ca"), ("peer-", "etcd-peer", "peer-ca")]:
        tls += [f"--{prefix}cert-file={certs}/{name}.crt", f"--{prefix}key-file={certs}/{name}.key"]
        tls += [f"--{prefix}trusted-ca-file={certs}/{ca}.crt", f"--{prefix}client-cert-auth=true"]
    credentials = [f"--cacert={certs}/ca.crt", f"--cert={certs}/root-client.crt", f"--key={certs}/root-client.key"]
    _, url, flags = processes.start_etcd("https", [*tls, "--snapshot-count=1000"], credentials)
    compaction_seconds = min(COMPACTION_SECONDS, seconds // 5)
    api = start_control_plane(processes, url, compaction_seconds)

    times = [f"--duration={seconds}s", f"--hash-interval={compaction_seconds * 4 // 5}s"]
    rehearsal = processes.start_rehearsal([*flags, *credentials, *times, f"--scratch-dir={processes.directory}"])
    for step in itertools.count():
        if rehearsal.poll() is not None:
            break
        churn(api, step)
        time.sleep(1)
    return rehearsal.returncode, json.load(rehearsal.stdout)


def main():
    parser = argparse.ArgumentParser(prog=".ci/steps/rehearse control-plane", description=__doc__)
    parser.add_argument("--seconds", type=int, default=1800)
    seconds = parser.parse_args().seconds
    if seconds < 60:
        parser.error("a run needs at least 60 seconds for its compactions and leases")
    with Processes() as processes:
        code, report = rehearse(processes, seconds)
    print(json.dumps(report, indent=2))
    kinds = ["transaction", "compaction", "lease grant", "lease revoke"]
    faults = [f"no {kind} was replayed" for kind in kinds if kind not in report["commands"]]
    if code != 0 or report["start_overs"]:
        faults.append("the rehearsal has not ended equal in one attempt")
    if report["revisions"]["compared"] < 0.9 * report["revisions"]["replayed"]:
        faults.append("less than 90 % of the revisions were compared")
    sys.exit("; ".join(faults) or None)


if __name__ == "__main__":
    main()
