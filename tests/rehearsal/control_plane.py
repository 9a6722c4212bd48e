"""A rehearsal beside the etcd of a Kubernetes control plane must end equal.

etcd requires client certificates, and the API server compacts it. The control plane has no node, so its pods stay pending.
"""

import argparse
import http.client
import itertools
import json
import secrets
import ssl
import subprocess
import sys
import time

from processes import QUORATE, Processes, free_port, wait_until

# The default of kube-apiserver. A short run compacts more often.
COMPACTION_SECONDS = 300
STEPS_PER_NAMESPACE = 20


class Api:
    """An administrator's client of the API server."""

    def __init__(self, port, token, ca):
        self.port = port
        self.token = token
        self.context = ssl.create_default_context(cafile=ca)

    def call(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=self.context, timeout=60)
        connection.request(method, path, body and json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read()
        connection.close()
        if response.status >= 300:
            raise OSError(f"{method} {path}: {response.status} {text}")

    def is_ready(self):
        try:
            self.call("GET", "/readyz")
        except OSError:
            return False
        return True


def start_control_plane(processes, etcd_url, compaction_seconds):
    certs = processes.dir / "certs"
    port = free_port()
    token = secrets.token_hex()
    (processes.dir / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    subprocess.run(["openssl", "genrsa", "-out", certs / "accounts.key", "2048"], check=True, capture_output=True)
    server = processes.start(
        "kube-apiserver",
        f"--etcd-servers={etcd_url}",
        f"--etcd-cafile={certs}/ca.crt",
        f"--etcd-certfile={certs}/root-client.crt",
        f"--etcd-keyfile={certs}/root-client.key",
        f"--etcd-compaction-interval={compaction_seconds}s",
        f"--event-ttl={compaction_seconds}s",
        "--lease-reuse-duration-seconds=10",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        f"--secure-port={port}",
        f"--tls-cert-file={certs}/etcd-server.crt",
        f"--tls-private-key-file={certs}/etcd-server.key",
        f"--token-auth-file={processes.dir}/tokens",
        "--authorization-mode=RBAC",
        "--service-cluster-ip-range=10.96.0.0/24",
        "--service-account-issuer=https://127.0.0.1",
        f"--service-account-key-file={certs}/accounts.key",
        f"--service-account-signing-key-file={certs}/accounts.key",
    )
    api = Api(port, token, certs / "ca.crt")
    wait_until("the API server starts", server, api.is_ready)
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": f"{certs}/ca.crt"}
    kubeconfig = {
        "clusters": [{"name": "it", "cluster": cluster}],
        "users": [{"name": "it", "user": {"token": token}}],
        "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
        "current-context": "it",
    }
    (processes.dir / "kubeconfig").write_text(json.dumps({"apiVersion": "v1", "kind": "Config"} | kubeconfig))
    processes.start(
        "kube-controller-manager",
        f"--kubeconfig={processes.dir}/kubeconfig",
        "--secure-port=0",
        f"--flex-volume-plugin-dir={processes.dir}/plugins",
        f"--service-account-private-key-file={certs}/accounts.key",
    )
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
    certs = processes.dir / "certs"
    making = [QUORATE, "certs", f"--dir={certs}", "--member=etcd=127.0.0.1", "--client=root"]
    subprocess.run(making, check=True, stdout=subprocess.DEVNULL)
    tls = []
    for prefix, name, ca in [("", "etcd-server", "ca"), ("peer-", "etcd-peer", "peer-ca")]:
        tls += [f"--{prefix}cert-file={certs}/{name}.crt", f"--{prefix}key-file={certs}/{name}.key"]
        tls += [f"--{prefix}trusted-ca-file={certs}/{ca}.crt", f"--{prefix}client-cert-auth=true"]
    credentials = [f"--cacert={certs}/ca.crt", f"--cert={certs}/root-client.crt", f"--key={certs}/root-client.key"]
    _, url, flags = processes.start_etcd("https", [*tls, "--snapshot-count=1000"], credentials)
    compaction_seconds = min(COMPACTION_SECONDS, seconds // 5)
    api = start_control_plane(processes, url, compaction_seconds)

    times = [f"--duration={seconds}s", f"--hash-interval={compaction_seconds * 4 // 5}s"]
    rehearsal = processes.start_rehearsal([*flags, *credentials, *times, f"--scratch-dir={processes.dir}"])
    for step in itertools.count():
        if rehearsal.poll() is not None:
            break
        churn(api, step)
        time.sleep(1)
    return rehearsal.returncode, json.load(rehearsal.stdout)


def main():
    parser = argparse.ArgumentParser(prog=".ci/rehearse control-plane", description=__doc__)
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
