"""A store, `kube-apiserver` and `kube-controller-manager` as processes on loopback, shared by consecutive stories."""

import http.client
import json
import secrets
import subprocess
import time
from pathlib import Path
from typing import Any

import manifests
from api import GROUP, WAIT_SECONDS_MAX, Api, Json, Ref, Store, ref, until
from harness.kubernetes import ApiServer
from harness.members import Member, encode
from harness.processes import Sandbox, kill, sleep

CONTROLLERS = (
    "garbage-collector namespace serviceaccount root-ca-certificate-publisher deployment replicaset statefulset job "
    "cronjob ttl-after-finished endpoints endpointslice persistentvolume-binder persistentvolume-protection "
    "persistentvolumeclaim-protection"
)
LEASE = Ref("coordination.k8s.io", "leases", "kube-system", "kube-controller-manager")


class Plane(Sandbox):
    def __init__(self, tool: str, store: str) -> None:
        super().__init__(WAIT_SECONDS_MAX)
        self.environment["GOGC"] = "300"
        self.tool = tool
        # The first key encrypts Secrets. Without a key, Secrets are plaintext.
        self.keys: list[Json] = []
        self.baseline: set[str] = set()
        self.member = Member(self, store, "store")
        self.endpoint = self.member.url
        self.store = Store(http.client.HTTPConnection(self.member.address, timeout=WAIT_SECONDS_MAX), {})
        self.api_server = ApiServer(self, [self.endpoint])
        self.api = Api(self.api_server.connect(), self.api_server.headers)

    def run(self, *command: str | Path, **options: Any) -> subprocess.CompletedProcess[str]:
        return super().run(self.tool if command[0] == "quorate" else command[0], *command[1:], **options)

    def exits(self) -> list[str]:
        """Describes the processes that have exited by themselves."""
        exited = [name for name, process in self.processes.items() if process.poll() is not None]
        return [f"{name} has exited: {self.log(name).read_text(errors='replace')[-1000:]}" for name in exited]

    def stop(self, name: str) -> None:
        """Also deletes the logs, so that a wait for a line sees only the next process."""
        if process := self.processes.pop(name, None):
            kill(process)
            self.log(name).unlink()

    def start(self, encrypted: bool) -> None:
        self.member.start()
        if encrypted:
            self.add_key()
        self.restart_api_server()
        # The garbage collector looks for new kinds only every 30 s, so the kinds of owners precede its start.
        for kind, scope in (("Database", "Namespaced"), ("Tenant", "Cluster")):
            self.api.create(ref("customresourcedefinitions", "", f"{kind.lower()}s.{GROUP}"), manifests.crd(GROUP, kind, scope))
        until("the CRDs are served", lambda: len(self.api.request("GET", f"/apis/{GROUP}/v1")["resources"]) == 2)
        self.restart_controllers()
        until("the controllers work", lambda: len(self.api.items(ref("serviceaccounts"))) == 4)
        self.wait_for_quiet(1)
        self.baseline = self.store.keys()

    def add_key(self) -> None:
        self.keys.insert(0, {"name": f"key-{secrets.token_hex(3)}", "secret": encode(secrets.token_hex(16))})

    def restart_api_server(self) -> None:
        """Also stops the controllers, which would otherwise back off for up to a minute."""
        self.stop("controllers")
        provider = {"aescbc": {"keys": self.keys}} if self.keys else {"identity": {}}
        config = {
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "EncryptionConfiguration",
            "resources": [{"resources": ["secrets"], "providers": [provider]}],
        }
        (self.directory / "encryption.json").write_text(json.dumps(config))
        self.stop(self.api_server.name)
        self.api_server.start(
            "--etcd-compaction-interval=0",
            "--encryption-provider-config=encryption.json",
            "--disable-admission-plugins=ServiceAccount",
            "--enable-priority-and-fairness=false",
        )

    def restart_controllers(self) -> None:
        self.stop("controllers")
        # A short Lease would expire on a busy machine. Releasing a long Lease spares the successor the wait.
        self.api.request("PATCH", LEASE.path, {"spec": {"holderIdentity": ""}}, tolerate=(404,))
        command = (
            "kube-controller-manager",
            f"--kubeconfig={self.api_server.kubeconfig}",
            "--secure-port=0",
            "--controllers=" + ",".join(f"{name}-controller" for name in CONTROLLERS.split()),
            "--leader-elect-lease-duration=60s",
            "--leader-elect-renew-deadline=50s",
            "--pvclaimbinder-sync-period=2s",
            "--kube-api-qps=500",
            "--kube-api-burst=500",
        )
        self.spawn("controllers", command)
        until("the garbage collector runs", lambda: b"Proceeding to collect garbage" in self.log("controllers").read_bytes())

    def wait_for_quiet(self, seconds: float) -> None:
        """Waits until the controllers have written nothing for this long."""
        first_seen: dict[int, float] = {}

        def is_quiet() -> bool:
            since = first_seen.setdefault(self.store.writes(), time.monotonic())
            return time.monotonic() - since >= seconds

        until("the controllers rest", is_quiet)

    def reset(self) -> None:
        """Removes the objects and the history of a story. Deleting in the store avoids the waits for finalizers."""

        def is_clean() -> bool:
            extra = self.store.keys() - self.baseline
            self.store.delete(sorted(extra, key=lambda key: not key.startswith("/registry/namespaces/")))
            sleep(0.2)
            return not extra

        self.stop("archiver")
        until("the objects of the story are gone", is_clean)
        # A compaction keeps the tombstones of its own revision.
        self.api.patch(ref("namespaces", "", "default"), {"metadata": {"annotations": {"reset": secrets.token_hex()}}})
        self.store.compact(self.store.revision())
