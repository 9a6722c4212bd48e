"""The scenarios of suite.py for `config.compactWhenFull` and `config.compress`."""

import contextlib
import json
import os
import pathlib
import re
import secrets
import signal
import ssl
import subprocess
import tempfile
import urllib.error
import urllib.request

from kube import (
    Failure,
    annotate,
    check,
    cluster,
    get,
    kubectl,
    patch,
    pods,
    ready,
    rolled,
    run,
    uids,
    until,
    url_host,
)
from security import changes_operator, helm, released_chart
from upgrades import last_commit

VARIABLE = "QUORATE_COMPACT_WHEN_FULL"
COMPRESS = "QUORATE_COMPRESS"
QUOTA_MIB = 64
OBJECT_BYTES = 500_000
CHANGES = 3 * QUOTA_MIB * 2**20 // OBJECT_BYTES + 1
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
# A cache of the API server counts each of its complete lists here.
LISTS = "apiserver_watch_cache_initializations_total"
# Each cache counts the progress notifications of its watch here.
NOTIFICATIONS = "etcd_bookmark_counts"
API_PORT = 16443


def check_variable(name: str, expected: list[str], variable: str = VARIABLE) -> None:
    """Checks the values that each member has for a variable, by default for that of `compactWhenFull`."""
    for pod, one in pods(name).items():
        values = [found["value"] for found in one["spec"]["containers"][0]["env"] if found["name"] == variable]
        check(values == expected, f"{pod} has {variable}={values}, expected {expected}")


def series(page, metric):
    """Returns the values of a metric by their labels."""
    return {labels: float(value) for labels, value in re.findall(rf"(?m)^{metric}(\{{.*\}}|) (\S+)$", page)}


class Tenant:
    """A second kube-apiserver, whose store is a cluster of the operator. It runs until `undo` ends.

    The process runs in the network of the lab's first node, because only nodes can reach a Service.
    """

    def __init__(self, undo, lab, name):
        directory = pathlib.Path(undo.enter_context(tempfile.TemporaryDirectory()))
        self.token = secrets.token_hex()
        (directory / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        run("openssl", "genrsa", "-out", str(directory / "key"), "2048")
        address = get("node", "node1")["status"]["addresses"][0]["address"]
        store = get("service", name)["spec"]["clusterIP"]
        self.url = f"https://{url_host({'status': {'podIP': address}})}:{API_PORT}"
        flags = [
            f"--etcd-servers=http://{url_host({'status': {'podIP': store}})}:2379",
            f"--bind-address={address}",
            f"--advertise-address={address}",
            f"--secure-port={API_PORT}",
            f"--service-cluster-ip-range={'fd6b:1ab:97::/112' if ':' in address else '10.97.0.0/24'}",
            "--cert-dir=.",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://tenant.invalid",
            "--service-account-key-file=key",
            "--service-account-signing-key-file=key",
        ]
        log = undo.enter_context((directory / "log").open("w"))
        command = [lab, "exec", "1", "kube-apiserver", *flags]
        process = undo.enter_context(subprocess.Popen(command, cwd=directory, stdout=log, stderr=log, start_new_session=True))
        undo.callback(os.killpg, process.pid, signal.SIGKILL)

        # The API server writes the key after its self-signed certificate.
        until(30, "the API server has a certificate", (directory / "apiserver.key").exists)
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=directory / "apiserver.crt"))
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
        until(60, "the API server is ready", lambda: self.call("GET", "/readyz") and self.call("GET", "/api/v1/namespaces/default"))

    def call(self, method, path, body=None):
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content_type}
        request = urllib.request.Request(self.url + path, body and json.dumps(body).encode(), headers, method=method)
        try:
            with self.opener.open(request, timeout=60) as response:
                return response.read().decode()
        except urllib.error.HTTPError as error:
            raise Failure(f"{method} {path}: {error.code} {error.read(300).decode()}") from error
        except OSError as error:
            raise Failure(f"{method} {path}: {error}") from error

    def series(self, metric):
        return series(self.call("GET", "/metrics"), metric)

    def wait_for_watches(self):
        """Waits until the watch of each cache has had a progress notification, which shows that it is open."""
        before = self.series(NOTIFICATIONS)
        caches = self.series(LISTS)

        def have_all_risen():
            now = self.series(NOTIFICATIONS)
            return all(now.get(labels, 0) > before.get(labels, 0) for labels in caches)

        until(20, "each cache gets a progress notification", have_all_risen)

    def check_lists(self, before):
        now = self.series(LISTS)
        again = [labels for labels, count in before.items() if now[labels] != count]
        check(before and not again, f"{len(again)} of {len(before)} caches have listed again, such as {again[:3]}")


def metric_sum(name, metric):
    paths = [f"/api/v1/namespaces/{one['metadata']['namespace']}/pods/{pod}:2379/proxy/metrics" for pod, one in pods(name).items()]
    return sum(series(kubectl("get", "--raw", path), metric)[""] for path in paths)


class HistoryScenarios:
    def compact_when_full(self):
        """A new cluster compacts when full, also after `kubectl replace`. Only a change of that value restarts members."""
        with self.cluster("switched-on") as name:
            check_variable(name, ["true"])
            before = uids(name)
            kubectl("replace", "-f", "-", text=json.dumps(cluster(name)))
            recorded = lambda: get("qc", name)["metadata"].get("annotations", {}).get("quorate.io/defaults")
            check(json.loads(until(30, "the defaults are back", recorded))["config"]["compactWhenFull"], "the default is lost")
            patch(name, {"config": {"compactWhenFull": True}})
            ready(name)
            check(uids(name) == before, "a member restarted")

            patch(name, {"config": {"compactWhenFull": False}})
            rolled(name, before)
            check_variable(name, [])

            # The API server would refuse a template with the user's variable beside the operator's.
            before = uids(name)
            patch(name, {"config": {"compactWhenFull": None}, "podTemplate": {"env": [{"name": VARIABLE, "value": "false"}]}})
            rolled(name, before)
            check_variable(name, ["false"])

    def operator_rollback(self):
        """A new cluster keeps its members and their variable through a rollback of the operator to the last release, and back."""
        self.install()
        with tempfile.TemporaryDirectory() as old, self.cluster("recorded") as name:
            before = uids(name)
            kubectl("rollout", "restart", f"statefulset/{name}")
            rolled(name, before)
            changes_operator(name, lambda: helm("upgrade", *released_chart(last_commit(), self.last_image, old)))
            changes_operator(name, self.install)
            before = uids(name)
            annotate(name, "restart", "now")
            rolled(name, before)
            check_variable(name, ["true"])

    def rewritten_config_map(self):
        """Under a kube-apiserver, changes of a large ConfigMap write three times the quota. None fails, and no cache lists again."""
        storage = {"size": f"{5 * QUOTA_MIB}Mi", "onDelete": "Delete"}
        with contextlib.ExitStack() as undo:
            name = undo.enter_context(self.cluster("rewritten", storage=storage, config={"quotaBytes": f"{QUOTA_MIB}Mi"}))
            tenant = Tenant(undo, self.lab, name)
            tenant.call("POST", CONFIG_MAPS, {"metadata": {"name": "large"}, "data": {"text": "x" * OBJECT_BYTES}})
            lists = tenant.series(LISTS)
            for number in range(CHANGES):
                tenant.call("PATCH", f"{CONFIG_MAPS}/large", {"metadata": {"labels": {"change": str(number)}}})
            compactions = metric_sum(name, "quorate_early_compactions_total")
            check(compactions > 0, "the store has never been full")
            tenant.check_lists(lists)

            # An idle watch resumes from its last progress notification. The members send those by their own default.
            tenant.wait_for_watches()
            before = uids(name)
            annotate(name, "restart", "now")
            rolled(name, before)
            tenant.wait_for_watches()
            tenant.check_lists(lists)
            print(f"    {CHANGES} changes, {compactions:.0f} early compactions, {len(lists)} caches")
