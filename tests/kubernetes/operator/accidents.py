"""The scenarios of suite.py for accidents that the operator cannot repair by itself, and for warnings about them."""

import contextlib
import json
import re
import shlex
import time

import pki
import volumes
from backups import NEW_KEY, OLD_KEY, complete, scheduled, start
from kube import (
    apply,
    check,
    claims,
    cluster,
    conditions,
    get,
    kubectl,
    patch,
    pods,
    ready,
    reported,
    rolled,
    temporary,
    uids,
    until,
)
from platforms import says
from rollback import down, etcdctl, keys, roll_back, wake
from security import OPERATOR, manifest

QUICK_REPAIR = {"after": "10s"}


def follow_quoted(message, words):
    """Runs the kubectl command of a status message that has these words."""
    kubectl(*shlex.split(re.search(f"`kubectl ([^`]*{words}[^`]*)`", message)[1]))


def members(name):
    return {one["name"]: one["id"] for one in get("qc", name)["status"]["members"]}


def lose_directory(pod):
    """Takes the local volume of a pod away, as when its node has returned without that disk."""
    directory = volumes.directory(f"data-{pod}")
    directory.rename(directory.with_suffix(".lost"))
    kubectl("delete", "pod", pod, "--wait=false")


@contextlib.contextmanager
def in_zones(zones):
    """Labels the nodes with these zones, in the order of their names."""
    nodes = sorted(node["metadata"]["name"] for node in get("nodes")["items"])
    for node, zone in zip(nodes, zones):
        kubectl("label", "node", node, "--overwrite", f"topology.kubernetes.io/zone={zone}")
    try:
        yield nodes
    finally:
        kubectl("label", "node", *nodes, "topology.kubernetes.io/zone-")


@contextlib.contextmanager
def without_operator():
    replicas = get("deployment", "quorate-operator")["spec"]["replicas"]
    kubectl("scale", "deployment/quorate-operator", "--replicas=0")
    try:
        until(30, "the operator has stopped", lambda: not get("pods", "", "-l", OPERATOR)["items"])
        yield
    finally:
        kubectl("scale", "deployment/quorate-operator", f"--replicas={replicas}")


def interrupt_restore(name, source):
    """Lets a restore Job finish while no operator looks, and deletes it. Before that, it may lose its first pod."""
    job = f"{name}-restore"
    nodes = [node["metadata"]["name"] for node in get("nodes")["items"]]
    with contextlib.ExitStack() as undo:
        with contextlib.ExitStack() as cordons:
            # Cordons keep the Job from ending before the operator has stopped.
            kubectl("cordon", *nodes)
            cordons.callback(kubectl, "uncordon", *nodes)
            apply(cluster(name, 1, bootstrap=source))
            until(60, "the Job exists", lambda: get("job", job))
            undo.enter_context(without_operator())
        # Kubernetes does not retry the Job of `fromNewest`.
        if "fromBackup" in source:
            of_job = lambda: get("pods", "", "-l", f"job-name={job}")["items"]
            pod = until(60, "its pod has a node", lambda: next((one for one in of_job() if one["spec"].get("nodeName")), None))
            kubectl("delete", "pod", pod["metadata"]["name"], "--wait=false")
        kubectl("wait", "--for=condition=Complete", "--timeout=110s", f"job/{job}")
        kubectl("delete", "job", job, "--cascade=foreground")


def recoverable(name, status, words=""):
    def has_it():
        found = conditions(name).get("Recoverable", {})
        check(found.get("status") == status and words in found["message"], f"it has {found}")
        return found["message"]

    print("    " + until(90, f"Recoverable is {status} with {words!r}", has_it))


def forget_nodes():
    """Restarts the operator, which otherwise keeps its list of the nodes for ten minutes."""
    kubectl("rollout", "restart", "deployment/quorate-operator")
    kubectl("rollout", "status", "deployment/quorate-operator", "--timeout=120s")


class AccidentScenarios:
    def unmountable(self):
        """A volume that cannot be mounted keeps its PVC, until a user runs the command in the status."""
        with self.cluster("unmounted", repair=QUICK_REPAIR) as name:
            etcdctl(name, "put", "kept", "")
            before = claims(name)
            lose_directory(f"{name}-1")
            message = says(name, "replace-member=", 60)
            print(f"    {message}")
            check("MountVolume" in message and f"data-{name}-1" in message, "the status lacks the obstacle or the PVC")
            check(claims(name) == before, "a PVC was deleted")
            kubectl("annotate", "qc", name, "quorate.io/replace-member=abc")
            says(name, "has never had a member abc", 30)
            follow_quoted(message, "replace-member")
            until(90, "the PVC is replaced", lambda: len(claims(name)) == 3 and claims(name) != before)
            ready(name)
            check("replace-member" not in conditions(name)["Ready"]["message"], "the advice has outlasted its cause")
            check(keys(name) == ["kept"], "the key is gone")

    def unmountable_majority(self):
        """With two of three volumes that cannot be mounted, the status offers a recovery, and names what it deletes."""
        with self.cluster("outvoted", repair=QUICK_REPAIR) as name:
            etcdctl(name, "put", "kept", "")
            before = claims(name)
            for ordinal in (1, 2):
                lose_directory(f"{name}-{ordinal}")
            message = says(name, "recover-quorum=", 90)
            print(f"    {message}")
            check(f"deletes the PVCs data-{name}-1, data-{name}-2" in message, "the status lacks the PVCs")
            check(claims(name) == before, "a PVC was deleted")
            follow_quoted(message, "recover-quorum")
            ready(name, 120)
            check(claims(name)[f"data-{name}-0"] == before[f"data-{name}-0"] and keys(name) == ["kept"], "the survivor is gone")

    def lose_zone(self):
        """A volume in a zone without nodes keeps its PVC, until a user runs the command in the status."""
        with contextlib.ExitStack() as undo:
            nodes = undo.enter_context(in_zones("abc"))
            name = "zoned"
            for ordinal, zone in enumerate("abc"):
                volumes.provide_in_zone(f"data-{name}-{ordinal}", zone, undo)
            # The directories can only be removed once no member writes to them.
            undo.callback(until, 60, "the members have stopped", lambda: not pods(name))
            undo.enter_context(self.cluster(name, repair=QUICK_REPAIR))
            before = claims(name)
            # To the scheduler, this is the same as the deletion of the zone's last Node.
            kubectl("label", "node", nodes[2], "--overwrite", "topology.kubernetes.io/zone=b")
            kubectl("delete", "pod", f"{name}-2", "--wait=false")
            message = says(name, "replace-member=", 60)
            print(f"    {message}")
            check("affinity" in message and claims(name) == before, "the status lacks the obstacle, or a PVC was deleted")
            follow_quoted(message, "replace-member")
            until(90, "the PVC is replaced", lambda: len(claims(name)) == 3 and claims(name) != before)
            ready(name)

    def colocated(self):
        """Two of three members on one node get a warning beside Ready. It ends once the command in it has moved one."""
        spare = max(node["metadata"]["name"] for node in get("nodes")["items"])
        with contextlib.ExitStack() as undo:
            kubectl("cordon", spare)
            undo.callback(kubectl, "uncordon", spare)
            forget_nodes()
            name = undo.enter_context(self.cluster("crowded"))
            check("Colocated" not in conditions(name), "the warning counts a cordoned node")
            kubectl("uncordon", spare)
            forget_nodes()
            found = until(60, "the warning appears", lambda: conditions(name).get("Colocated"))
            print(f"    {found['message']}")
            check(found["reason"] == "MajorityOnOneNode" and conditions(name)["Ready"]["status"] == "True", str(conditions(name)))
            follow_quoted(found["message"], "replace-member")
            until(90, "the warning ends", lambda: "Colocated" not in conditions(name))
            ready(name)

    def own_writes(self):
        """A rolled-back member leaves the Service. If it has accepted a write alone, only a user discards its PVC."""
        with self.cluster("forked", 1) as name:
            intact = roll_back(name, 3)
            former = claims(name)
            with down(intact):
                wake(name, intact)
                endpoints = lambda: json.dumps(get("endpointslices", "", "-l", f"kubernetes.io/service-name={name}"))
                until(30, "the member leaves the Service", lambda: f"{name}-0" not in endpoints())
                etcdctl(name, "put", "alone", "")
            message = says(name, "replace-member=", 90)
            print(f"    {message}")
            until(60, "the intact members serve", lambda: kubectl("exec", f"{name}-1", "--", "etcdctl", "get", "later"))
            time.sleep(10)
            check("keeps its PVC" in reported(name, "DiskRolledBack") and claims(name) == former, "the PVC was deleted")
            follow_quoted(message, "replace-member")
            until(90, "the member is replaced", lambda: len(claims(name)) == 3 and claims(name) != former)
            ready(name)
            check(keys(name) == ["earlier", "later"], "the keys differ from those of the intact members")
            until(30, "the member is back in the Service", lambda: f"{name}-0" in endpoints())

    def unrecoverable(self):
        """Recoverable ends if the key is replaced, or if a quota refuses the backup pods, and returns afterwards."""
        name = "doomed"
        with contextlib.ExitStack() as undo:
            pki.write("doomed-key", {"key": OLD_KEY})
            undo.callback(kubectl, "delete", "secret", "doomed-key")
            store = {"target": self.target(name), "encryption": {"secretRef": {"name": "doomed-key"}}}
            jobs = {"scheduling": {"priorityClassName": "doomed"}}
            undo.enter_context(temporary("scheduling.k8s.io/v1", "PriorityClass", "doomed", value=0))
            undo.enter_context(self.cluster(name, 1, bootstrap={"fromNewest": store}, jobs=jobs))
            undo.enter_context(scheduled(name, **store, immediate=True))
            recoverable(name, "True")
            pki.write("doomed-key", {"key": NEW_KEY})
            recoverable(name, "False", "key")
            pki.write("doomed-key", {"key": OLD_KEY})
            recoverable(name, "True")
            scope = {"matchExpressions": [{"scopeName": "PriorityClass", "operator": "In", "values": ["doomed"]}]}
            with temporary("v1", "ResourceQuota", "doomed", spec={"hard": {"pods": "0"}, "scopeSelector": scope}):
                until(30, "the quota is in force", lambda: get("resourcequota", "doomed").get("status", {}).get("hard"))
                start(name, "doomed-refused")
                recoverable(name, "False", "new writes would be lost")
            recoverable(name, "True")

    def service_settings(self):
        """trafficDistribution restarts no member. drainSeconds restarts each, and delays a stop and a scale-down."""
        with self.cluster("routed") as name:
            before = uids(name)
            patch(name, {"service": {"trafficDistribution": "PreferClose"}})
            ready(name)
            check(get("service", name)["spec"].get("trafficDistribution") == "PreferClose", "the Service lacks the field")
            check(uids(name) == before, "a member restarted")
            patch(name, {"service": {"drainSeconds": 20, "trafficDistribution": None}})
            rolled(name, before)
            check("trafficDistribution" not in get("service", name)["spec"], "the Service has kept the field")
            check(pods(name)[f"{name}-0"]["spec"]["terminationGracePeriodSeconds"] == 47, "the grace period has not grown")
            started = time.monotonic()
            patch(name, {"replicas": 2})
            until(60, "a member is removed", lambda: len(members(name)) == 2)
            check(time.monotonic() - started >= 20, "the member was removed before its clients had left")

    def evicted_restore(self):
        """A restore survives the eviction of its pod, and the loss of a success that the operator has not seen."""
        with contextlib.ExitStack() as undo:
            target = self.target("evicted")
            for source in ({"fromBackup": {"backupRef": {"name": "evicted-first"}}}, {"fromNewest": {"target": target}}):
                if "fromBackup" in source:
                    with self.cluster("evicted", 1) as name:
                        etcdctl(name, "put", "kept", "")
                        apply(manifest("QuorateBackup", "evicted-first", name, target=target))
                        undo.callback(kubectl, "delete", "qb", "evicted-first")
                        complete("evicted-first")
                until(60, "the former PVC is gone", lambda: not get("pvc", "", "-l", "quorate.io/cluster=evicted")["items"])
                try:
                    interrupt_restore(name, source)
                    ready(name)
                    check(keys(name) == ["kept"], f"the key is gone with {source}")
                    if "fromBackup" in source:
                        # `fromNewest` would otherwise doubt which of the two clusters is the newer one.
                        apply(manifest("QuorateBackup", "evicted-second", name, target=target))
                        undo.callback(kubectl, "delete", "qb", "evicted-second")
                        complete("evicted-second")
                finally:
                    kubectl("delete", "qc", name)
