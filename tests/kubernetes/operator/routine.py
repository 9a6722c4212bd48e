"""The scenarios of suite.py for ordinary operations: drains, restarts, and changes of size and StorageClass."""

import contextlib
import json
import time

from accidents import follow_quoted
from backups import complete, scheduled
from kube import (
    NAMESPACE,
    annotate,
    apply,
    check,
    claims,
    cluster,
    conditions,
    events,
    get,
    kubectl,
    patch,
    ready,
    rolled,
    temporary,
    uids,
    until,
)
from platforms import says
from rollback import etcdctl

COPY = "quorate.io/cluster-annotations"
RESTARTED_AT = "kubectl.kubernetes.io/restartedAt"


def evict(pod):
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    kubectl("create", "--raw", f"/api/v1/namespaces/{NAMESPACE}/pods/{pod}/eviction", "-f", "-", text=eviction)


class RoutineScenarios:
    def evict_crashing_member(self):
        """A crashing single member can be evicted. With more pods, the budget protects unready members again."""
        policy = lambda: get("pdb", "crashing")["spec"].get("unhealthyPodEvictionPolicy")
        with self.cluster("crashing", 1) as name:
            patch(name, {"podTemplate": {"env": [{"name": "ETCD_MAX_TXN_OPS", "value": "many"}]}})
            says(name, "it exits with code")
            before = uids(name)
            evict(f"{name}-0")
            until(60, "the pod is gone", lambda: uids(name) != before)
            patch(name, {"podTemplate": {"env": None}})
            ready(name)
            patch(name, {"replicas": 2})
            until(60, "the policy is gone", lambda: policy() is None)

    def shrink_with_open_connections(self):
        """No put on an open connection fails, and no lease expires, while a cluster shrinks from three members to one."""
        with self.cluster("shrunk") as name, contextlib.ExitStack() as undo:
            # Each holder has a connection of its own, so some of them reach the members that leave.
            for number in range(4):
                command = ["/usr/local/bin/etcdctl", f"--endpoints={name}:2379", "lock", "--ttl=5", f"held/{number}"]
                undo.enter_context(self.running(f"holder-{number}", command, None))
            locks = lambda: etcdctl(name, "get", "--prefix", "held/", "--keys-only").split()
            until(30, "all locks are held", lambda: len(locks()) == 4)
            held = locks()
            with self.writes(name, may_repeat=False, flags=["--writers=16"]):
                patch(name, {"replicas": 1})
                check(len(ready(name)["members"]) == 1, "a member has stayed")
            check(locks() == held, "a lease has expired")

    def mistyped_size(self):
        """A corrected size reaches the PVC, or the status names that PVC. The request of an autoresizer stays."""
        with self.cluster("oversized", 1) as name:
            claim = f"data-{name}-0"
            request = lambda: get("pvc", claim)["spec"]["resources"]["requests"]["storage"]

            def resize(size, expected):
                patch(name, {"storage": {"size": size}})
                ready(name)
                until(30, f"the PVC requests {expected}", lambda: request() == expected)

            # The lab expands no volume, so each request stays unmet.
            resize("20Ti", "20Ti")
            resize("100Mi", "20Ti")
            print("    " + says(name, f"{claim} still requests 20Ti"))
            says(name, "a storage.size above 100Mi is accepted")
            # Older releases of Kubernetes lower no request.
            if int(json.loads(kubectl("version", "-o", "json"))["serverVersion"]["minor"].rstrip("+")) >= 32:
                resize("200Mi", "200Mi")
                kubectl("patch", "pvc", claim, "-p", json.dumps({"spec": {"resources": {"requests": {"storage": "1Gi"}}}}))
                resize("300Mi", "1Gi")

    def mistyped_class(self):
        """A cluster with a wrong StorageClass starts once a user has corrected or removed it, and run one command."""
        for name, correction in (("misclassed", "local"), ("declassed", None)):
            apply(cluster(name, 1, storage={"size": "100Mi", "onDelete": "Delete", "storageClassName": "missing"}))
            try:
                says(name, "cannot run")
                before = claims(name)
                patch(name, {"storage": {"storageClassName": correction}})
                message = says(name, "have never had a volume")
                print(f"    {message}")
                check(claims(name) == before, "the operator has deleted a PVC")
                follow_quoted(message, "delete pvc/")
                ready(name)
            finally:
                kubectl("delete", "qc", name)

    def mistyped_class_in_roll(self):
        """A corrected StorageClass takes effect although a roll waits for the member whose new PVC has the wrong class."""
        with self.cluster("misled") as name:
            patch(name, {"storage": {"storageClassName": "missing"}})
            annotate(name, "replace-member", ready(name)["members"][0]["id"])
            says(name, '"missing" not found')
            before = uids(name)
            annotate(name, "restart", "now")
            until(60, "the roll has begun", lambda: uids(name) != before)
            patch(name, {"storage": {"storageClassName": "local"}})
            follow_quoted(says(name, "have never had a volume"), "delete pvc/")
            rolled(name, before)

    def change_class(self):
        """The members move to another StorageClass one at a time and on request, without a failed put or a warning."""
        fast = {"provisioner": "lab/local", "volumeBindingMode": "WaitForFirstConsumer"}
        with temporary("storage.k8s.io/v1", "StorageClass", "fast", **fast), self.cluster("reclassed") as name:
            before = uids(name), claims(name)
            listed = lambda: conditions(name).get("OldStorageClass", {}).get("message", "")
            with self.writes(name, may_repeat=False):
                patch(name, {"storage": {"storageClassName": "fast"}})
                ready(name)
                check((uids(name), claims(name)) == before, "a pod or a PVC was replaced unasked")
                check("may be mistyped" in listed(), f"the class counts as tried: {listed()}")
                patch(name, {"replicas": 4})
                ready(name)
                check(f"of {name}-0, {name}-1, {name}-2 do not" in listed(), f"the list is wrong: {listed()}")
                for ordinal in range(3):
                    follow_quoted(listed(), "replace-member")
                    until(90, "the member has left the list", lambda pod=f"{name}-{ordinal}": pod not in listed())
                    ready(name)
                patch(name, {"replicas": 3})
                ready(name)
            classes = {get("pvc", claim)["spec"]["storageClassName"] for claim in claims(name)}
            check(classes == {"fast"} and not listed(), f"the PVCs have {classes}")

    def rollout_restart(self):
        """`kubectl rollout restart` restarts each member once, the leader last, unless an older operator has ignored it."""
        with self.cluster("rolled-out") as name:
            before, leader = uids(name), ready(name)["leader"]
            # This is the StatefulSet as the operator of 0.7 leaves it after such a command.
            copy = json.loads(get("sts", name)["metadata"]["annotations"][COPY])
            del copy[RESTARTED_AT]
            template = {"metadata": {"annotations": {RESTARTED_AT: "2026-01-01T00:00:00Z"}}}
            kubectl("patch", "sts", name, "-p", json.dumps({"metadata": {"annotations": {COPY: json.dumps(copy)}}, "spec": {"template": template}}))
            until(30, "the time is noted", lambda: "2026-01-01" in get("sts", name)["metadata"]["annotations"][COPY])
            check("quorate.io/restart" not in get("qc", name)["metadata"]["annotations"], "an old request restarts the members")

            kubectl("rollout", "restart", f"statefulset/{name}")
            rolled(name, before)
            restarts = [note for reason, note in events(name) if reason == "RestartingMember"]
            check(len(restarts) == 3 and restarts[-1].endswith(leader[-1]), f"{leader} led: {restarts}")

    def refused_step(self):
        """A restart that a PodDisruptionBudget has refused for five minutes raises a Warning."""
        spec = {"maxUnavailable": 0, "selector": {"matchLabels": {"quorate.io/cluster": "refused"}}}
        with self.cluster("refused", 1) as name, temporary("policy/v1", "PodDisruptionBudget", name + "-freeze", spec=spec):
            started = time.monotonic()
            annotate(name, "restart", "now")
            note = until(120, "the warning appears", lambda: dict(events(name)).get("StepRefused"))
            print(f"    {note}")
            check("PodDisruptionBudget" in note and time.monotonic() - started > 295, "the warning is early, or lacks the cause")

    def quiet_first_backup(self):
        """The first backup of a schedule with `immediate` makes its CronJob raise no warning."""
        with self.cluster("prompt", 1) as name, scheduled(name, self.target(name), immediate=True):
            records = lambda: get("qb", "", "-l", f"quorate.io/schedule={name}")["items"]
            complete(until(60, "the first backup starts", records)[0]["metadata"]["name"])
            selector = f"--field-selector=type=Warning,involvedObject.kind=CronJob,involvedObject.name={name}"
            warnings = [event["message"] for event in get("events", "", selector)["items"]]
            check(not warnings, f"the CronJob warns: {warnings}")
