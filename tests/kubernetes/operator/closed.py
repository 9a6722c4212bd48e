"""The scenarios of suite.py for a cluster that is closed by default, and opens only by written values."""

import contextlib
import json
import tempfile
from typing import Any

import pki
from kube import (
    NAMESPACE,
    TOP,
    apply,
    check,
    cluster,
    conditions,
    follow,
    get,
    kubectl,
    patch,
    pods,
    ready,
    reported,
    run,
    uids,
    until,
)
from plugin import command, console, quorate, wait_healthy
from security import AUTH, OPERATOR, TLS, ctl, helm, manifest, refused

Json = dict[str, Any]

CHART = str(TOP / "charts" / "quorate")
SMALL = "replicas=1,storage.size=100Mi,storage.onDelete=Delete"
# Words of the API server's refusals.
WOULD_OPEN = "would open the cluster"
WOULD_LOCK_OUT = "would lock out"
OMITS_AUTH = "auth.enabled is true"


def minimal(name: str, **spec: Any) -> Json:
    """Returns a cluster of one member whose manifest says nothing about TLS."""
    found: Json = cluster(name, 1, **spec)
    del found["spec"]["tls"]
    return found


def release(name: str, *values: str) -> str:
    notes: str = helm("upgrade", "--install", name, CHART, "--set", ",".join([SMALL, *values]))
    return notes


def try_patch(name: str, spec: Json) -> None:
    kubectl("patch", "qc", name, "--dry-run=server", "--type=merge", "-p", json.dumps({"spec": spec}))


def shows(name: str, column: str, word: str) -> None:
    """Waits until `kubectl get qc` has this word in a column."""

    def holds() -> bool:
        header, row = kubectl("get", "qc", name).splitlines()
        check(row[header.index(column) :].split()[0] == word, f"the table is\n{header}\n{row}")
        return True

    until(30, f"{column} of {name} is {word}", holds)


def exports_open(name: str, value: int) -> None:
    """Waits for the value of the metric on which the alert QuorateClusterOpened relies."""
    line = f'quorate_cluster_open{{cluster="{name}",namespace="{NAMESPACE}"}} {value}'
    operators = [pod["metadata"]["name"] for pod in get("pods", "", "-l", OPERATOR)["items"]]
    paths = [f"/api/v1/namespaces/{NAMESPACE}/pods/{pod}:8080/proxy/metrics" for pod in operators]
    until(30, line, lambda: any(line in kubectl("get", "--raw", path) for path in paths))


def check_closed(suite: Any, name: str) -> None:
    refused("only TLS", suite.etcdctl, name, "get", "kept")


def check_open(suite: Any, name: str) -> None:
    found = suite.etcdctl(name, "get", "kept")
    check(found.split() == ["kept", "yes"], f"a plaintext client reads {found!r}")


def adopt_without_tls_block(name: str) -> None:
    """Replaces a plaintext cluster by one that has the default mode, and adopts its PVC."""
    apply(cluster(name, 1, storage={"size": "100Mi"}))
    ready(name)
    ctl(name, "put", "kept", "yes")
    kubectl("delete", "qc", name)
    until(90, "the pods are gone", lambda: not pods(name))
    apply(minimal(name))
    follow(reported(name, "DisksOfAnotherCluster"))
    ready(name)
    check(conditions(name)["Secure"]["reason"] == "PlaintextKept", f"it reports {conditions(name)['Secure']}")
    shows(name, "SECURITY", "Plaintext")


class ClosedScenarios:
    def closed_chart(self: Any) -> None:
        """The chart's defaults refuse strangers. The table follows the backups, and the Service has its sources."""
        name = "sealed-chart"
        with contextlib.ExitStack() as undo:
            check(f"Secret {name}-client" in release(name), "the notes lack the Secret")
            undo.callback(helm, "uninstall", name)
            ready(name)
            check_closed(self, name)
            with self.client(name, {"ca.crt": pki.read(f"{name}-client")["ca.crt"]}) as anonymous:
                refused("certificate", anonymous, "get", "kept")
            check(self.etcdctl(name, "put", "kept", "yes", secret=f"{name}-client") == "OK", "put failed")
            shows(name, "SECURITY", "MutualTLS")

            shows(name, "BACKUPS", "None")
            apply(manifest("QuorateBackupSchedule", "leap-day", name, schedule="0 0 29 2 *", target=self.target(name)))
            shows(name, "BACKUPS", "NoneYet")
            self.save(name)
            shows(name, "BACKUPS", "Scheduled")
            kubectl("delete", "qbs", "leap-day")
            shows(name, "BACKUPS", "Unscheduled")

            balanced = {"type": "LoadBalancer"}
            refused("needs `type: LoadBalancer`", try_patch, name, {"service": {"loadBalancerSourceRanges": ["10.0.0.0/8"]}})
            refused("loadBalancerSourceRanges", try_patch, name, {"service": balanced | {"loadBalancerSourceRanges": ["10.0.0.1"]}})
            for ranges in (["192.0.2.0/24", "2001:db8::/32"], None):
                patch(name, {"service": balanced | {"loadBalancerSourceRanges": ranges}})
                ready(name)
                found = get("service", name)["spec"].get("loadBalancerSourceRanges")
                check(found == ranges, f"the Service has the sources {found}")

    def forgotten_values(self: Any) -> None:
        """An upgrade without the values leaves TLS and users on. Written values open the cluster in stages."""
        name = "forgetful"
        with contextlib.ExitStack() as undo:
            release(name, "tls.mode=Operator,auth.enabled=true")
            undo.callback(helm, "uninstall", name)
            ready(name)
            ctl(name, "put", "kept", "yes")
            refused(OMITS_AUTH, release, name, "config.logLevel=warn")
            refused(WOULD_OPEN, release, name, "tls.mode=Disabled,tls.allowPlaintext=true,auth.enabled=false")
            shows(name, "SECURITY", "TLS+Auth")

            release(name, "tls.mode=Operator,auth.enabled=false")
            shows(name, "SECURITY", "MutualTLS")
            release(name)
            ready(name)
            check_closed(self, name)
            exports_open(name, 0)

            release(name, "tls.allowPlaintext=true")
            ready(name)
            exports_open(name, 1)
            release(name, "tls.mode=Disabled")
            ready(name)
            refused(WOULD_LOCK_OUT, release, name)
            check_open(self, name)

    def adopt_plaintext(self: Any) -> None:
        """Adopted PVCs keep their plaintext clients until allowPlaintext is set and cleared."""
        name = "legacy"
        with contextlib.ExitStack() as undo:
            undo.callback(kubectl, "delete", "qc", name, "--ignore-not-found")
            adopt_without_tls_block(name)
            # This drops the annotations of the cluster, among them the request for the adoption.
            kubectl("replace", "-f", "-", text=json.dumps(minimal(name)))
            ready(name)
            check_open(self, name)
            exports_open(name, 1)

            before = uids(name)
            patch(name, {"tls": {"allowPlaintext": True}})
            ready(name)
            check(conditions(name)["Secure"]["reason"] == "PlaintextAllowed", f"it reports {conditions(name)['Secure']}")
            check(uids(name) == before, "a member restarted")
            patch(name, {"tls": {"allowPlaintext": False}})
            kubectl("wait", "--for=condition=Secure", "--timeout=110s", f"qc/{name}")
            ready(name)
            check_closed(self, name)
            exports_open(name, 0)
            refused(WOULD_OPEN, try_patch, name, {"tls": {"mode": "Disabled"}})

    def stay_plaintext(self: Any) -> None:
        """A cluster with adopted PVCs takes the mode Disabled at once. The remedy for AccessDenied then closes it."""
        name = "stayed"
        with contextlib.ExitStack() as undo:
            undo.callback(kubectl, "delete", "qc", name, "--ignore-not-found")
            adopt_without_tls_block(name)
            patch(name, {"tls": {"mode": "Disabled"}})
            ready(name)
            check(conditions(name)["Secure"]["reason"] == "PlaintextClients", f"it reports {conditions(name)['Secure']}")
            refused(WOULD_LOCK_OUT, lambda: kubectl("replace", "-f", "-", text=json.dumps(minimal(name))))

            ctl(name, "user", "add", "root:by-hand")
            ctl(name, "auth", "enable")
            reported(name, "AccessDenied")
            ctl(name, "--user", "root:by-hand", "auth", "disable")
            patch(name, {"tls": TLS, "auth": AUTH})
            ready(name, 150)
            shows(name, "SECURITY", "TLS+Auth")

    def tls_before_start(self: Any) -> None:
        """A cluster that has not served takes any mode. With another image than the operator's, its peers use TLS too."""
        name = "undecided"
        missing = {"tag": "does-not-exist", "pullPolicy": "Never"}
        with contextlib.ExitStack() as undo:
            apply(cluster(name, 1, image=missing))
            undo.callback(kubectl, "delete", "qc", name)
            labels = until(60, "the pod exists", lambda: pods(name)[f"{name}-0"] if pods(name) else None)["metadata"]["labels"]
            check(labels.get("quorate.io/peer-tls") == "Required", f"the pod has the labels {labels}")
            patch(name, {"tls": TLS})
            until(60, "the pod has client TLS", lambda: "quorate.io/client-tls" in get("pod", f"{name}-0")["metadata"]["labels"])
            patch(name, {"tls": {"mode": "Disabled"}, "image": None})
            ready(name, 120)
            check(self.etcdctl(name, "put", "kept", "yes") == "OK", "put failed")

    def plugin_defaults(self: Any) -> None:
        """An import keeps the plaintext of its source, and warns. A restore without manifests gives a closed cluster."""
        name = "inflow"
        check(self.s3, "this scenario needs --s3")
        with contextlib.ExitStack() as undo:
            undo.callback(kubectl, "delete", "pvc", "-l", f"quorate.io/cluster={name}", "--wait=false")
            undo.callback(kubectl, "delete", "qc", name, "--ignore-not-found")
            with self.cluster("spring", 1), tempfile.NamedTemporaryFile("w") as file:
                ctl("spring", "put", "kept", "yes")
                chosen = minimal(name)
                chosen["spec"]["tls"] = {"peers": "Disabled"}
                json.dump(chosen, file)
                file.flush()
                importing = command("import", name, "-f", file.name, "--from=http://spring:2379")
                output = run("sh", "-c", '"$@" 2>&1', "sh", *importing, timeout=300)
            check("open to every pod" in output and f"http://{name}." in output, f"the import printed {output}")
            check_open(self, name)

            backup = self.save(name)["fromBackup"]["backupRef"]["name"]
            s3 = get("qb", backup)["spec"]["target"]["s3"]
            kubectl("delete", f"qb/{backup}", f"qc/{name}")
            until(90, "the PVC is gone", lambda: not get("pvc", "", "-l", f"quorate.io/cluster={name}")["items"])
            target = [f"--target=s3://{s3['bucket']}/{s3['prefix']}", f"--endpoint={s3['endpoint']}", f"--region={s3['region']}"]
            quorate("restore", name, "--newest", "--yes", "--credentials-secret=s3", *target)
            check_closed(self, name)
            check(quorate("ctl", name, "--", "get", "kept").split() == ["kept", "yes"], "the key is gone")
            with console(name, "--no-open") as (process, url):
                wait_healthy(url)
                process.kill()
