"""The scenarios of suite.py for a cluster that takes the place of another, and for the status afterwards."""

import contextlib
import json
import re
from typing import Any

import pki
from backups import complete, scheduled, start
from continuous import SECURED, archivers, keys
from kube import (
    annotate,
    apply,
    check,
    cluster,
    conditions,
    get,
    kubectl,
    pods,
    ready,
    reported,
    until,
)
from plugin import quorate, show
from security import OPERATOR, ctl, manifest

NEVER = "0 0 29 2 *"

Json = dict[str, Any]


def lose(name: str) -> None:
    """Deletes a cluster with all its PVCs, also those that a restore has set aside."""
    selector = f"quorate.io/cluster={name}"
    kubectl("delete", "qc", name, "--ignore-not-found")
    kubectl("delete", "pvc", "-l", selector, "--wait=false")
    until(120, "the pods and PVCs are gone", lambda: not kubectl("get", "pods,pvc", "-l", selector, "-o", "name"))


@contextlib.contextmanager
def archived_cluster(name: str, target: Json, **spec: Any):
    """Runs a cluster with a continuous backup. After the block, only the target is left."""
    try:
        apply(cluster(name, 1, **spec))
        apply(manifest("QuorateBackupSchedule", name, name, schedule=NEVER, continuous={"interval": "1s"}, target=target))
        ready(name, 180)
        yield
    finally:
        kubectl("delete", "qbs", name, "--ignore-not-found", "--cascade=foreground")
        until(60, "the archiver is gone", lambda: not get("pods", "", "-l", f"quorate.io/archiver={name}")["items"])
        lose(name)


def put_archived(name: str, color: str) -> str:
    """Writes a key, and waits until the archive has it. Returns the name of the archive."""
    revision = json.loads(ctl(name, "put", "color", color, "-w", "json"))["header"]["revision"]

    def archive() -> str | None:
        found = get("qbs", name).get("status", {}).get("continuous") or {}
        return found["archive"] if (found.get("toRevision") or 0) >= revision else None

    return until(180, f"revision {revision} is archived", archive)


def color_of(name: str) -> str:
    return ctl(name, "get", "color", "--print-value-only")


def save_by_schedule(name: str, backup: str) -> None:
    """Starts a Job once the CronJob is meant for the present cluster, and waits for its record."""
    uid = get("qc", name)["metadata"]["uid"]

    def is_current() -> bool:
        spec = get("cronjob", name)["spec"]
        return not spec.get("suspend") and spec["jobTemplate"]["metadata"]["annotations"]["quorate.io/cluster-uid"] == uid

    until(120, "the CronJob saves the present cluster", is_current)
    start(name, backup)
    complete(backup)


def has_metric(metric: str, name: str, value: int) -> bool:
    """Returns whether the active operator reports this value for a cluster."""
    operators = [pod["metadata"] for pod in get("pods", "", "-l", OPERATOR)["items"]]
    pages = (kubectl("get", "--raw", f"/api/v1/namespaces/{pod['namespace']}/pods/{pod['name']}:8080/proxy/metrics") for pod in operators)
    return any(re.search(rf'^{metric}{{.*"{name}".*}} {value}$', page, re.MULTILINE) for page in pages)


class SuccessorScenarios:
    def empty_successor(self: Any) -> None:
        """A user starts a lost cluster again, empty. Retention spares the backups of the lost one, and the status says so."""
        name = "heir"
        with contextlib.ExitStack() as undo:
            undo.callback(lose, name)
            apply(cluster(name, 1))
            lost_id = ready(name)["clusterID"]
            undo.enter_context(scheduled(name, self.target(name), retention={"keepLast": 2}))
            ctl(name, "put", "color", "red")
            for backup in ("heir-lost-1", "heir-lost-2"):
                save_by_schedule(name, backup)
            lose(name)

            apply(cluster(name, 1))
            reported(name, "BootstrapInDoubt")
            annotate(name, "start-from", f"{get('qc', name)['metadata']['uid']}/empty")
            ready(name)
            for backup in ("heir-empty-1", "heir-empty-2", "heir-empty-3"):
                save_by_schedule(name, backup)
            # This deletion proves that retention has run.
            until(180, "the oldest empty backup is deleted", lambda: "heir-empty-1" not in kubectl("get", "qb", "-o", "name"))
            status = get("qbs", name)["status"]
            former = [(int(one["clusterID"], 16), one["backups"], one["newest"]) for one in status["formerClusters"]]
            check(former == [(int(lost_id, 16), 2, "heir-lost-2")], f"the status has {status['formerClusters']}")
            check("the backups of a former cluster stay" in status.get("message", ""), f"the status has {status}")
            with self.cluster("heir-proof", 1, bootstrap={"fromBackup": {"backupRef": {"name": "heir-lost-1"}}}):
                check(color_of("heir-proof") == "red", "the oldest backup of the lost cluster lacks its key")

    def old_bootstrap(self: Any) -> None:
        """A restore to a revision stays in Git. After the next loss, a condition and a metric name the newer archive."""
        check(self.s3, "this scenario needs --s3")
        name = "dated"
        target = self.target(name)
        with archived_cluster(name, target):
            bootstrap = {"fromBackup": {"archive": {"name": put_archived(name, "red"), "target": target, "toRevision": keys(name)[1]}}}
        with archived_cluster(name, target, bootstrap=bootstrap):
            check("NewerBackup" not in conditions(name), f"the first restore has {conditions(name)}")
            newer = put_archived(name, "green")
        with self.cluster(name, 1, bootstrap=bootstrap):
            check(color_of(name) == "red", "the cluster has not started from its `bootstrap`")
            found = conditions(name).get("NewerBackup", {})
            check(found.get("status") == "True" and newer in found["message"], f"the condition is {found}")
            show(found["message"])
            until(30, "the metric of the alert is 1", lambda: has_metric("quorate_cluster_newer_backup", name, 1))
            annotate(name, "accept-bootstrap", get("qc", name)["metadata"]["uid"])
            until(30, "the accepted start has no condition", lambda: "NewerBackup" not in conditions(name))

    def resume_successor(self: Any) -> None:
        """A restore from another target changes the cluster ID. After a loss, `fromNewest` needs no choice."""
        check(self.s3, "this scenario needs --s3")
        name = "renamed"
        target = self.target(name)
        place = f"s3://{target['s3']['bucket']}/{target['s3']['prefix']}"
        bootstrap = {"fromNewest": {"target": target}}
        with archived_cluster(name, target, bootstrap=bootstrap):
            put_archived(name, "red")
            # Each backup of `save` has a target of its own.
            elsewhere = self.save(name)["fromBackup"]["backupRef"]["name"]
            quorate("restore", f"qc/{name}", f"--backup=qb/{elsewhere}", "--yes")
            kubectl("delete", "qb", elsewhere)
            put_archived(name, "green")
            successor = f"@{int(ready(name)['clusterID'], 16):x}"

            def is_ordered() -> bool:
                for pod in archivers(name):
                    listing = kubectl("exec", pod["metadata"]["name"], "--", "quorate", "snapshot", "list", place, "--write-out=json")
                    newest = json.loads(listing)["newest"]
                    check(newest and (newest[0]["backup"] or "").endswith(successor), f"the target has {newest}")
                    return True
                return False

            until(90, "the target orders both cluster IDs", is_ordered)
        apply(cluster(name, 1, bootstrap=bootstrap))
        try:
            ready(name, 180)
            check(color_of(name) == "green", f"the cluster has {keys(name)}")
        finally:
            lose(name)

    def restore_unplaced(self: Any) -> None:
        """One pod of a restored cluster finds no node. The status names that obstacle, and passwords work meanwhile."""
        name = "unplaced"
        with contextlib.ExitStack() as undo:
            undo.callback(lose, name)
            apply(cluster(name, **SECURED))
            former_id = ready(name, 180)["clusterID"]
            for line in ["put color red", "user add alice:s3cret", "role add reader", "role grant-permission reader read color",
                         "user grant-role alice reader"]:
                ctl(name, *line.split())
            backup = self.save(name)["fromBackup"]
            undo.callback(kubectl, "delete", "qb", backup["backupRef"]["name"])
            ctl(name, "put", "color", "green")

            with self.barred(f"{name}-2", pods(name)[f"{name}-0"]["spec"]["nodeName"]):
                annotate(name, "restore", json.dumps({"replaces": former_id} | backup))

                def obstacle() -> str:
                    status = get("qc", name)["status"]
                    found = {one["type"]: one for one in status["conditions"]}
                    is_named = all("anti-affinity" in found[kind]["message"] for kind in ("Ready", "Degraded"))
                    check(status["clusterID"] != former_id and is_named and found["Degraded"]["status"] == "True", f"it has {found}")
                    return found["Degraded"]["message"]

                show(until(120, "the status names the obstacle", obstacle))
                with self.client(name, {"ca.crt": pki.read(f"{name}-client")["ca.crt"]}) as anonymous:
                    login = lambda: anonymous("--user=alice:s3cret", "get", "color").split() == ["color", "red"]
                    until(30, "a password without a certificate reads the restored key", login)
                check(not pods(name)[f"{name}-2"]["spec"].get("nodeName"), "the barred pod has a node")
            ready(name, 180)

    @contextlib.contextmanager
    def barred(self: Any, pod: str, node: str):
        """Keeps the scheduler from placing the next pod of this name, on any node. Other pods are not affected."""
        term = {"labelSelector": {"matchLabels": {"statefulset.kubernetes.io/pod-name": pod}}, "topologyKey": "kubernetes.io/os"}
        # The image has no `sleep`.
        container = {"name": "main", "image": self.image, "imagePullPolicy": "IfNotPresent", "args": ["--data-dir=/tmp/data"]}
        spec = {
            # With a node, this pod passes no scheduler. So it can run beside the present pod of that name.
            "nodeName": node,
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}},
            "containers": [container],
            "enableServiceLinks": False,
            "terminationGracePeriodSeconds": 0,
        }
        apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"bar-{pod}"}, "spec": spec})
        try:
            yield
        finally:
            kubectl("delete", "pod", f"bar-{pod}")

    def outdated_status(self: Any) -> None:
        """The operator is down, and two of three pods are gone. `kubectl quorate status` warns."""
        name = "unwatched"
        with self.cluster(name), contextlib.ExitStack() as undo:
            check("all 3 members serve" in quorate("status", name), "the healthy cluster has a warning")
            replicas = get("deployment", "quorate-operator")["spec"]["replicas"]
            undo.callback(kubectl, "rollout", "status", "deployment/quorate-operator", "--timeout=110s")
            undo.callback(kubectl, "scale", "deployment/quorate-operator", f"--replicas={replicas}")
            kubectl("scale", "deployment/quorate-operator", "--replicas=0")
            until(90, "the operator is gone", lambda: not get("pods", "", "-l", OPERATOR)["items"])
            # The StatefulSet would replace deleted pods at once.
            undo.callback(kubectl, "scale", f"statefulset/{name}", "--replicas=3")
            kubectl("scale", f"statefulset/{name}", "--replicas=1")
            until(90, "two pods are gone", lambda: list(pods(name)) == [f"{name}-0"])

            check(conditions(name)["Ready"]["status"] == "True", "the stored status has changed without an operator")
            screen = " ".join(show(quorate("status", name)).split())
            for words in ("warning: the status is outdated", f"pod {name}-1 is missing", f"pod {name}-2 is missing"):
                check(words in screen and "members serve" not in screen, f"the status lacks {words!r}, or claims health")
            check(json.loads(quorate("status", name, "-o", "json"))["warnings"], "the JSON has no warning")
