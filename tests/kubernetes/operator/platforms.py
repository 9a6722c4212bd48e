"""The scenarios of suite.py for pod settings, storage, restored objects and the load on the API server."""

import contextlib
import json
import pathlib
import re
import tempfile
import time

import pki
import volumes
from kube import (
    NAMESPACE,
    annotate,
    apply,
    check,
    claims,
    cluster,
    conditions,
    follow,
    get,
    kubectl,
    patch,
    pods,
    ready,
    reported,
    rolled,
    run,
    temporary,
    uids,
    until,
)
from security import AUTH, TLS, ctl, declare


def says(name, words, seconds=90):
    """Waits until the message of a cluster has these words, and returns the message."""

    def message():
        text = conditions(name).get("Ready", {}).get("message", "")
        check(words in text, f"it says {text!r}")
        return text

    return until(seconds, f"{name} says {words!r}", message)


def counter(name, verbs):
    """Makes the API server count the operator's requests with these verbs, except those for its Lease."""
    groups = ["", "apps", "batch", "policy", "quorate.io", "networking.k8s.io", "events.k8s.io", "cert-manager.io"]
    rule = {
        "subjects": [{"kind": "ServiceAccount", "serviceAccount": {"namespace": NAMESPACE, "name": "quorate-operator"}}],
        "resourceRules": [{"verbs": verbs, "apiGroups": groups, "resources": ["*"], "namespaces": ["*"], "clusterScope": True}],
    }
    spec = {"matchingPrecedence": 500, "priorityLevelConfiguration": {"name": "workload-low"}, "rules": [rule]}
    return temporary("flowcontrol.apiserver.k8s.io/v1", "FlowSchema", name, spec=spec)


def counted(name):
    pattern = f'apiserver_flowcontrol_dispatched_requests_total{{flow_schema="{name}".* (\\d+)'
    return sum(map(int, re.findall(pattern, kubectl("get", "--raw", "/metrics"))))


class PlatformScenarios:
    def fitted(self):
        """Members and Jobs take the settings of a platform. The status names each obstacle."""
        user = 1000680000
        template = {
            "serviceAccountName": "fitted",
            "labels": {"team": "shop"},
            "fixedUser": False,
            "securityContext": {"runAsUser": user, "fsGroup": user},
            "volumes": [{"name": "extra", "emptyDir": {}}],
            "volumeMounts": [{"name": "extra", "mountPath": "/extra"}],
        }
        spec = {
            "tls": TLS,
            "podTemplate": template,
            "jobs": {"podTemplate": {"serviceAccountName": "default", "labels": {"azure.workload.identity/use": "true"}}},
            "config": {"autoCompaction": {"mode": "revision", "retention": 1000}},
        }
        apply(cluster("fitted", 1, **spec, resources={"limits": {"memory": "1GB"}}))
        says("fitted", "resources.limits.memory")
        apply(cluster("fitted", 1, **spec, image={"tag": "private", "pullSecrets": [{"name": "registry"}], "pullPolicy": "Never"}))
        says("fitted", 'serviceaccount "fitted" not found')
        with temporary("v1", "ServiceAccount", "fitted"):
            says("fitted", "the pull Secret registry does not exist")
            with self.cluster("fitted", 1, **spec):
                member = pods("fitted")["fitted-0"]
                check(member["status"]["qosClass"] == "Burstable", "the member has no requests")
                bootstrap = self.save("fitted")
                job = get("job", bootstrap["fromBackup"]["backupRef"]["name"])["spec"]["template"]
                check({"team", "azure.workload.identity/use"} <= job["metadata"]["labels"].keys(), "the Job lacks a label")
                check(job["spec"]["serviceAccountName"] == "default", "the Job has the members' ServiceAccount")
                for pod in map(json.dumps, (member["spec"], job["spec"])):
                    check("65532" not in pod and str(user) in pod and "/extra" in pod, f"a setting is missing: {pod}")
            with self.cluster("refitted", 1, **spec, bootstrap=bootstrap):
                check(ctl("refitted", "put", "key", "value") == "OK", "put failed")

    def grow(self):
        """Without volume expansion, a replaced member gets the new size. A PVC may outgrow the spec."""
        fixed = {"provisioner": "lab/local", "volumeBindingMode": "WaitForFirstConsumer"}
        storage = {"size": "100Mi", "onDelete": "Delete", "storageClassName": "fixed"}
        with temporary("storage.k8s.io/v1", "StorageClass", "fixed", **fixed), self.cluster("grown", storage=storage):
            before = uids("grown"), claims("grown")
            with self.writes("grown"):
                patch("grown", {"storage": {"size": "200Mi"}})
                remedy = says("grown", "data-grown-0 is below storage.size")
                ready("grown")
                check((uids("grown"), claims("grown")) == before, "a pod or a PVC was replaced")
                follow(remedy)
                says("grown", "data-grown-1 is below storage.size", 120)
            check(get("pvc", "data-grown-0")["status"]["capacity"]["storage"] == "200Mi", "the new PVC has the old size")
        with self.cluster("resized", 1):
            size = {"storage": "1Gi"}
            kubectl("patch", "pvc", "data-resized-0", "-p", json.dumps({"spec": {"resources": {"requests": size}}}))
            kubectl("patch", "pvc", "data-resized-0", "--subresource=status", "-p", json.dumps({"status": {"capacity": size}}))
            patch("resized", {"repair": {"after": "5m"}})
            ready("resized")

    def budget(self):
        """The status names the PodDisruptionBudget that holds up a restart."""
        spec = {"maxUnavailable": 0, "selector": {"matchLabels": {"quorate.io/cluster": "held"}}}
        with self.cluster("held", 1):
            before = uids("held")
            with temporary("policy/v1", "PodDisruptionBudget", "freeze", spec=spec):
                annotate("held", "restart", "now")
                says("held", "PodDisruptionBudgets (freeze, held)")
            rolled("held", before)

    def orphans(self):
        """Neither `kubectl replace` nor the adoption of orphaned objects restarts a member or changes a CA."""
        manifest = cluster("orphan", tls=TLS, auth=AUTH)
        # An earlier operator would have made these choices.
        repository, tag = self.image.rsplit(":", 1)
        chosen = {"quorate.io/image": json.dumps({"repository": repository, "tag": tag}), "quorate.io/restart": "once"}
        apply(manifest | {"metadata": {"name": "orphan", "annotations": chosen}})
        ready("orphan")
        declare("orphan-app", "orphan", {"load/": "ReadWrite"})

        def state():
            return uids("orphan"), claims("orphan"), pki.read("orphan-ca"), pki.read("orphan-app")

        before = state()
        with self.writes("orphan", "orphan-app", may_repeat=False):
            kubectl("replace", "-f", "-", text=json.dumps(manifest))
            until(30, "the choices are back", lambda: chosen.items() <= get("qc", "orphan")["metadata"].get("annotations", {}).items())
            kubectl("delete", "qc/orphan", "--cascade=orphan")
            apply(manifest)
            follow(reported("orphan", "DisksOfAnotherCluster"))
            ready("orphan")
        check(state() == before, "a pod, a PVC or a Secret has changed")
        kubectl("delete", "qu/orphan-app", "--cascade=orphan")
        declare("orphan-app", "orphan", {"load/": "ReadWrite"})
        with self.client("orphan", pki.read("orphan-app")) as application:
            application("get", "load/key")
        self.replace_first("orphan")
        kubectl("delete", "qc/orphan", "qu/orphan-app")
        kinds = "sts,pod,svc,pdb,secret,pvc"
        until(90, "all objects had an owner", lambda: not get(kinds, "", "-l", "quorate.io/cluster=orphan")["items"])

    def static_volume(self):
        """A member whose static local volume is on a deleted Node moves to a spare volume."""
        static = {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
        storage = {"size": "100Mi", "onDelete": "Delete", "storageClassName": "static"}
        dns = {pod["spec"]["nodeName"] for pod in get("pods", "", "-A")["items"] if "coredns" in pod["metadata"]["name"]}
        nodes = sorted((node["metadata"]["name"] for node in get("nodes")["items"]), key=lambda node: node in dns)
        with contextlib.ExitStack() as undo:
            directory = pathlib.Path(undo.enter_context(tempfile.TemporaryDirectory()))
            undo.enter_context(temporary("storage.k8s.io/v1", "StorageClass", "static", **static))
            for node in nodes:
                undo.enter_context(volumes.local(directory / f"static-{node}", node))
            undo.enter_context(self.cluster("static", storage=storage, repair={"after": "10s"}))
            undo.enter_context(volumes.local(directory / "static-spare", nodes[1]))
            before, number = claims("static"), nodes[0].removeprefix("node")
            victim = next(name for name, pod in pods("static").items() if pod["spec"]["nodeName"] == nodes[0])
            run(self.lab, "node", "kill", number)
            undo.callback(run, self.lab, "node", "add", number)
            kubectl("delete", "node", nodes[0])
            kubectl("delete", "pod", victim, "--force")
            until(180, "the PVC is replaced", lambda: claims("static") != before)
            ready("static", 120)

    def idle(self):
        """Each of 50 idle clusters with TLS costs at most ten API requests a minute, one more for each of its four Secrets, and no write."""
        names, minutes = [f"idle{number}" for number in range(50)], 10
        with counter("reads", ["get", "list", "watch"]), counter("writes", ["create", "update", "patch", "delete"]):
            try:
                for name in names:
                    apply(cluster(name, 1, tls=TLS, resources={"requests": {"cpu": "1m"}}))
                for name in names:
                    ready(name, 600)

                def cost(seconds):
                    before = counted("reads"), counted("writes")
                    time.sleep(seconds)
                    return counted("reads") - before[0], counted("writes") - before[1]

                until(180, "the clusters are idle", lambda: cost(20)[1] == 0)
                reads, writes = cost(60 * minutes)
                rate = reads / minutes / len(get("qc")["items"])
                print(f"    {rate:.1f} requests per cluster and minute, {writes} writes in all")
                check(0 < rate <= 10 + 4 and writes == 0, "the clusters cost more")
            finally:
                kubectl("delete", "qc", *names)
