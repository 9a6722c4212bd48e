"""Moves a running control plane from etcd to Quorate and back, as `docs/migration.md` describes it."""

import os
import pathlib
import signal
import threading
import time

import lab
from checking import until
from clients import Api, Renewals, create_all
from harness.processes import require
from steps import Run

OBJECTS = 600  # written around the move to Quorate, and again on Quorate
PATH = "/api/v1/namespaces/default/secrets"  # The API server reads Secrets from the store, not from its cache.
RESTORE_FLAGS = ("--name=", "--initial-cluster=", "--initial-advertise-peer-urls=")


class Migration(Run):
    """The steps on one cluster, whose members change their binary."""

    def __init__(self, etcd, quorate):
        super().__init__(lab.Server("migrate", etcd))
        self.etcd, self.quorate = str(etcd), str(quorate)
        self.acknowledged, self.before = [], None

    def all(self):
        if not self.step("the cluster starts on etcd", self.up):
            return
        self.api = Api()
        self.renewals = Renewals()
        self.renewals.start()
        steps = {
            "a deployment rolls and scales": self.deployment,
            "its pods run": self.remember_pods,
            "killed members restart as Quorate": self.to_quorate,
            "no acknowledged object is lost on Quorate": self.objects,
            "controllers work on Quorate": lambda: self.schedule("on-quorate"),
            "the pods are untouched on Quorate": self.untouched,
            "a snapshot moves the cluster back to etcd": self.to_etcd,
            "no acknowledged object is lost on etcd": self.objects,
            "controllers work on etcd": lambda: self.schedule("on-etcd"),
            "the pods are untouched on etcd": self.untouched,
            "the node stays Ready": self.renewed,
        }
        for name, what in steps.items():
            if not self.step(name, what):
                return

    def pods(self):
        """Returns everything that changes if a pod is replaced or restarted."""
        found = {}
        for pod in self.api.get("/api/v1/pods")["items"]:
            if pod["metadata"]["namespace"] != "default":
                containers = pod["status"].get("containerStatuses", [])
                found[pod["metadata"]["uid"]] = [
                    (each.get("containerID"), each["restartCount"], each["state"]) for each in containers
                ]
        return found

    def remember_pods(self):
        rolls = "/api/v1/namespaces/rolls/pods"
        until(60, "the removed pods are gone", lambda: len(self.api.get(rolls)["items"]) == 2)
        self.before = self.pods()
        require(all(pod and "running" in pod[0][2] for pod in self.before.values()), self.before)
        return f"{len(self.before)} pods"

    def untouched(self):
        now = self.pods()
        require(now == self.before, f"{self.before} became {now}")
        return f"{len(now)} pods, with the same containers"

    def start(self, binary, *flags):
        self.server.binary = binary
        for member in lab.MEMBERS:
            lab.run("start", member, "member", binary, *self.server.flags[member], *flags)
        until(120, "the members pass kubeadm's probes", self.server.probe)
        is_quorate = ["quorate_" in lab.page(member, "/metrics") for member in lab.MEMBERS]
        require(is_quorate == [binary == self.quorate] * len(lab.MEMBERS), "the wrong binary serves")

    def to_quorate(self):
        arguments = (PATH, [f"moved-{n:05}" for n in range(OBJECTS)], self.acknowledged, [])
        writing = threading.Thread(target=create_all, args=arguments, daemon=True)
        writing.start()
        until(60, "writes", lambda: len(self.acknowledged) >= OBJECTS // 6, every=0.01)
        self.server.kill(lab.MEMBERS)
        from_ = time.monotonic()
        self.start(self.quorate, "--quorate-migrate")
        until(120, "the API server is ready again", self.ready)
        took = time.monotonic() - from_
        writing.join()
        create_all(PATH, [f"later-{n:05}" for n in range(OBJECTS)], self.acknowledged, [])
        return f"ready after {took:.1f} s"

    def to_etcd(self):
        file = lab.STATE / "quorate.db"
        from_ = time.monotonic()
        # A write after the snapshot would be lost.
        pid = int((lab.STATE / "run" / "cp.kube-apiserver.pid").read_text())
        api_server = pathlib.Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0").split("\0")
        os.kill(pid, signal.SIGKILL)
        until(20, "the API server is gone", lambda: not lab.alive(pid))
        lab.ask(self.quorate, "snapshot", "save", file, "--etcd-version=3.7")
        self.server.kill(lab.MEMBERS)
        for member, flags in self.server.flags.items():
            data_dir = lab.STATE / member / "var/lib/etcd"
            data_dir.rename(data_dir.with_name("quorate"))
            own = [flag for flag in flags if flag.startswith(RESTORE_FLAGS)]
            lab.run("exec", member, "etcdutl", "snapshot", "restore", file, f"--data-dir={data_dir}", *own)
        self.start(self.etcd)
        lab.run("start", "cp", "kube-apiserver", *api_server)
        until(120, "the API server is ready again", self.ready)
        return f"ready after {time.monotonic() - from_:.1f} s"

    def objects(self):
        found = {each["metadata"]["name"] for page in self.api.pages(PATH) for each in page["items"]}
        lost = set(self.acknowledged) - found
        require(len(self.acknowledged) > OBJECTS and not lost, f"lost: {sorted(lost)[:5]}")
        return f"{len(self.acknowledged)} objects"
