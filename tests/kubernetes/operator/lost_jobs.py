"""The scenarios of suite.py for Jobs whose pods are evicted, wait for a node, or stay on a lost node.

Most of them add a node of their own, on which only their Jobs run. So they can run side by side.
"""

import contextlib
import json
import os
import pathlib
import signal
import tempfile
import time

import volumes
from accidents import follow_quoted
from backups import change, complete, condition, scheduled, shows, start
from kube import (
    NAMESPACE,
    annotate,
    apply,
    check,
    cluster,
    conditions,
    get,
    iptables_for,
    kubectl,
    patch,
    ready,
    run,
    temporary,
    until,
)
from rollback import etcdctl, keys
from security import manifest
from successors import lose

TAINT = "quorate-tests/spare"
API_PORT = 6443


def pods_of(job):
    return get("pods", "", "-l", f"batch.kubernetes.io/job-name={job}")["items"]


def backups_of(schedule):
    return {one["metadata"]["name"]: one.get("status", {}) for one in get("qb", "", "-l", f"quorate.io/schedule={schedule}")["items"]}


def says(name, words):
    """Waits until the condition Ready of a cluster has these words, and returns its message."""

    def message():
        found = conditions(name).get("Ready", {}).get("message", "")
        check(words in found, f"it says {found!r}")
        return found

    return until(90, f"{name} says {words!r}", message)


class FrozenPod:
    """Stops the command of a running pod, as a suspended virtual machine would."""

    def __init__(self, pod):
        self.name, self.spec = pod["metadata"]["name"], pod["spec"]
        self.process = until(10, f"the command of {self.name} is found", lambda: self.find(pod["metadata"]["uid"]))
        self.report = (self.process / "root/dev/termination-log").open()
        os.kill(int(self.process.name), signal.SIGSTOP)

    @staticmethod
    def find(uid):
        for process in pathlib.Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if uid in (process / "cgroup").read_text() and b"\0snapshot\0" in (process / "cmdline").read_bytes():
                    return process
        return None

    def wake(self):
        """Lets the command run to its end."""
        os.kill(int(self.process.name), signal.SIGCONT)
        until(60, f"the command of {self.name} exits", lambda: not self.process.exists())
        with self.report:
            print(f"    the late pod {self.name} reports {self.report.read()[:200]}")

    def repeat(self):
        """Runs the command again in another pod, as if it had been frozen before it started. Returns its report."""
        name = f"{self.name}-again"
        with temporary("v1", "Pod", name, spec=self.spec | {"nodeName": None, "affinity": None, "tolerations": None}):
            state = lambda: get("pod", name)["status"].get("containerStatuses", [{}])[0].get("state", {})
            return json.loads(until(60, f"{name} exits", lambda: state().get("terminated"))["message"])


class SpareNode:
    """An additional node. Its pods hang, because it starts without a connection to the bucket."""

    def __init__(self, suite, number):
        check(suite.s3, "this scenario needs --s3")
        self.lab, self.number, self.name = suite.lab, str(number), f"node{number}"
        host, _, self.s3_port = suite.s3.removeprefix("http://").rpartition(":")
        self.iptables = iptables_for(host.strip("[]"))

    def __enter__(self):
        taint = {"key": TAINT, "value": self.name, "effect": "NoSchedule"}
        apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": self.name}, "spec": {"taints": [taint]}})
        run(self.lab, "node", "add", self.number, timeout=300)
        self.filter("-F")
        self.filter("-A", "FORWARD", "-p", "tcp", "--dport", self.s3_port, "-j", "DROP")
        until(60, "the node takes pods", lambda: get("node", self.name)["spec"]["taints"] == [taint])
        return self

    def __exit__(self, *_):
        self.power_off()
        # The lab keeps the node's network, and the kubelet of the next run must reach the API server.
        self.filter("-F")
        kubectl("delete", "node", self.name, "--ignore-not-found")
        kubectl("delete", "pods", f"--field-selector=spec.nodeName={self.name}", "--force")

    def filter(self, *rule):
        run(self.lab, "exec", self.number, self.iptables, "-w", "-t", "mangle", *rule)

    def scheduling(self):
        """Returns the settings that send a pod to this node, and evict it as soon as the node is unreachable."""
        is_here = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [self.name]}]}
        preference = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": is_here}]}
        unreachable = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1}
        return {"affinity": {"nodeAffinity": preference}, "tolerations": [{"key": TAINT, "value": self.name}, unreachable]}

    def running_pod(self, prefix):
        """Waits for a pod on this node whose name has this prefix."""

        def find():
            found = get("pods", "", f"--field-selector=spec.nodeName={self.name},status.phase=Running")["items"]
            is_meant = lambda metadata: metadata["name"].startswith(prefix) and "deletionTimestamp" not in metadata
            return next((pod for pod in found if is_meant(pod["metadata"])), None)

        return until(60, f"a pod {prefix}* runs on {self.name}", find)

    def reach_bucket(self):
        self.filter("-F", "FORWARD")

    def cut_kubelet(self):
        """Makes the node unreachable for Kubernetes, while its pods keep their network."""
        self.filter("-A", "OUTPUT", "-p", "tcp", "--dport", str(API_PORT), "-j", "DROP")

    def power_off(self):
        run(self.lab, "node", "kill", self.number)


class LostJobScenarios:
    def snapshot_command(self, name, *arguments):
        """Runs `quorate snapshot` in a pod that reaches the bucket, and returns its output."""
        env = [{"name": "AWS_ENDPOINT_URL", "value": self.s3}, {"name": "AWS_REGION", "value": "us-east-1"}]
        container = {"name": "main", "image": self.image, "args": ["snapshot", *arguments], "env": env, "envFrom": [{"secretRef": {"name": "s3"}}]}
        apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"restartPolicy": "Never", "containers": [container]}})
        return self.result(name, 60)

    def leave_backup(self, name, undo):
        """Saves a cluster with the key `kept` as a backup of the same name, and deletes that cluster. Returns the target."""
        target = self.target(name)
        undo.callback(lose, name)
        apply(cluster(name, 1))
        ready(name)
        etcdctl(name, "put", "kept", "")
        apply(manifest("QuorateBackup", name, name, target=target))
        undo.callback(kubectl, "delete", "qb", name)
        complete(name)
        lose(name)
        return target

    def stranded_backup(self):
        """A node is lost under a save, a deletion and two checks. Backups go on, and the late pods do no harm."""
        name, target = "stranded", self.target("stranded")
        with (
            SpareNode(self, 4) as node,
            self.cluster(name, 1, bootstrap={"fromNewest": {"target": target}}),
            scheduled(name, target, retention={"keepLast": 30}),
        ):
            for backup in ("stranded-old", "stranded-new"):
                start(name, backup)
                complete(backup)
            patch(name, {"jobs": {"scheduling": node.scheduling()}})
            until(30, "the CronJob prefers the node", lambda: node.name in json.dumps(get("cronjob", name)["spec"]))
            kubectl("annotate", "qb", "stranded-old", "quorate.io/delete=true")
            change(name, schedule="* * * * *")
            late = [FrozenPod(node.running_pod(f"stranded-{kind}")) for kind in ("old-delete", "check", "forecast")]
            save = until(60, "the CronJob starts a Job", lambda: get("cronjob", name)["status"].get("active"))[0]["name"]
            late.append(FrozenPod(node.running_pod(save)))
            node.cut_kubelet()

            complete(save)
            until(60, "the old backup is deleted", lambda: "stranded-old" not in backups_of(name))
            is_later = lambda backup, status: backup not in ("stranded-new", save) and status.get("phase") == "Complete"
            until(90, "a later backup is complete", lambda: any(is_later(*one) for one in backups_of(name).items()))
            change(name, schedule="0 0 29 2 *")
            condition(name, "Ready", "True")
            until(60, "a check has passed", lambda: conditions(name)["Recoverable"]["status"] == "True")
            check(all(get("pod", pod.name)["metadata"]["deletionTimestamp"] for pod in late), "a lost pod was force-deleted")

            node.reach_bucket()
            for pod in late:
                pod.wake()
            # The timeout of the deletion has expired in its sleep, so it has exited before it reached the bucket.
            report = late[0].repeat()
            print(f"    the repeated deletion reports {report}")
            check(report.get("fault") in (None, "MissingSnapshot"), "the late deletion has not run to its end")
            until(60, "no backup runs", lambda: all(status.get("phase") == "Complete" for status in backups_of(name).values()))
            place = f"s3://backups/{target['s3']['prefix']}"
            listed = json.loads(self.snapshot_command("stranded-list", "list", place, "--write-out=json"))["backups"]
            stored, recorded = {f"{place}/{one['id']}" for one in listed}, {one["location"] for one in backups_of(name).values()}
            check(stored == recorded, f"the target has {stored}, but the records name {recorded}")
            self.snapshot_command("stranded-verify", "verify", complete(save)["location"])

    def stranded_restore(self):
        """A node is lost under two restores. No member or Job starts beside a lost pod, and the status names the way out."""
        name, retried = "marooned", "marooned-retried"
        with contextlib.ExitStack() as undo:
            target = self.leave_backup(name, undo)
            volumes.provide(pathlib.Path(undo.enter_context(tempfile.TemporaryDirectory())), NAMESPACE, f"data-{retried}-0", undo)
            undo.callback(lose, retried)
            node = undo.enter_context(SpareNode(self, 5))
            settings = {"scheduling": node.scheduling(), "repair": {"after": "40s"}}
            apply(cluster(name, 1, bootstrap={"fromNewest": {"target": target}}, **settings))
            lost = FrozenPod(node.running_pod(f"{name}-restore"))
            apply(cluster(retried, 1, bootstrap={"fromBackup": {"backupRef": {"name": name}}}, **settings))
            late = FrozenPod(node.running_pod(f"{retried}-restore"))
            node.cut_kubelet()
            check("kubectl" not in says(name, f"waits for the lost node {node.name}"), "the command comes before repair.after")

            # The first pod wakes up beside the retry, on the same network volume. Kubernetes does not learn of its exit.
            until(60, "the retry has started", lambda: any(pod["status"]["phase"] != "Pending" for pod in pods_of(f"{retried}-restore") if pod["metadata"]["name"] != late.name))
            node.reach_bucket()
            late.wake()
            until(90, "the retry has succeeded", lambda: get("job", f"{retried}-restore")["status"].get("succeeded"))
            for_retried = says(retried, "kubectl")
            print(f"    {for_retried}")
            check("pvc/" not in for_retried, "the status advises the deletion of the filled PVC")
            check(not get("sts", "", f"--field-selector=metadata.name={retried}")["items"], "a member starts beside the lost pod")

            # The operator has tried to replace the failed Job, and waits for its pod.
            until(60, "the Job is being deleted", lambda: get("job", f"{name}-restore")["metadata"].get("deletionTimestamp"))
            message = says(name, "kubectl")
            print(f"    {message}")
            check([pod["metadata"]["name"] for pod in pods_of(f"{name}-restore")] == [lost.name], "another pod has got the PVC")
            check("deletionTimestamp" not in get("pvc", f"data-{name}-0")["metadata"], "the operator has deleted the PVC")
            node.power_off()
            for restored, advice in ((name, message), (retried, for_retried)):
                follow_quoted(advice, "delete")
                ready(restored)
                check(keys(restored) == ["kept"], "the key is gone")

    def stranded_restore_in_place(self):
        """A node is lost under a restore with the same name. The status names the way out, also after a user deletes the Job."""
        name = "grounded"
        with contextlib.ExitStack() as undo:
            self.leave_backup(name, undo)
            apply(cluster(name, 1, repair={"after": "10s"}))
            ready(name)
            node = undo.enter_context(SpareNode(self, 8))
            patch(name, {"scheduling": node.scheduling()})
            annotate(name, "restore", json.dumps({"replaces": ready(name)["clusterID"], "backupRef": {"name": name}}))
            lost = node.running_pod(f"{name}-restore")["metadata"]["name"]
            node.power_off()
            restore = lambda: get("qc", name)["status"]["restore"]
            until(90, "the status names the command", lambda: "kubectl" in restore()["message"])
            kubectl("delete", "job", f"{name}-restore")
            until(60, "the next Job is refused", lambda: restore()["phase"] == "Pending" and "kubectl" in restore()["message"])
            message = restore()["message"]
            print(f"    {message}")
            check([pod["metadata"]["name"] for pod in pods_of(f"{name}-restore")] == [lost], "another pod has got the PVC")
            follow_quoted(message, "delete")
            until(120, "the restore is complete", lambda: restore()["phase"] == "Complete")
            check(keys(name) == ["kept"], "the key is gone")

    def restore_without_node(self):
        """The Node of an unused PVC is deleted during a restore. The status names the command that starts over."""
        name = "uprooted"
        with contextlib.ExitStack() as undo:
            target = self.leave_backup(name, undo)
            node = undo.enter_context(SpareNode(self, 6))
            apply(cluster(name, 1, bootstrap={"fromNewest": {"target": target}}, scheduling=node.scheduling(), repair={"after": "10s"}))
            node.running_pod(f"{name}-restore")
            node.power_off()
            kubectl("delete", "node", node.name)
            message = says(name, f"if the node does not return, run `kubectl -n {NAMESPACE} delete pvc/")
            print(f"    {message}")
            check("every minute" not in json.dumps(get("qc", name)["status"]), "the status promises another attempt")
            follow_quoted(message, "delete")
            ready(name)
            check(keys(name) == ["kept"], "the key is gone")

    def evicted_jobs(self):
        """A restore and a backup outlast three evictions, but a command that fails three times ends its Job."""
        name, restored = "chased", "chased-restored"
        with contextlib.ExitStack() as undo:
            target = self.leave_backup(name, undo)
            node = undo.enter_context(SpareNode(self, 7))
            undo.callback(lose, restored)
            apply(cluster(name, 1, jobs={"scheduling": node.scheduling()}))
            apply(cluster(restored, 1, bootstrap={"fromBackup": {"backupRef": {"name": name}}}, scheduling=node.scheduling()))
            ready(name)
            apply(manifest("QuorateBackup", "chased-save", name, target=target))
            undo.callback(kubectl, "delete", "qb", "chased-save", "chased-denied", "--ignore-not-found")
            for _ in range(3):
                for job in ("chased-save", f"{restored}-restore"):
                    pod = node.running_pod(job)["metadata"]["name"]
                    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
                    kubectl("create", "--raw", f"/api/v1/namespaces/{NAMESPACE}/pods/{pod}/eviction", "-f", "-", text=eviction)
            node.reach_bucket()

            apply(manifest("QuorateBackup", "chased-denied", name, target={"s3": target["s3"] | {"bucket": "absent"}}))
            until(60, "the backup fails", lambda: get("qb", "chased-denied").get("status", {}).get("phase") == "Failed")
            message = get("qb", "chased-denied")["status"]["message"]
            check(len(pods_of("chased-denied")) == 3 and "absent" in message, f"{kubectl('get', 'pods')}{message}")
            complete("chased-save")
            check(get("job", "chased-save")["status"]["failed"] == 3, "Kubernetes has not counted three evictions")
            ready(restored)
            check(keys(restored) == ["kept"], "the key is gone")

    def foreign_service(self):
        """A schedule is suspended while its cluster's Service leads to another store, and a backup of that store fails."""
        name, other = "mistook", "mistook-other"
        service = {"selector": {"quorate.io/cluster": other}, "ports": [{"port": 2379}]}
        with contextlib.ExitStack() as undo:
            undo.enter_context(self.cluster(other, 1))
            undo.callback(lose, name)
            with temporary("v1", "Service", name, spec=service):
                apply(cluster(name, 1))
                apply(manifest("QuorateBackupSchedule", name, name, schedule="0 0 29 2 *", target=self.target(name)))
                shows(name, f"suspended: the Service {name} belongs to something else")
                condition(name, "Ready", "False")
            undo.enter_context(scheduled(name, get("qbs", name)["spec"]["target"]))
            condition(name, "Ready", "True")

            # The Service changes hands under the running schedule.
            changes = {"/metadata/ownerReferences": [], "/metadata/labels": {}, "/spec/selector": service["selector"]}
            replacements = [{"op": "replace", "path": path, "value": value} for path, value in changes.items()]
            kubectl("patch", "service", name, "--type=json", "-p", json.dumps(replacements))
            # No watch reports a foreign Service, and the observer would not wait for the next polls.
            kubectl("annotate", "qbs", name, "quorate-tests/seen=foreign")
            until(60, "the CronJob is suspended", lambda: get("cronjob", name)["spec"]["suspend"])
            start(name, "mistook-1")
            until(60, "the backup fails", lambda: get("qb", "mistook-1").get("status", {}).get("phase") == "Failed")
            message = get("qb", "mistook-1")["status"]["message"]
            check(get("qc", other)["status"]["clusterID"] in message, message)
            kubectl("delete", "service", name)
            kubectl("annotate", "qc", name, "quorate-tests/seen=deleted")
            until(60, "the schedule resumes", lambda: not get("cronjob", name)["spec"]["suspend"])
            start(name, "mistook-2")
            check(complete("mistook-2")["clusterID"] == ready(name)["clusterID"], "the backup is from another cluster")

    def awaited_node(self):
        """The pods of a target check, a backup and the archiver wait half a minute for a node, without a warning."""
        name, label = "patient", "quorate-tests/patient"
        with (
            self.cluster(name, 1, jobs={"scheduling": {"nodeSelector": {label: "true"}}}),
            scheduled(name, self.target(name), continuous={}),
            contextlib.ExitStack() as undo,
        ):
            start(name, "patient-1")
            waiting = lambda: [line for line in kubectl("get", "pods", "--field-selector=status.phase=Pending").splitlines() if line.startswith(name)]
            until(60, "three pods wait", lambda: len(waiting()) == 3)
            end = time.monotonic() + 30

            def has_waited():
                return time.monotonic() > end or "ScheduleFails" in json.dumps(get("qbs", name)["status"])

            until(30, "the pods have waited", has_waited)
            condition(name, "Degraded", "False", seconds=1)
            kubectl("label", "nodes", "--all", "--overwrite", f"{label}=true")
            undo.callback(kubectl, "label", "nodes", "--all", f"{label}-")
            complete("patient-1")
            condition(name, "Ready", "True")
