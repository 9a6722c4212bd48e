#!/usr/bin/env python3
"""End-to-end tests of the operator on a real Kubernetes.

usage: tests/kubernetes/operator/suite.py --context NAME --image REPOSITORY:TAG [--short] [--at-once N] [--lab PATH] [--s3 URL]
                               [--last-image REPOSITORY:TAG] [--image-0-1 REPOSITORY:0.1.0] [--image-0-7 REPOSITORY:TAG]
                               [--set VALUE] [SCENARIO ...]

Use a disposable Kubernetes cluster. The suite changes more than its namespace quorate-tests:

- It installs or upgrades the CRDs, ClusterRoles and ClusterRoleBindings of the operator, and leaves them there.
- It creates a ClusterIssuer, and deletes it afterwards. If the cluster lacks cert-manager, the same goes for its CRDs.
  Then `cert-manager` of `tests/lab/install` must be on the PATH.
- It creates StorageClasses, FlowSchemas, an admission policy and a second namespace, and deletes them afterwards.
- With --last-image it runs an operator for all namespaces in quorate-tests-system, and deletes that afterwards.
- It cordons and labels nodes, and undoes that afterwards.
- With --lab it also stops nodes and the API server, adds and deletes Nodes, changes firewall rules of a node, and creates
  PersistentVolumes and the namespaces quorate-tests-copy, quorate-tests-lost and quorate-tests-rewind.

An observer fails each scenario in which a good status stays false, or a warning appears that observer/expected.py lacks.
It watches all namespaces whose names start with quorate-tests. Its probes need `curl`, --lab and --s3.

The scenarios of the plugin need `kubectl-quorate` on the PATH, and `plugin_import` needs `etcd` in the image.
The scenarios `cut_off` and `cut_off_by_default` need the binary of application.go in the image.
The scenario `grow_volumes` mounts loop devices on this machine; it needs xfsprogs, and GROWTH_MAX_SIZE sets its final size.
The scenario `ipv6_only` runs if it is named, or with KUBE_LAB_IPV6=1, which also switches the lab to IPv6.
Needs `kubectl`, `helm`, `openssl`, `strace` for `slow_disk`, and Prometheus 3 for `scrape` and `alerts`. The nodes must have the image, made by `operator/build-image ... --add LOAD`, where LOAD is
the example `load` of the operator's crate. Its tag should start with a version. `.ci/steps/operator` does all this in the lab.

--context  names the kubeconfig context. The current context is never the default
--short    runs the scenarios that find most mistakes within some minutes
--at-once  is the number of scenarios that run at the same time, each with its own cluster. Default: 4
--lab      names a program that ends nodes (`PATH node kill|cut|heal|add N`, `PATH down --keep`, `PATH up NODES`) and runs
           commands on them (`PATH exec N ...`); the volumes must be directories of this machine
--s3       is a server with the bucket `backups` and the keys `test` and `testtest`; without it backups go to a volume
--last-image  has the binaries of the last release, for the scenarios `last_release`, `last_operator`, `operator_rollback`,
              `export_rollback`, `upgrade_by_helm` and `upgrade_by_manifests`
--image-0-1  has the binaries of release 164a0e3, for the scenario `released`, which first installs the old CRDs
--image-0-7  has the server of release 6461eb0, for the scenario `old_release`
--set      passes a value to the operator's chart, like `crds.install=false` where the definitions exist
"""

import argparse
import concurrent.futures
import contextlib
import io
import json
import multiprocessing
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time

sys.dont_write_bytecode = True

import pki  # noqa: E402
import volumes  # noqa: E402
from accidents import AccidentScenarios  # noqa: E402
from advice import AdviceScenarios  # noqa: E402
from alerts import AlertScenarios  # noqa: E402
from backups import BackupScenarios, complete, scheduled, shows, start  # noqa: E402
from cert_manager import CertManagerScenarios  # noqa: E402
from closed import WOULD_OPEN, ClosedScenarios, try_patch  # noqa: E402
from continuous import ContinuousScenarios  # noqa: E402
from cut_off import CutOffScenarios  # noqa: E402
from derived_quota import DerivedQuotaScenarios  # noqa: E402
from evidence import EvidenceScenarios  # noqa: E402
from gitops import GitOpsScenarios  # noqa: E402
from growth import GrowthScenarios  # noqa: E402
from history import COMPRESS, HistoryScenarios, check_variable  # noqa: E402
from jobs import JobScenarios  # noqa: E402
from kube import (  # noqa: E402
    CONTEXT, ETCDCTL_TIMEOUTS, MANIFESTS, NAMESPACE, TOP, Failure, annotate, apply, check, claims, cluster, conditions,
    etcdctl_in, events, follow, get, inside, iptables_for, is_ipv6, kubectl, patch, pods, ready, reported, rolled, run,
    uids, until,
)
from labels import LabelScenarios  # noqa: E402
from laptop import LaptopScenarios  # noqa: E402
from logins import LoginScenarios  # noqa: E402
from lost_jobs import LostJobScenarios  # noqa: E402
from manual import ManualScenarios  # noqa: E402
from max_size import MaxSizeScenarios  # noqa: E402
from member_changes import MemberChangeScenarios  # noqa: E402
from mistakes import MistakeScenarios  # noqa: E402
from observer import Observer  # noqa: E402
from platforms import PlatformScenarios, says  # noqa: E402
from plugin import PluginScenarios  # noqa: E402
from quotas import QuotaScenarios  # noqa: E402
from restores import RestoreScenarios  # noqa: E402
from rollback import RollbackScenarios  # noqa: E402
from routine import RoutineScenarios  # noqa: E402
from security import SecurityScenarios, refused  # noqa: E402
from slow_disks import SlowDiskScenarios  # noqa: E402
from starts import StartScenarios  # noqa: E402
from status import StatusScenarios  # noqa: E402
from successors import SuccessorScenarios  # noqa: E402
from takeover import TakeoverScenarios  # noqa: E402
from total_loss import TotalLossScenarios  # noqa: E402
from upgrades import UpgradeScenarios  # noqa: E402
from user_secrets import UserSecretScenarios  # noqa: E402

# `Suite.load` may write more than the quota that follows from the small volumes of the tests.
FOR_LOAD = {"quotaBytes": "2Gi"}


class Suite(
    BackupScenarios, ContinuousScenarios, GitOpsScenarios, PlatformScenarios, PluginScenarios, RestoreScenarios, SecurityScenarios,
    EvidenceScenarios, LabelScenarios, LoginScenarios, QuotaScenarios, SlowDiskScenarios, StatusScenarios, TotalLossScenarios,
    MemberChangeScenarios, MaxSizeScenarios,
    LaptopScenarios, MistakeScenarios, SuccessorScenarios, CutOffScenarios, GrowthScenarios, CertManagerScenarios,
    ManualScenarios, RollbackScenarios, TakeoverScenarios, AccidentScenarios, AlertScenarios, HistoryScenarios,
    UpgradeScenarios, DerivedQuotaScenarios,
    ClosedScenarios, StartScenarios,
    LostJobScenarios, AdviceScenarios, RoutineScenarios, UserSecretScenarios, JobScenarios,
):
    def __init__(self, args):
        self.image, self.lab, self.s3, self.values = args.image, args.lab, args.s3, args.values
        self.image_0_1, self.image_0_7, self.last_image = args.image_0_1, args.image_0_7, args.last_image

    # --- Helpers ---------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def cluster(self, name, replicas=3, **spec):
        """Makes a cluster, and deletes it with its disks."""
        apply(cluster(name, replicas, **spec))
        ready(name)
        try:
            yield name
        finally:
            kubectl("delete", "qc", name)

    def pod(self, name, command, node=None, secret=None):
        """Starts a pod with a program of the image, on any node or on this one. It mounts `secret` at /tls."""
        container = {"name": "main", "image": self.image, "imagePullPolicy": "IfNotPresent", "command": command}
        # Members request CPU time. On a busy node, a client without a request would get none, and time out.
        container["resources"] = {"requests": {"cpu": "100m"}}
        spec = {"restartPolicy": "Never", "terminationGracePeriodSeconds": 0, "containers": [container]}
        if node:
            spec["nodeName"] = node
        if secret:
            spec["volumes"] = [{"name": "tls", "secret": {"secretName": secret}}]
            container["volumeMounts"] = [{"name": "tls", "mountPath": "/tls"}]
        apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})

    def result(self, name, seconds):
        """Waits for the end of a pod, and returns what it printed."""
        phase = until(
            seconds, f"pod {name} ends",
            lambda: get("pod", name)["status"].get("phase") in ("Succeeded", "Failed") and get("pod", name)["status"]["phase"],
        )
        output = kubectl("logs", name).strip()
        kubectl("delete", "pod", name, "--now")
        check(phase == "Succeeded", f"pod {name} failed: {output}")
        return output

    def etcdctl(self, name, *arguments, secret=None):
        """Runs etcdctl in a pod of its own, by TLS if there is a Secret."""
        pod = f"etcdctl-{time.monotonic_ns()}"
        files = ["--cacert=/tls/ca.crt", "--cert=/tls/tls.crt", "--key=/tls/tls.key"] if secret else []
        self.pod(pod, ["/usr/local/bin/etcdctl", "--endpoints", f"{name}:2379", *ETCDCTL_TIMEOUTS, *files, *arguments], secret=secret)
        return self.result(pod, 110)

    @contextlib.contextmanager
    def load(self, name, seconds, node=None):
        """Writes to a cluster during the block. Fails if a write fails although it is repeated, or is lost."""
        pod = f"load-{name}"
        url = f"http://{name}:2379"
        self.pod(pod, ["/usr/local/bin/load", url, f"--seconds={seconds}"], node)
        until(30, "the load runs", lambda: get("pod", pod)["status"].get("phase") == "Running")
        yield
        report = json.loads(self.result(pod, seconds + 60).splitlines()[-1])
        print(f"    {report}")
        check(report["failed"] == report["lost"] == 0 and report["acknowledged"] > 100, f"the load failed: {report}")

    def target(self, name):
        """Returns a place for backups: a folder of the S3 server, or a volume."""
        if self.s3:
            secret = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "testtest"}
            apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s3"}, "stringData": secret})
            s3 = {"bucket": "backups", "prefix": f"{name}-{time.time_ns()}", "endpoint": self.s3, "region": "us-east-1"}
            return {"s3": s3 | {"credentialsSecretRef": {"name": "s3"}}}
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Mi"}}}
        apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": f"backups-{name}"}, "spec": spec})
        return {"volumeClaim": {"name": f"backups-{name}"}}

    # --- Scenarios -------------------------------------------------------------------------------------------------

    def install(self, namespace=NAMESPACE, *values):
        """The chart installs the operator, and prints the next command."""
        repository, tag = self.image.rsplit(":", 1)
        values = [f"image.repository={repository},image.tag={tag},watchNamespace={namespace}", *self.values, *values]
        notes = run(
            "helm", "upgrade", "--install", "quorate-operator", str(TOP / "charts" / "quorate-operator"),
            "--namespace", namespace, "--create-namespace", "--wait", "--timeout=90s", "--set", ",".join(values),
        )
        check(f"kubectl -n {namespace} apply" in notes, "the notes lack the next command")

    def create(self):
        """A minimal manifest becomes a cluster with one member per node, which only clients with a certificate can use."""
        kubectl("apply", "-f", str(MANIFESTS / "cluster-minimal.yaml"))
        kubectl("wait", "--for=condition=Ready", "--timeout=180s", "qc/demo", timeout=200)
        print("    " + kubectl("get", "qc").replace("\n", "\n    ").rstrip())
        nodes = {pod["spec"]["nodeName"] for pod in pods("demo").values()}
        count = len(get("nodes")["items"])
        check(len(nodes) == min(3, count), f"three members run on {nodes}")
        check(self.etcdctl("demo", "put", "greeting", "hello", secret="demo-client") == "OK", "put failed")
        check(conditions("demo")["Secure"]["reason"] == "MutualTls", f"the cluster reports {conditions('demo')['Secure']}")
        read = etcdctl_in("demo-0", "get", "--prefix", "")
        check(read.split() == ["greeting", "hello"], f"etcdctl in a member printed {read}")
        check("https://demo-2." in etcdctl_in("demo-0", "member", "list"), "peers use plaintext")
        told = [reason for reason, _ in events("demo")]
        check("AllMembersServe" in told, f"no Event says that the cluster is ready: {told}")

    def ipv6_only(self) -> None:
        """The pods and Services of all namespaces have only IPv6 addresses."""
        found: list[tuple[str, str]] = []
        for pod in get("pods", "", "-A")["items"]:
            found += [(f"pod/{pod['metadata']['name']}", one["ip"]) for one in pod["status"].get("podIPs", [])]
        for service in get("services", "", "-A")["items"]:
            addresses = service["spec"].get("clusterIPs", [])
            found += [(f"service/{service['metadata']['name']}", address) for address in addresses if address != "None"]
        expected = {"pod/demo-0", "pod/demo-1", "pod/demo-2", "service/demo", "service/kubernetes"}
        missing = expected - {name for name, _ in found}
        check(not missing, f"these objects have no address: {sorted(missing)}")
        with_ipv4 = {name: address for name, address in found if not is_ipv6(address)}
        check(not with_ipv4, f"these objects have an IPv4 address: {with_ipv4}")
        families = get("service", "demo-peers")["spec"]["ipFamilies"]
        check(families == ["IPv6"], f"the headless Service has the families {families}")
        print(f"    {dict(found)}")

    def refuse(self):
        """The API server refuses mistakes that the schema knows, and the status names the others."""
        kubectl("apply", "--dry-run=server", "-f", str(MANIFESTS))
        mistakes = {
            "replicas": cluster("bad", replicas=10),
            "the name is also": cluster("a" * 41),
            "heartbeatInterval": cluster("bad", config={"heartbeatInterval": "soon"}),
        }
        for message, manifest in mistakes.items():
            try:
                apply(manifest)
            except Failure as error:
                check(message in str(error), f"{error} does not name {message}")
            else:
                raise Failure(f"a cluster with a wrong {message} was accepted")
        refused(WOULD_OPEN, try_patch, "demo", {"tls": {"mode": "Disabled"}})
        patch("demo", {"storage": {"size": "1Mi"}})
        until(20, "the mistake is reported", lambda: conditions("demo")["Ready"]["reason"] == "SpecRefused")
        patch("demo", {"storage": {"size": "10Gi"}})
        ready("demo", 30)

    def scale(self):
        """A cluster grows from one member to five and shrinks to three without losing a write."""
        with self.cluster("scaled", replicas=1, config=FOR_LOAD), self.load("scaled", 90):
            for replicas in (3, 5, 3):
                kubectl("scale", "qc", "scaled", f"--replicas={replicas}")
                status = ready("scaled")
                check(len(status["members"]) == replicas, f"members: {status['members']}")

    def roll(self):
        """Members restart one at a time, the leader last, without losing a write."""
        with self.cluster("rolled", config=FOR_LOAD), self.load("rolled", 60):
            before, leader = uids("rolled"), get("qc", "rolled")["status"]["leader"]
            annotate("rolled", "restart", "now")
            until(70, "all pods are new", lambda: not set(before.values()) & set(uids("rolled").values()))
            ready("rolled", 60)
            restarts = [note for reason, note in events("rolled") if reason == "RestartingMember"]
            ordinal = leader.rsplit("-", 1)[1]
            check(len(restarts) == 3 and restarts[-1].endswith(ordinal), f"{leader} led: {restarts}")

    def planned_work(self):
        """No new connection fails during a roll, or while a cluster shrinks from three members to one."""
        with self.cluster("planned"), self.writes("planned", may_repeat=False, flags=["--reconnect"]):
            before = uids("planned")
            annotate("planned", "restart", "now")
            rolled("planned", before)
            kubectl("scale", "qc", "planned", "--replicas=1")
            check(len(ready("planned")["members"]) == 1, "a member has stayed")
            selector = lambda: get("service", "planned")["spec"]["selector"]
            until(30, "the Service selects all pods again", lambda: "quorate.io/serving" not in selector())

    def broken_image(self):
        """A broken image stops at the first pod, and the next good spec mends it."""
        with self.cluster("broken"):
            before = uids("broken")
            patch("broken", {"image": {"tag": "does-not-exist"}})
            until(60, "the update stops", lambda: conditions("broken")["Progressing"]["reason"] == "UpdateStopped")
            shown = lambda: conditions("broken")["Progressing"]["message"]
            until(30, "the status says why the pod cannot run", lambda: "cannot run: " in shown())
            time.sleep(10)
            kept = set(before.values()) & set(uids("broken").values())
            check(len(kept) == 2, f"{3 - len(kept)} pods have the broken image")
            check(conditions("broken")["Available"]["status"] == "True", "the cluster stopped serving")
            patch("broken", {"image": {"tag": None}})
            ready("broken", 60)

    def mistyped_tag(self):
        """A version that never ran can be reverted, in a new cluster and in a cluster of one member."""
        version = re.match(r"v?(\d+)\.(\d+)", self.image.rsplit(":", 1)[1])
        major, minor = map(int, version.groups()) if version else (0, 1)
        image = {"tag": f"{major}.{minor + 1}.999", "pullPolicy": "Never"}
        message = lambda: conditions("mistyped").get("Ready", {}).get("message", "")
        try:
            for _ in ("new", "running"):
                apply(cluster("mistyped", replicas=1, image=image))
                until(90, "the image is missing", lambda: image["tag"] in message() and "cannot run" in message())
                patch("mistyped", {"image": {"tag": None}})
                ready("mistyped")
            if version:
                patch("mistyped", {"image": {"tag": "0.0.1"}})
                check("is older" in reported("mistyped", "SpecRefused"), "a downgrade is accepted")
        finally:
            kubectl("delete", "qc", "mistyped")

    def two_members(self):
        """Neither of two members can be evicted, but the operator still restarts them."""
        with self.cluster("pair", replicas=2):
            until(30, "the budget counts both pods", lambda: get("pdb", "pair")["status"]["currentHealthy"] == 2)
            before = uids("pair")
            eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "pair-1"}})
            try:
                kubectl("create", "--raw", f"/api/v1/namespaces/{NAMESPACE}/pods/pair-1/eviction", "-f", "-", text=eviction)
            except Failure as error:
                check("disruption budget" in str(error), str(error))
            else:
                raise Failure("an eviction cost the quorum")
            annotate("pair", "restart", "now")
            rolled("pair", before)
            patch("pair", {"replicas": 3})
            until(90, "three members allow a drain", lambda: get("pdb", "pair")["status"]["disruptionsAllowed"] == 1)

    def unreadable_data(self):
        """A PVC with data of a newer version is kept. A corrupt PVC is replaced."""
        with self.cluster("unread"):
            before = claims("unread")
            # A running member reports any change of its identity file as corruption.
            patch("unread", {"hibernated": True})
            until(60, "no pod is left", lambda: not pods("unread"))
            identities = list(volumes.directory("data-unread-1").rglob("identity.json"))
            for identity in identities:
                identity.write_text(json.dumps(json.loads(identity.read_text()) | {"format": 999}))
            patch("unread", {"hibernated": False})
            until(90, "the quorum is back", lambda: get("qc", "unread")["status"]["readyMembers"] == 2)
            check("newer version" in reported("unread", "MemberExited"), "the status lacks the cause")
            check(claims("unread") == before, "a PVC was deleted")
            for identity in identities:
                identity.write_text("corrupt")
            until(120, "the PVC is replaced", lambda: claims("unread") != before)
            ready("unread", 120)

    def corrupt_store(self):
        """A member repairs its state store on the same PVC. After new damage on that day, the PVC is replaced."""
        def ctl(ordinal, *arguments):
            return kubectl("exec", f"flipped-{ordinal}", "--", "etcdctl", *arguments)

        def flip():
            with next(volumes.directory("data-flipped-1").rglob("state.redb")).open("r+b") as store:
                offsets = [found.start() for found in re.finditer(b"a rare value", store.read())]
                for offset in offsets:
                    store.seek(offset)
                    store.write(b"A")
            return offsets

        with self.cluster("flipped"):
            before = claims("flipped")
            ctl(0, "put", "k", "a rare value")
            until(30, "the value is flushed", flip)
            kubectl("delete", "pod", "flipped-1")
            until(60, "the pod is back", lambda: len(pods("flipped")) == 3)
            kubectl("wait", "--for=condition=Ready", "--timeout=90s", "pod/flipped-1")
            until(150, "the scrub causes a repair", lambda: "repaired the state store" in kubectl("logs", "flipped-1"))
            check("a rare value" in ctl(1, "get", "k", "--command-timeout=30s"), "the value is wrong")
            check(claims("flipped") == before, "a PVC was deleted")
            check(flip(), "the new store lacks the value")
            until(240, "the PVC is replaced", lambda: claims("flipped") != before)
            ready("flipped", 120)

    def copy(self):
        """A copy in another namespace leaves the original alone and keeps its PVCs. Its status has the remedy."""
        other = f"{NAMESPACE}-copy"
        ctl = lambda ordinal, *arguments: etcdctl_in(f"twin-{ordinal}", *arguments).split()
        keys = lambda: [ctl(ordinal, "get", "--prefix", "twin/", "--keys-only") for ordinal in range(3)]
        with self.cluster("twin", config=FOR_LOAD), contextlib.ExitStack() as undo:
            ctl(0, "put", "twin/both", "yes")
            undo.enter_context(scheduled("twin", self.target("twin"), retention={"keepLast": 1}))
            start("twin", "twin-old")
            until(30, "the schedule has noted the cluster", lambda: complete("twin-old").get("clusterUID"))
            saved, ca = complete("twin-old"), pki.read("twin-ca")
            original = ctl(0, "member", "list"), claims("twin")
            self.copy_cluster("twin", other, undo)
            ctl(0, "put", "twin/original", "yes")
            with inside(other):
                copied = claims("twin")
                warning = "another process answers at the peer URL of this member"
                until(90, "the copy warns", lambda: all(warning in kubectl("logs", f"twin-{at}") for at in range(3)))
            with self.load("twin", 60):
                before = uids("twin")
                annotate("twin", "restart", "now")
                rolled("twin", before)
            with inside(other):
                shows("twin", "suspended: the cluster twin is a copy")
                check(get("cronjob", "twin")["spec"]["suspend"], "the copied CronJob runs")
                remedy = reported("twin", "CopiedVolumes")
                check(claims("twin") == copied, "a PVC of the copy was deleted")
                follow(remedy)
                ready("twin", 180)
                ctl(0, "put", "twin/copy", "yes")
                check(keys() == [["twin/both", "twin/copy"]] * 3, f"the copy has {keys()}")
                check(ca["peer.crt"] not in "".join(pki.read("twin-members").values()), "the copy trusts the original")
                self.target("twin")
                until(60, "the schedule resumes", lambda: not get("cronjob", "twin")["spec"]["suspend"])
                for name in ("twin-new1", "twin-new2"):
                    start("twin", name)
                    complete(name)
                until(120, "retention runs", lambda: "twin-new1" not in kubectl("get", "qb"))
                inherited = complete("twin-old")
                check(inherited == saved | {"inherited": True}, f"the inherited backup has changed from {saved} to {inherited}")
            check(keys() == [["twin/both", "twin/original"]] * 3, f"the original has {keys()}")
            check((ctl(0, "member", "list"), claims("twin")) == original, "members of the original changed")

    def copy_cluster(self, name, namespace, undo):
        """Restores the volumes and objects of a cluster in a new namespace, which has its own operator."""
        directory = pathlib.Path(undo.enter_context(tempfile.TemporaryDirectory()))
        for claim in claims(name):
            volumes.snapshot(volumes.directory(claim), directory / claim)
            volumes.provide(directory / claim, namespace, claim, undo)
        self.install(namespace, "crds.install=false", "replicas=1")
        undo.callback(kubectl, "delete", "namespace", namespace)
        undo.callback(run, "helm", "uninstall", "quorate-operator", "--namespace", namespace)
        objects = [*get("secret,pvc,pod,svc,pdb,sts", "", "-l", f"quorate.io/cluster={name}")["items"], get("qc", name)]
        objects += [get("cronjob", name), get("qb", f"{name}-old"), get("qbs", name)]
        with inside(namespace):
            for saved in objects:
                apply(volumes.restored(saved))

    def upgrade_operator(self):
        """An upgrade of the operator restarts no member."""
        before = uids("demo")
        kubectl("rollout", "restart", "deployment/quorate-operator")
        kubectl("rollout", "status", "deployment/quorate-operator", "--timeout=90s")
        time.sleep(20)
        check(uids("demo") == before, "members restarted")

    def repair(self):
        """A deleted pod keeps its disk. A deleted disk is replaced."""
        with self.cluster("repaired", config=FOR_LOAD), self.load("repaired", 60):
            members = {one["name"]: one["id"] for one in get("qc", "repaired")["status"]["members"]}
            deleted = uids("repaired")["repaired-1"]
            kubectl("delete", "pod", "repaired-1", "--wait=false")
            until(60, "the pod is new", lambda: uids("repaired").get("repaired-1", deleted) != deleted)
            kubectl("wait", "--for=condition=Ready", "--timeout=110s", "pod/repaired-1")
            ready("repaired")
            same = {one["name"]: one["id"] for one in get("qc", "repaired")["status"]["members"]}
            check(same == members, "a member was replaced because its pod was deleted")
            kubectl("delete", "pvc", "data-repaired-2", "--wait=false")
            kubectl("delete", "pod", "repaired-2", "--wait=false")
            replaced = lambda: {one["name"]: one["id"] for one in ready("repaired")["members"]}["repaired-2"]
            until(90, "the member is replaced", lambda: replaced() != members["repaired-2"])

    def lose_quorum(self):
        """Two of three lost disks are reported. The survivor starts the cluster again on request."""
        with self.cluster("lost"):
            check(self.etcdctl("lost", "put", "kept", "yes") == "OK", "put failed")
            for ordinal in (0, 2):
                kubectl("delete", "pvc", f"data-lost-{ordinal}", "--wait=false")
                kubectl("delete", "pod", f"lost-{ordinal}", "--wait=false")
            until(90, "the loss is reported", lambda: "recover-quorum=" in conditions("lost")["Ready"]["message"])
            cluster_id = get("qc", "lost")["status"]["clusterID"]
            annotate("lost", "recover-quorum", cluster_id)
            until(90, "the cluster has a new ID", lambda: get("qc", "lost")["status"]["clusterID"] != cluster_id)
            ready("lost")
            check(self.etcdctl("lost", "get", "kept").split() == ["kept", "yes"], "the key is gone")
            revision = json.loads(self.etcdctl("lost", "get", "kept", "--write-out=json"))["header"]["revision"]
            check(1_000_000_000 < revision < 2_000_000_000, f"the survivor has not bumped once: revision {revision}")

    def backup(self):
        """A backup becomes a new cluster with the same keys and a higher revision."""
        target = self.target("saved")
        kind = {"apiVersion": "quorate.io/v1alpha1", "kind": "QuorateBackup", "metadata": {"name": "saved"}}
        with self.cluster("saved", replicas=1):
            check(self.etcdctl("saved", "put", "kept", "yes") == "OK", "put failed")
            apply(kind | {"spec": {"clusterRef": {"name": "saved"}, "target": target}})
            kubectl("wait", "--for=condition=Complete", "--timeout=90s", "qb/saved")
            last = lambda: get("qc", "saved")["status"].get("lastBackup", {}).get("name")
            until(20, "the cluster shows its backup", lambda: last() == "saved")
        print("    " + kubectl("get", "qb").replace("\n", "\n    ").rstrip())
        with self.cluster("restored", replicas=1, bootstrap={"fromBackup": {"backupRef": {"name": "saved"}}}):
            reply = json.loads(self.etcdctl("restored", "get", "kept", "-w", "json"))
            check(reply["count"] == 1, f"the key is gone: {reply}")
            check_variable("restored", ["true"])
            check_variable("restored", ["true"], COMPRESS)
            check(reply["header"]["revision"] > 1_000_000_000, f"the revision went back: {reply}")
            jobs = kubectl("get", "jobs", "-o", "name")
            check("restored-restore" not in jobs, "a pod of the restore keeps the disk, so nobody can replace it")
        file = pathlib.Path(get("qb", "saved")["status"]["location"]).stem
        kubectl("delete", "qb", "saved")
        snapshot = {"snapshot": {"name": file, "target": target}}
        mistyped = {"tag": "does-not-exist", "pullPolicy": "Never"}
        apply(cluster("restored", replicas=1, bootstrap={"fromBackup": snapshot}, image=mistyped))
        until(60, "the restore waits for its image", lambda: get("job", "restored-restore")["status"].get("active"))
        with self.cluster("restored", replicas=1, bootstrap={"fromBackup": snapshot}):
            check(self.etcdctl("restored", "get", "kept").split() == ["kept", "yes"], "the key is gone")

    def schedule(self):
        """A cluster of the chart is saved each minute. Its backups are verified, and old ones are deleted."""
        every_minute = "* * * * *"
        backup = {"schedule": every_minute, "verify": {"schedule": every_minute}, "retention": {"keepLast": 1}}
        values = {"replicas": 1, "storage": {"size": "100Mi", "onDelete": "Delete"}}
        values["backup"] = backup | {"target": self.target("charted")}
        chart = str(TOP / "charts" / "quorate")
        notes = run("helm", "install", "charted", chart, "-n", NAMESPACE, "--values", "-", text=json.dumps(values))
        check("kubectl -n quorate-tests wait" in notes, f"the notes lack the next command: {notes}")
        try:
            ready("charted")
            backups = lambda: {one["metadata"]["name"]: one.get("status", {}) for one in get("qb")["items"]}
            scheduled = lambda: {name: status for name, status in backups().items() if name.startswith("charted-")}
            first = until(120, "a backup begins", lambda: min(scheduled(), default=None))
            until(120, "it is verified", lambda: scheduled()[first].get("verified"))
            print("    " + kubectl("get", "qb,qbs").replace("\n", "\n    ").rstrip())
            until(180, "it is deleted", lambda: first not in scheduled())
            status = get("qbs", "charted")["status"]
            check(status["kept"] >= 1, "no backup is left")
            check("message" not in status, f"the message is outdated: {status}")
            # The uninstall would end a running backup, which rightly raises a warning.
            kubectl("patch", "qbs", "charted", "--type=merge", "-p", json.dumps({"spec": {"suspend": True}}))
            until(60, "the CronJob is suspended", lambda: get("cronjob", "charted")["spec"]["suspend"])
            until(120, "the last Job ends", lambda: not get("cronjob", "charted")["status"].get("active"))
            until(60, "its result is recorded", lambda: all(backup.get("phase") == "Complete" for backup in scheduled().values()))
        finally:
            run("helm", "uninstall", "charted", "-n", NAMESPACE)
            kubectl("delete", "qb", "-l", "quorate.io/schedule=charted")

    def fill(self):
        """A full cluster refuses puts and says so, until a person enlarges its quota."""
        config = lambda size: {"config": {"quotaBytes": size, "compactWhenFull": False}}
        with self.cluster("full", replicas=1, **config("1Mi")):
            value = "x" * 100_000
            fill = lambda: kubectl("exec", "full-0", "--", "etcdctl", "put", "key", value)

            def is_refused():
                try:
                    return not fill()
                except Failure as error:
                    return "space exceeded" in str(error)

            until(60, "puts are refused", is_refused)
            until(30, "the cluster says so", lambda: conditions("full")["Ready"]["reason"] == "OutOfSpace")
            before = uids("full")
            patch("full", config("100Mi"))
            until(60, "the quota is new", lambda: get("qc", "full")["status"]["quotaBytes"] == "100Mi")
            check(uids("full") == before, "the member restarted")
            ready("full")
            check(fill().strip() == "OK", "put failed")

    def pause(self):
        """A paused cluster is watched but not changed."""
        # A blank field has its default.
        with self.cluster("paused", replicas=1, config={"logLevel": None}):
            patch("paused", {"paused": True, "replicas": 3})
            until(20, "the pause is reported", lambda: get("qc", "paused")["status"]["phase"] == "Paused")
            time.sleep(5)
            check(len(pods("paused")) == 1, "a paused cluster was scaled")
            # The health check for Argo CD relies on this reason.
            reported("paused", "Paused")
            annotations = lambda: get("service", "paused")["metadata"].get("annotations", {})
            for value in ("here", None):
                patch("paused", {"service": {"annotations": {"note": value}}})
                until(20, "its Service has changed", lambda: annotations().get("note") == value)
            patch("paused", {"paused": False})
            ready("paused")

    def hibernate(self):
        """A hibernated cluster keeps its data, and its disks grow."""
        with self.cluster("asleep"):
            check(self.etcdctl("asleep", "put", "kept", "yes") == "OK", "put failed")
            patch("asleep", {"hibernated": True, "storage": {"size": "200Mi"}})
            until(60, "no pod is left", lambda: not pods("asleep"))
            patch("asleep", {"hibernated": False})
            ready("asleep")
            check(self.etcdctl("asleep", "get", "kept").split() == ["kept", "yes"], "the key is gone")
            found = get("pvc", "", "-l", "quorate.io/cluster=asleep")["items"]
            sizes = {claim["spec"]["resources"]["requests"]["storage"] for claim in found}
            check(sizes == {"200Mi"}, f"disks have {sizes}")

    def adopt(self):
        """Disks outlive their cluster, and a new one takes them over on request."""
        storage = {"size": "100Mi", "onDelete": "Retain"}
        with self.cluster("kept", storage=storage):
            check(self.etcdctl("kept", "put", "kept", "yes") == "OK", "put failed")
            uid = get("qc", "kept")["metadata"]["uid"]
        until(60, "the pods are gone", lambda: not pods("kept"))
        apply(cluster("kept", storage=storage))
        until(30, "the disks are reported", lambda: f"adopt-claims={uid}" in conditions("kept")["Ready"]["message"])
        annotate("kept", "adopt-claims", uid)
        ready("kept")
        check(self.etcdctl("kept", "get", "kept").split() == ["kept", "yes"], "the key is gone")
        check_variable("kept", ["true"])
        patch("kept", {"storage": {"onDelete": "Delete"}})
        ready("kept")
        kubectl("delete", "qc", "kept")
        until(60, "the disks are gone", lambda: not get("pvc", "", "-l", "quorate.io/cluster=kept")["items"])

    def kill_operator(self):
        """The operator is killed again and again while a cluster grows and rolls."""
        apply(cluster("stubborn", replicas=1))
        try:
            for step in range(8):
                time.sleep(4)
                kubectl("delete", "pods", "-l", "app.kubernetes.io/name=quorate-operator", "--now", "--wait=false")
                if step == 1:
                    patch("stubborn", {"replicas": 3})
                if step == 4:
                    annotate("stubborn", "restart", "now")
            ready("stubborn", 120)
        finally:
            kubectl("delete", "qc", "stubborn")

    def drain(self):
        """Of two nodes that are drained at the same time, the second waits. No disk is lost."""
        with self.cluster("drained"), contextlib.ExitStack() as undo:
            members = {one["name"]: one["id"] for one in get("qc", "drained")["status"]["members"]}
            nodes = sorted({pod["spec"]["nodeName"] for pod in pods("drained").values()})
            check(len(nodes) > 1, "all members run on one node")
            drain = lambda node, seconds: kubectl(
                "drain", node, "--pod-selector=quorate.io/cluster=drained", "--ignore-daemonsets", f"--timeout={seconds}s"
            )
            for node in nodes[:2]:
                undo.callback(kubectl, "uncordon", node)
            drain(nodes[0], 60)
            try:
                drain(nodes[1], 5)
            except Failure as error:
                check("disruption budget" in str(error), str(error))
            else:
                raise Failure("two members stopped at the same time")
            check(conditions("drained")["Available"]["status"] == "True", "the cluster stopped serving")
            undo.close()
            ready("drained")
            now = {one["name"]: one["id"] for one in get("qc", "drained")["status"]["members"]}
            check(now == members, f"members were replaced: {members}, now {now}")

    def lose_node(self):
        """The member of a dead node is replaced. A node that is cut off for a while keeps its member."""
        self.lab_node("kill", "add", replaced=True, after="30s")
        self.lab_node("cut", "heal", replaced=False, after="10m")

    def lab_node(self, end, back, replaced, after):
        # The load and the cluster's DNS must go on.
        everything = get("pods", "", "-A")["items"]
        kept = next(pod["spec"]["nodeName"] for pod in everything if "coredns" in pod["metadata"]["name"])
        with self.cluster("noded", repair={"after": after}, config=FOR_LOAD), self.load("noded", 145, kept):
            members = {one["name"]: one["id"] for one in get("qc", "noded")["status"]["members"]}
            victim = next(pod for pod in pods("noded").values() if pod["spec"]["nodeName"] != kept)
            name, node = victim["metadata"]["name"], victim["spec"]["nodeName"]
            subprocess.run([self.lab, "node", end, node.removeprefix("node")], check=True, stdout=subprocess.DEVNULL)
            until(90, "the loss is noticed", lambda: conditions("noded")["Ready"]["status"] == "False")
            if replaced:
                message = says("noded", "replaces it at ", 60)
                check(name in message and node in message, f"the status does not name {name} on {node}: {message}")
                ready("noded", 150)
            subprocess.run([self.lab, "node", back, node.removeprefix("node")], check=True, stdout=subprocess.DEVNULL)
            ready("noded", 120)
            now = {one["name"]: one["id"] for one in get("qc", "noded")["status"]["members"]}
            check((now[name] != members[name]) == replaced, f"{name} had the ID {members[name]}, and has {now[name]}")

    def delete_node(self):
        """After a Node is deleted, a network volume moves. A local volume is replaced after `repair.after`."""
        with contextlib.ExitStack() as undo:
            directory = pathlib.Path(undo.enter_context(tempfile.TemporaryDirectory()))
            for ordinal in range(3):
                volumes.provide(directory / str(ordinal), NAMESPACE, f"data-network-{ordinal}", undo)
            after = 40
            undo.enter_context(self.cluster("local", repair={"after": f"{after}s"}))
            created = time.monotonic()
            undo.enter_context(self.cluster("network", repair={"after": "1s"}))
            until(after, "the pods are older than repair.after", lambda: time.monotonic() > created + after)
            local, network = claims("local"), claims("network")
            on_nodes = lambda name: {pod["spec"].get("nodeName"): key for key, pod in pods(name).items()}
            everything = get("pods", "", "-A")["items"]
            dns = {pod["spec"]["nodeName"] for pod in everything if "coredns" in pod["metadata"]["name"]}
            node = min(on_nodes("local").keys() & on_nodes("network").keys() - dns)
            lab = lambda action: subprocess.run(
                [self.lab, "node", action, node.removeprefix("node")], check=True, stdout=subprocess.DEVNULL
            )
            lab("kill")
            undo.callback(lab, "add")
            lost = time.monotonic()
            kubectl("delete", "node", node)
            # The kubelet of a spot instance reports this during its shutdown.
            unready = json.dumps({"status": {"conditions": [{"type": "Ready", "status": "False"}]}})
            for name in ("local", "network"):
                kubectl("patch", "pod", on_nodes(name)[node], "--subresource=status", "-p", unready)
            until(180, "the local volume is replaced", lambda: claims("local") != local)
            check(time.monotonic() > lost + after, "the PVC was deleted before repair.after")
            until(120, "the pod leaves the deleted node", lambda: node not in on_nodes("network"))
            ready("local", 120)
            ready("network", 120)
            check(claims("network") == network, "an intact PVC was deleted")

    def cut_followers(self):
        """A roll keeps the leader while its followers cannot reach each other, as with outdated DNS records."""
        with self.cluster("apart"):
            before, status = uids("apart"), ready("apart")
            one, other = [member for member in status["members"] if member["role"] == "Follower"]
            address = get("pod", other["name"])["status"]["podIP"]
            subnet = address + ("/64" if is_ipv6(address) else "/24")
            rule = ["FORWARD", "-d", subnet, "-p", "tcp", "--dport", "2380", "-j", "DROP"]
            iptables = lambda action: run(self.lab, "exec", one["node"].removeprefix("node"), iptables_for(address), action, *rule)
            iptables("-I")
            try:
                annotate("apart", "restart", "now")
                kept = lambda: [pod for pod, uid in uids("apart").items() if before[pod] == uid]
                until(120, "the followers restart", lambda: kept() == [status["leader"]])
                reported("apart", "WaitingForPeers")
                check(kept() == [status["leader"]], "the leader restarted")
            finally:
                iptables("-D")
            rolled("apart", before)

    def lose_power(self):
        """All nodes and the API server stop at once and start again. No disk and no key is lost."""
        with self.cluster("dark"):
            check(self.etcdctl("dark", "put", "kept", "yes") == "OK", "put failed")
            members = {one["name"]: one["id"] for one in get("qc", "dark")["status"]["members"]}
            nodes = str(len(get("nodes")["items"]))
            for command in (["down", "--keep"], ["up", nodes]):
                subprocess.run([self.lab, *command], check=True, stdout=subprocess.DEVNULL)
            answers = lambda: self.etcdctl("dark", "get", "kept").split() == ["kept", "yes"]
            until(120, "the cluster answers again", answers)
            ready("dark", 120)
            now = {one["name"]: one["id"] for one in get("qc", "dark")["status"]["members"]}
            check(now == members, f"members were replaced: {members}, now {now}")

    def uninstall(self):
        """`helm uninstall` keeps clusters and their definitions."""
        before = uids("demo")
        run("helm", "uninstall", "quorate-operator", "--namespace", NAMESPACE, "--wait")
        check(uids("demo") == before and before, "members are gone")
        self.install()
        ready("demo")
        check(uids("demo") == before, "members restarted")


# Each group begins when the previous one has ended.
GROUPS = [
    ["released"],
    ["last_release"],
    ["last_operator"],
    ["upgrade_by_helm"],
    ["upgrade_by_manifests"],
    ["operator_rollback"],
    ["old_release"],
    ["install"],
    ["create"],
    ["ipv6_only"],
    # These allow no request to time out, so few pods start beside them.
    ["rotate", "orphans"],
    # `Suite.load` writes without a pause. On two cores that leaves a member of another cluster 2 to 5 % of a core, and
    # its requests time out. So a scenario with such a load runs alone.
    ["scale"], ["repair"], ["roll"],
    [
        "common_metadata", "password_users",
        "users", "passwords", "own_secrets", "cert_manager", "locked_out", "adopt_secured",
        "schedule", "broken_image", "backup", "lose_quorum", "hibernate", "adopt", "pause",
        "fill", "refuse", "mistyped_tag", "two_members", "unreadable_data",
        "loud", "sidecar", "fitted", "grow", "budget", "templated", "scrape", "rewind",
        "plugin", "plugin_restore", "plugin_loss", "plugin_import", "plugin_console", "quota",
        "wrong_target", "minority", "corrupt_chunk", "corrupt_store",
    ],
    ["plugin_defaults", "forgotten_values", "stay_plaintext", "adopt_plaintext", "closed_chart", "tls_before_start"],
    ["helm_wait", "quiet_restart", "memory_limit", "late_time", "vault"],
    ["empty_successor", "old_bootstrap", "resume_successor", "restore_unplaced", "plugin_laptop", "plugin_undo"],
    ["standby", "replaced_disks"],
    ["no_bootstrap", "other_namespace", "move_and_clone", "chart_returns", "outdated_backup", "awaited_backup"],
    ["unenforced_users", "staged_user", "export_consent", "export_renewal"],
    ["lost_objects", "quiet_scaling", "small_volume", "derived_quota", "fresh_forecast"],
    ["compact_when_full"],
    ["rewritten_config_map"],
    ["grown_restore", "grown_return"],
    ["grow_volumes"],
    ["kamaji"],
    ["grow_first"],
    ["planned_work"],
    ["shrink_with_open_connections", "change_class"],
    ["edited_template", "untried_class", "queued_replacement", "awaited_requests", "awaited_recovery"],
    ["copy"],
    ["rolled_back_disk", "keep_newer_disk", "keep_older_disk", "own_writes"],
    ["unmountable", "unmountable_majority", "unrecoverable", "service_settings"],
    # The first four add a node each. Kubernetes slows its evictions down once most nodes are unreachable.
    ["stranded_backup", "stranded_restore", "restore_without_node", "evicted_jobs", "foreign_service", "awaited_node"],
    ["stranded_restore_in_place", "mistyped_class_in_roll"],
    ["passing_mount_failure", "recurring_mount_failure", "multi_attach", "foreign_finalizer", "replace_only_member"],
    ["refused_step", "evict_crashing_member", "mistyped_size", "mistyped_class", "rollout_restart", "quiet_first_backup"],
    # The first holds up all pulls on its node.
    ["slow_pull", "namesake", "new_credentials"],
    # This counts the requests of the whole operator.
    ["unread_events"],
    ["lose_everything"],
    ["manual"],
    # These end the operator or nodes, so nothing else runs meanwhile.
    ["export_rollback"], ["unusable_collector"], ["upgrade_operator"], ["colocated"], ["lose_zone"], ["evicted_restore"],
    ["kill_operator"], ["drain"], ["cut_followers"], ["lose_node"], ["delete_node"],
    ["lose_archiver"], ["slow_disk"], ["cut_off"], ["cut_off_by_default"], ["quotas"], ["alerts"],
    ["static_volume"], ["away"], ["idle"], ["switch"], ["interrupt_rotation"], ["expire"], ["restore_in_place"],
    ["fleet"], ["outdated_status"], ["lose_power"], ["uninstall"],
]
SCENARIOS = [name for group in GROUPS for name in group]
NEED_LAB = [
    "other_namespace", "move_and_clone",
    "memory_limit", "old_bootstrap", "resume_successor", "standby", "replaced_disks",
    "plugin_restore", "plugin_loss", "plugin_import", "plugin_console", "plugin_undo", "plugin_defaults",
    "copy", "unreadable_data", "cut_followers", "lose_node", "delete_node", "lose_power", "grow", "static_volume", "away",
    "scrape", "rewind", "wrong_target", "corrupt_chunk", "lose_archiver", "slow_disk", "lose_everything",
    "corrupt_store", "cut_off", "fleet", "small_volume", "derived_quota", "fresh_forecast", "manual", "alerts",
    "rolled_back_disk", "keep_newer_disk", "keep_older_disk", "own_writes",
    "unmountable", "unmountable_majority", "lose_zone", "colocated", "rewritten_config_map",
    "stranded_backup", "stranded_restore", "restore_without_node", "evicted_jobs",
    "stranded_restore_in_place", "mistyped_class_in_roll",
    "slow_pull", "namesake", "new_credentials",
    "change_class", "mistyped_class", "mistyped_size", "recurring_mount_failure",
    "cut_off_by_default", "untried_class", "queued_replacement", "grow_volumes", "grown_restore", "grown_return",
]
# These start dozens of clusters or write gigabytes, so they run only if the command line names them.
LARGE = ["idle", "fleet", "grow_volumes"]
SHORT = [
    "install", "create", "ipv6_only", "refuse", "scale", "roll", "broken_image", "repair", "backup", "users", "rotate", "quota",
]


def tried(suite, name):
    """Runs a scenario. Returns whether it passed, and its report."""
    scenario, start, output = getattr(suite, name), time.monotonic(), io.StringIO()
    with contextlib.redirect_stdout(output):
        print(f"{name}: {scenario.__doc__}")
        try:
            scenario()
            outcome = "ok"
        except Exception as error:  # pylint: disable=broad-exception-caught
            outcome = f"FAILED: {error if isinstance(error, Failure) else repr(error)}"
        print(f"    {outcome}, {time.monotonic() - start:.0f} s")
    return outcome == "ok", output.getvalue()


def main():
    args = argparse.ArgumentParser(usage=__doc__.split("usage: ")[1])
    args.add_argument("--context", required=True)
    args.add_argument("--image", required=True)
    args.add_argument("--short", action="store_true")
    args.add_argument("--at-once", type=int, default=4)
    args.add_argument("--lab")
    args.add_argument("--s3")
    args.add_argument("--image-0-1")
    args.add_argument("--image-0-7")
    args.add_argument("--last-image")
    args.add_argument("--set", action="append", default=[], dest="values")
    args.add_argument("scenarios", nargs="*", choices=[*SCENARIOS, []])
    args = args.parse_args()
    if not args.context:
        sys.exit("--context is empty; name the context of a disposable cluster")
    os.environ[CONTEXT] = args.context
    suite, failed = Suite(args), []
    chosen = args.scenarios or (SHORT if args.short else SCENARIOS)
    if not args.scenarios and os.environ.get("KUBE_LAB_IPV6") != "1":
        chosen = [name for name in chosen if name != "ipv6_only"]
    if not args.scenarios and not args.short:
        print(f"left out, because they run only if named: {', '.join(LARGE)}")
        chosen = [name for name in chosen if name not in LARGE]
    if not args.lab:
        print(f"left out, because they need --lab: {', '.join(NEED_LAB)}")
        chosen = [name for name in chosen if name not in NEED_LAB]
    for needy, option, image in (
        ("last_release", "--last-image", args.last_image),
        ("last_operator", "--last-image", args.last_image),
        ("export_rollback", "--last-image", args.last_image),
        ("upgrade_by_helm", "--last-image", args.last_image),
        ("upgrade_by_manifests", "--last-image", args.last_image),
        ("operator_rollback", "--last-image", args.last_image),
        ("released", "--image-0-1", args.image_0_1),
        ("old_release", "--image-0-7", args.image_0_7),
    ):
        if needy in chosen and not image:
            print(f"left out, because it needs {option}: {needy}")
            chosen = [name for name in chosen if name != needy]
    observer = Observer(NAMESPACE, args.image, args.lab, args.s3)
    # A forked worker would inherit the locks and pipes of the observer's threads.
    spawn = multiprocessing.get_context("spawn")
    with observer.running(args.context), concurrent.futures.ProcessPoolExecutor(args.at_once, spawn) as processes:
        for group in GROUPS:
            names = [name for name in group if name in chosen]
            for name in names:
                observer.begin(name)
            runs = {processes.submit(tried, suite, name): name for name in names}
            for run_of in concurrent.futures.as_completed(runs):
                has_passed, report = run_of.result()
                findings = observer.end(runs[run_of])
                report += "".join(f"    FAILED by the observer: {finding}\n" for finding in findings)
                print(report, end="", flush=True)
                failed += [] if has_passed and not findings else [runs[run_of]]
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
