"""A namespace is deleted, and the history is compacted. One command brings it back, under the eyes of its controllers."""

import base64
import http.client
import json
import secrets
import sys
import threading
import time

import lab
from checking import ENDING, until
from clients import Api, Watcher
from harness.processes import Failed, require
from steps import Run

GROUP = "shop.example.com"
FINALIZER = f"{GROUP}/cleanup"
MERGE = "application/merge-patch+json"
NAMESPACE = "/api/v1/namespaces/shop"
APPS = "/apis/apps/v1/namespaces/shop"
CUSTOM = f"/apis/{GROUP}/v1/namespaces/shop"
OTHER = "/api/v1/namespaces/other/configmaps"
CLAIM = f"{NAMESPACE}/persistentvolumeclaims/data-db-0"
SERVICE = f"{NAMESPACE}/services/web"
# These objects must come back as they were.
OBJECTS = (
    NAMESPACE,
    CLAIM,
    SERVICE,
    f"{NAMESPACE}/serviceaccounts/default",
    f"{NAMESPACE}/configmaps/web",
    f"{NAMESPACE}/secrets/token",
    f"{NAMESPACE}/secrets/orders-password",
    f"{APPS}/deployments/web",
    f"{APPS}/statefulsets/db",
    f"{CUSTOM}/databases/orders",
    f"{CUSTOM}/tables/invoices",
)
SETTINGS = 20
PROCESSES = ("cp.kube-apiserver", "cp.kube-controller-manager", "cp.kube-scheduler", "1.kubelet")
# The API server repairs its node ports every 180 seconds.
PORT_REPAIR_SECONDS = 200
# Both threads also end at the time limit of the script.
OPERATOR_PAUSE_SECONDS = 0.1
WRITER_PAUSE_SECONDS = 0.1
WRITES_MAX = 3000


def owned_by(owner):
    reference = {key: owner[key] for key in ("apiVersion", "kind")}
    return [reference | {key: owner["metadata"][key] for key in ("name", "uid")} | {"controller": True}]


def essence(found):
    """Returns the parts of an object that no controller changes in ordinary work."""
    metadata = {key: found["metadata"].get(key) for key in ("uid", "ownerReferences", "finalizers", "deletionTimestamp")}
    return metadata | {key: found.get(key) for key in ("spec", "data", "imagePullSecrets")}


class Operator(threading.Thread):
    """Gives each database a Secret with a new password. Changes each custom resource before it lets that go."""

    def __init__(self):
        super().__init__(daemon=True)
        self.ending, self.passwords = threading.Event(), 0

    def run(self):
        api = Api()
        while not self.ending.wait(OPERATOR_PAUSE_SECONDS) and not ENDING.is_set():
            try:
                for plural in ("databases", "tables"):
                    for found in api.get(f"{CUSTOM}/{plural}")["items"]:
                        self.reconcile(api, f"{CUSTOM}/{plural}/{found['metadata']['name']}", found)
            except (OSError, http.client.HTTPException, Failed):
                continue

    def reconcile(self, api, path, found):
        name = f"{found['metadata']['name']}-password"
        if "deletionTimestamp" in found["metadata"]:
            api.do("PATCH", path, {"spec": {"size": 0}}, kind=MERGE)
            api.do("PATCH", path, {"metadata": {"finalizers": None}}, kind=MERGE)
        elif found["kind"] == "Database" and api.ask("GET", f"{NAMESPACE}/secrets/{name}")[0] == 404:
            metadata = {"name": name, "ownerReferences": owned_by(found)}
            api.do("POST", f"{NAMESPACE}/secrets", {"metadata": metadata, "stringData": {"password": secrets.token_hex()}})
            self.passwords += 1


class Writer(threading.Thread):
    """Creates ConfigMaps in another namespace."""

    def __init__(self):
        super().__init__(daemon=True)
        self.ending, self.acknowledged, self.errors = threading.Event(), [], []

    def run(self):
        api = Api()
        for number in range(WRITES_MAX):
            if self.ending.wait(WRITER_PAUSE_SECONDS) or ENDING.is_set():
                return
            try:
                self.acknowledged.append(api.do("POST", OTHER, {"metadata": {"name": f"write-{number}"}})["metadata"]["name"])
            except (OSError, http.client.HTTPException, Failed) as error:
                self.errors.append(repr(error))


class Undelete(Run):
    """`quorate` is the binary of the archiver and of the commands, also if the server is etcd."""

    ARCHIVE = lab.STATE / "archive"

    def __init__(self, server, quorate, wait_seconds):
        super().__init__(server)
        self.quorate, self.wait_seconds = str(quorate), wait_seconds
        self.threads, self.before, self.pods, self.bystanders = [], {}, {}, None
        self.operator = self.writer = self.restored_at = None

    def all(self):
        preparation = {
            "the cluster starts with a Ready node": self.up,
            "an archiver follows the store": self.follow,
            "the namespace is created": self.create_shop,
            "its pods run, and its Service answers": self.serving,
            "its volume is retained": self.retain,
            "other clients write": self.start_writer,
            "`undelete` refuses while the namespace terminates": self.delete,
            "the namespace is gone, and the history is compacted": self.compact,
            "`history` finds the burst": self.burst,
            "one command brings the namespace back": self.undelete,
        }
        checks = {
            "the objects have their UIDs and contents": self.same_objects,
            "the pods run again, and the Service answers": self.serving,
            "the PVC has its volume again": self.same_volume,
            "a second run writes nothing": self.again,
            "other namespaces lose no write": self.no_lost_write,
            f"all this holds {self.wait_seconds} s later": self.later,
            "the address and the node port are reserved": self.reserved,
            "nothing has restarted": self.no_restart,
        }
        if all(self.step(name, what) for name, what in preparation.items()):
            for name, what in checks.items():
                self.step(name, what)

    def stop(self):
        super().stop()
        for thread in self.threads:
            thread.ending.set()

    def start(self, thread):
        self.threads.append(thread)
        thread.start()
        return thread

    def ctl(self, *arguments):
        """Returns the lines of a command's JSON output."""
        return [json.loads(line) for line in lab.ask(self.quorate, "ctl", *arguments, "--write-out=json").splitlines()]

    def snapshot(self, command, *flags):
        return json.loads(lab.run("exec", "cp", self.quorate, "snapshot", command, self.ARCHIVE, *flags, "--write-out=json"))

    def archived(self):
        """Waits until the archive has the current revision, and returns that."""
        revision = self.ctl("get", "/")[0]["header"]["revision"]
        ends = lambda: [each["to_revision"] for each in self.snapshot("status")["ranges"]]
        until(60, f"revision {revision} is archived", lambda: max(ends(), default=0) >= revision)
        return revision

    def follow(self):
        self.api = Api()
        lab.keep_asking("archiver", self.quorate, "snapshot", "follow", self.ARCHIVE, "--interval=500ms")
        return f"from revision {self.archived()}"

    def create_shop(self):
        for name in ("shop", "other"):
            self.api.do("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        self.create_custom_resources()
        # A controller would make this account again, but without the change.
        account = f"{NAMESPACE}/serviceaccounts/default"
        until(30, "the account", lambda: self.api.do("PATCH", account, {"imagePullSecrets": [{"name": "token"}]}, kind=MERGE))
        self.api.do("POST", f"{NAMESPACE}/secrets", {"metadata": {"name": "token"}, "data": {"a": base64.b64encode(b"b").decode()}})
        for name in ["obsolete", *(f"setting-{number}" for number in range(SETTINGS))]:
            self.api.do("POST", f"{NAMESPACE}/configmaps", {"metadata": {"name": name}, "data": {"name": name}})
        self.create_workloads()
        until(30, "the password", lambda: self.operator.passwords)
        return f"{len(OBJECTS) + SETTINGS} objects"

    def create_custom_resources(self):
        schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
        owners = []
        for kind, name in (("Database", "orders"), ("Table", "invoices")):
            plural = f"{kind.lower()}s"
            spec = {"group": GROUP, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": [version]}
            definition = {"metadata": {"name": f"{plural}.{GROUP}"}, "spec": spec}
            self.api.do("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
            metadata = {"name": name, "finalizers": [FINALIZER], "ownerReferences": owners}
            body = {"apiVersion": f"{GROUP}/v1", "kind": kind, "metadata": metadata, "spec": {"size": 3}}
            create = lambda plural=plural, body=body: self.api.do("POST", f"{CUSTOM}/{plural}", body)
            owners = owned_by(until(30, f"a {kind}", create))
        self.operator = self.start(Operator())

    def create_workloads(self):
        def workload(name, container, volumes):
            labels = {"app": name}
            pod = {"terminationGracePeriodSeconds": 1, "containers": [container | {"name": "c", "imagePullPolicy": "Never"}], "volumes": volumes}
            spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
            return {"metadata": {"name": name}, "spec": spec}

        # CoreDNS is the only server among the lab's images. Without its ConfigMap, the Service cannot answer.
        corefile = ".:5353 {\n  health :8080\n  whoami\n}\n"
        self.api.do("POST", f"{NAMESPACE}/configmaps", {"metadata": {"name": "web"}, "data": {"Corefile": corefile}})
        container = {"image": "localhost/coredns:1", "args": ["-conf", "/web/Corefile"], "volumeMounts": [{"name": "web", "mountPath": "/web"}]}
        self.api.do("POST", f"{APPS}/deployments", workload("web", container, [{"name": "web", "configMap": {"name": "web"}}]))
        spec = {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 8080}]}
        self.api.do("POST", f"{NAMESPACE}/services", {"metadata": {"name": "web"}, "spec": spec})

        mounts = [{"name": name, "mountPath": f"/{name}"} for name in ("data", "password")]
        password = {"name": "password", "secret": {"secretName": "orders-password"}}
        database = workload("db", {"image": "localhost/pause:1", "volumeMounts": mounts}, [password])
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
        database["spec"] |= {"serviceName": "db", "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}]}
        self.api.do("POST", f"{APPS}/statefulsets", database)

    def ready_pods(self, namespace):
        """Returns the restarts of each ready pod by its UID. The restored status of a workload would prove nothing."""
        pods = self.api.get(f"/api/v1/namespaces/{namespace}/pods")["items"]
        states = {pod["metadata"]["uid"]: pod["status"].get("containerStatuses", []) for pod in pods}
        return {uid: found[0]["restartCount"] for uid, found in states.items() if found and found[0]["ready"]}

    def answers(self):
        address = self.api.get(SERVICE)["spec"]["clusterIP"]
        opener = "import urllib.request as r; o = r.build_opener(r.ProxyHandler({}))"
        read = f"{opener}; print(o.open('http://{address}:8080/health', timeout=2).read().decode())"
        return lab.run("exec", "1", sys.executable, "-c", read).strip() == "OK"

    def serving(self):
        until(120, "two ready pods", lambda: len(self.ready_pods("shop")) == 2)
        until(60, "an answer of the Service", self.answers)
        self.pods = self.ready_pods("shop")
        return "2 pods"

    def volume(self):
        return f"/api/v1/persistentvolumes/{self.api.get(CLAIM)['spec']['volumeName']}"

    def marker(self):
        return lab.STATE / self.api.get(self.volume())["spec"]["local"]["path"] / "marker"

    def retain(self):
        self.api.do("PATCH", self.volume(), {"spec": {"persistentVolumeReclaimPolicy": "Retain"}}, kind=MERGE)
        self.marker().write_text("orders")
        return self.volume()

    def processes(self):
        names = [*PROCESSES, *(f"{member}.member" for member in lab.MEMBERS)]
        pids = {name: int((lab.STATE / "run" / f"{name}.pid").read_text()) for name in names}
        return {name: pid for name, pid in pids.items() if lab.alive(pid)} | self.ready_pods("kube-system")

    def start_writer(self):
        self.bystanders = self.processes()
        self.watchers[OTHER] = Watcher(OTHER, self.api.get(OTHER)["metadata"]["resourceVersion"], 600)
        self.watchers[OTHER].start()
        self.writer = self.start(Writer())
        until(30, "a write", lambda: self.writer.acknowledged)
        return f"every {WRITER_PAUSE_SECONDS} s"

    def delete(self):
        # A finalizer without a controller holds the namespace, so the refusal depends on no timing.
        self.api.do("PATCH", f"{NAMESPACE}/configmaps/setting-0", {"metadata": {"finalizers": [FINALIZER]}}, kind=MERGE)
        self.api.do("DELETE", f"{NAMESPACE}/configmaps/obsolete")
        paths = [*OBJECTS, *(f"{NAMESPACE}/configmaps/setting-{number}" for number in range(SETTINGS))]
        self.before = {path: essence(self.api.get(path)) for path in paths}
        lab.run("exec", "cp", "kubectl", "delete", "namespace", "shop", "--wait=false")
        # The API server compacts often here, and a compaction during the command ends it with another error.
        outcome = until(15, "a refusal", self.try_too_early)
        require(outcome == "refused", "the command succeeded")
        self.api.do("PATCH", f"{NAMESPACE}/configmaps/setting-0", {"metadata": {"finalizers": None}}, kind=MERGE)
        return "still terminating"

    def try_too_early(self):
        try:
            return self.ctl("undelete", "--namespace", "shop", "--yes")
        except Failed as refusal:
            require("still terminating" in str(refusal), refusal)
            return "refused"

    def compact(self):
        until(180, "the namespace is gone", lambda: self.api.ask("GET", NAMESPACE)[0] == 404)
        revision = self.archived()
        lab.ask(self.quorate, "ctl", "compaction", str(revision))
        writes = len(self.writer.acknowledged)
        until(30, "further writes", lambda: len(self.writer.acknowledged) > writes + 3)
        return f"at revision {revision}"

    def burst(self):
        bursts = self.snapshot("history", "--bursts", f"--min-deletes={SETTINGS}")["bursts"]
        prefixes = [base64.b64decode(each["prefix"]).decode() for burst in bursts for each in burst["prefixes"]]
        require("/registry/configmaps/shop/" in prefixes, f"the bursts have the prefixes {prefixes}")
        return f"{bursts[-1]['deletes']} deletes from {bursts[-1]['from_time']}"

    def run_undelete(self):
        return self.ctl("undelete", "--namespace", "shop", "--source", self.ARCHIVE, "--yes")[-1]

    def undelete(self):
        totals = self.run_undelete()
        self.restored_at = time.monotonic()
        require(totals["restored"] >= len(self.before), totals)
        return f"{totals['restored']} restored, {totals['left_out']} left out"

    def same_objects(self):
        for path, before in self.before.items():
            now = essence(self.api.get(path))
            require(now == before, f"{path} was {before}, and is {now}")
        # A list from the watch cache shows that the API server has noticed the writes.
        cached = lambda: {each["metadata"]["name"] for each in self.api.get(f"{NAMESPACE}/configmaps?resourceVersion=0")["items"]}
        expected = {"web", "kube-root-ca.crt", *(f"setting-{number}" for number in range(SETTINGS))}
        until(30, "exactly the ConfigMaps from before the deletion", lambda: cached() == expected)
        require(self.operator.passwords == 1, f"the operator has made {self.operator.passwords} passwords")
        return f"{len(self.before)} objects"

    def same_volume(self):
        phases = lambda: [self.api.get(path)["status"]["phase"] for path in (CLAIM, self.volume())]
        until(60, "the volume is bound", lambda: phases() == ["Bound", "Bound"])
        require(self.marker().read_text() == "orders", "the volume has other contents")
        volumes = self.api.get("/api/v1/persistentvolumes")["items"]
        require(len(volumes) == 1, f"{len(volumes)} volumes")
        return self.volume()

    def again(self):
        totals = self.run_undelete()
        require(totals["restored"] == 0 and totals["present"] >= len(self.before), totals)
        return f"{totals['present']} are back already"

    def no_lost_write(self):
        self.writer.ending.set()
        self.writer.join()
        require(not self.writer.errors, self.writer.errors[:3])
        written, watcher = set(self.writer.acknowledged), self.watchers[OTHER]
        found = {each["metadata"]["name"] for page in self.api.pages(OTHER) for each in page["items"]}
        require(written <= found, f"lost: {sorted(written - found)[:5]}")
        until(30, "an event for each write", lambda: watcher.faults or written <= set(watcher.added))
        require(not watcher.faults, watcher.faults)
        return f"{len(written)} writes"

    def later(self):
        ENDING.wait(max(0, self.restored_at + self.wait_seconds - time.monotonic()))
        # The API server has closed the idle connection.
        self.api.close()
        require(len(self.pods) == 2 and self.ready_pods("shop") == self.pods, "the pods have changed")
        require(self.answers(), "the Service does not answer")
        self.same_volume()
        return self.same_objects()

    def reserved(self):
        spec = self.api.get(SERVICE)["spec"]
        until(30, "the IPAddress", lambda: self.api.get(f"/apis/networking.k8s.io/v1/ipaddresses/{spec['clusterIP']}"))
        if self.wait_seconds < PORT_REPAIR_SECONDS:
            return "the address; the wait is too short for the node port"
        rival = {"metadata": {"name": "rival"}, "spec": {"type": "NodePort", "ports": spec["ports"]}}
        status, reply = self.api.ask("POST", "/api/v1/namespaces/other/services", rival)
        require(status == 422 and "already allocated" in str(reply), f"a second Service got the node port: {status}")
        return "both"

    def no_restart(self):
        now = self.processes()
        require(now == self.bystanders, f"{self.bystanders} became {now}")
        return f"{len(now)} processes and pods"
