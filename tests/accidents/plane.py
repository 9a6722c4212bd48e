"""A store, `kube-apiserver` and `kube-controller-manager` as processes on loopback, shared by consecutive stories."""

import contextlib
import http.client
import json
import os
import secrets
import socket
import ssl
import subprocess
import time
from pathlib import Path

import manifests
from api import (
    GROUP,
    WAIT_SECONDS_MAX,
    Api,
    Failed,
    Json,
    Ref,
    Store,
    encode,
    ref,
    sleep,
    until,
)

CONTROLLERS = (
    "garbage-collector namespace serviceaccount root-ca-certificate-publisher deployment replicaset statefulset job "
    "cronjob ttl-after-finished endpoints endpointslice persistentvolume-binder persistentvolume-protection "
    "persistentvolumeclaim-protection"
)
LEASE = Ref("coordination.k8s.io", "leases", "kube-system", "kube-controller-manager")


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


class Plane:
    def __init__(self, directory: Path, tool: str) -> None:
        self.directory = directory
        self.tool = tool
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # The first key encrypts Secrets. Without a key, Secrets are plaintext.
        self.keys: list[Json] = []
        self.baseline: set[str] = set()
        # The settings of the developer must not lead to another cluster, nor through a proxy.
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "TMPDIR": str(directory),
            "KUBECONFIG": f"{directory}/kubeconfig",
            "GOGC": "300",
        }
        client_port, self.peer_port, self.api_port = free_ports(3)
        self.endpoint = f"http://127.0.0.1:{client_port}"
        self.store = Store(http.client.HTTPConnection("127.0.0.1", client_port, timeout=WAIT_SECONDS_MAX), {})
        token = self.write_credentials()
        tls = ssl.create_default_context(cafile=directory / "tls.crt")
        connection = http.client.HTTPSConnection("127.0.0.1", self.api_port, timeout=WAIT_SECONDS_MAX, context=tls)
        self.api = Api(connection, {"Authorization": f"Bearer {token}"})

    def write_credentials(self) -> str:
        token = secrets.token_hex()
        (self.directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        self.check("openssl", "ecparam", "-genkey", "-noout", "-name", "prime256v1", "-out", "tls.key")
        subject = ("-subj", "/CN=accidents", "-addext", "subjectAltName=IP:127.0.0.1")
        self.check("openssl", "req", "-x509", "-key", "tls.key", "-out", "tls.crt", *subject)
        cluster = {"server": f"https://127.0.0.1:{self.api_port}", "certificate-authority": f"{self.directory}/tls.crt"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.directory / "kubeconfig").write_text(json.dumps(config))
        return token

    def run(self, *command: str, directory: Path | None = None) -> subprocess.CompletedProcess[str]:
        try:
            return subprocess.run(
                [self.tool if command[0] == "quorate" else command[0], *command[1:]],
                cwd=directory or self.directory,
                env=self.environment,
                input="",
                capture_output=True,
                text=True,
                timeout=WAIT_SECONDS_MAX,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise Failed(str(error)) from error

    def check(self, *command: str) -> str:
        ended = self.run(*command)
        if ended.returncode != 0:
            raise Failed(f"`{' '.join(command)}` failed: {ended.stderr.strip()}")
        return ended.stdout

    def spawn(self, name: str, *command: str) -> None:
        self.stop(name)
        with open(self.directory / f"{name}.log", "wb") as log:
            self.processes[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.directory, env=self.environment
            )

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text(errors="replace")

    def exits(self) -> list[str]:
        """Describes the processes that have exited by themselves."""
        exited = [name for name, process in self.processes.items() if process.poll() is not None]
        return [f"{name} has exited: {self.log(name)[-1000:]}" for name in exited]

    def stop(self, name: str) -> None:
        if process := self.processes.pop(name, None):
            process.kill()
            process.wait()

    def close(self) -> None:
        for name in list(self.processes):
            self.stop(name)

    def start(self, store: str, encrypted: bool) -> None:
        peer = f"http://127.0.0.1:{self.peer_port}"
        self.spawn(
            "store",
            store,
            "--data-dir=member",
            f"--listen-client-urls={self.endpoint}",
            f"--advertise-client-urls={self.endpoint}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
        )
        until("the store responds", self.store.revision)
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
        self.spawn(
            "api-server",
            "kube-apiserver",
            f"--etcd-servers={self.endpoint}",
            "--etcd-compaction-interval=0",
            f"--secure-port={self.api_port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--tls-cert-file=tls.crt",
            "--tls-private-key-file=tls.key",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            "--service-account-key-file=tls.key",
            "--service-account-signing-key-file=tls.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-cluster-ip-range=10.96.0.0/16",
            "--encryption-provider-config=encryption.json",
            "--disable-admission-plugins=ServiceAccount",
            "--enable-priority-and-fairness=false",
        )
        until("the API server is ready", lambda: self.api.request("GET", "/readyz") == {})

    def restart_controllers(self) -> None:
        self.stop("controllers")
        # A short Lease would expire on a busy machine. Releasing a long Lease spares the successor the wait.
        self.api.request("PATCH", LEASE.path, {"spec": {"holderIdentity": ""}}, tolerate=(404,))
        self.spawn(
            "controllers",
            "kube-controller-manager",
            "--kubeconfig=kubeconfig",
            "--secure-port=0",
            "--controllers=" + ",".join(f"{name}-controller" for name in CONTROLLERS.split()),
            "--leader-elect-lease-duration=60s",
            "--leader-elect-renew-deadline=50s",
            "--pvclaimbinder-sync-period=2s",
            "--kube-api-qps=500",
            "--kube-api-burst=500",
        )
        until("the garbage collector runs", lambda: "Proceeding to collect garbage" in self.log("controllers"))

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
