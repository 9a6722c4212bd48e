"""Members and a `kube-apiserver` as processes on loopback, without nodes or controllers."""

import contextlib
import http.client
import json
import os
import secrets
import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path

WAIT_SECONDS_MAX = 180


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


class ControlPlane:
    """Starts the members at once. `stack` kills all processes."""

    def __init__(self, quorate: str, directory: Path, stack: contextlib.ExitStack, members: int = 1) -> None:
        self.quorate = quorate
        self.directory = directory
        self.stack = stack
        # The settings of the developer must not lead to another cluster, nor through a proxy.
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "KUBECONFIG": f"{directory}/kubeconfig"}
        self.api_port, *ports = free_ports(1 + 2 * members)
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        self.endpoints = urls[:members]
        self.token = secrets.token_hex()
        self.write_credentials()
        self.start_members({f"member-{number}": url for number, url in enumerate(urls[members:])})

    def write_credentials(self) -> None:
        (self.directory / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        self.run("openssl", "genrsa", "-out", f"{self.directory}/signing.key", "2048")
        cluster = {"server": f"https://127.0.0.1:{self.api_port}", "certificate-authority": "apiserver.crt"}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.directory / "kubeconfig").write_text(json.dumps(config))

    def start_members(self, peers: dict[str, str]) -> None:
        initial = ",".join(f"{name}={url}" for name, url in peers.items())
        for name, endpoint in zip(peers, self.endpoints, strict=True):
            self.spawn(
                name,
                self.quorate,
                f"--name={name}",
                f"--data-dir={self.directory}/{name}",
                f"--listen-client-urls={endpoint}",
                f"--advertise-client-urls={endpoint}",
                f"--listen-peer-urls={peers[name]}",
                f"--initial-advertise-peer-urls={peers[name]}",
                f"--initial-cluster={initial}",
            )
        self.wait_for("member-0", self.quorate, "ctl", f"--endpoints={','.join(self.endpoints)}", "endpoint", "health")

    def start_api_server(self, *command: str) -> subprocess.Popen[bytes]:
        """Starts a binary with additional flags, and waits until it is ready."""
        process = self.spawn(
            "api-server",
            *command,
            f"--etcd-servers={','.join(self.endpoints)}",
            f"--secure-port={self.api_port}",
            f"--cert-dir={self.directory}",
            f"--token-auth-file={self.directory}/tokens",
            f"--service-account-key-file={self.directory}/signing.key",
            f"--service-account-signing-key-file={self.directory}/signing.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--authorization-mode=RBAC",
        )
        self.wait_for("api-server", "kubectl", "get", "--raw=/readyz")
        return process

    def spawn(self, name: str, *command: str) -> subprocess.Popen[bytes]:
        with open(self.directory / f"{name}.log", "ab") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=self.environment)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        return process

    def wait_for(self, name: str, *probe: str) -> None:
        """Repeats a command until it succeeds, or exits with the logs of the process `name`."""
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while True:
            try:
                self.run(*probe)
                return
            except OSError as error:
                if time.monotonic() > deadline:
                    sys.exit(f"{error}\n{(self.directory / f'{name}.log').read_text()[-3000:]}")
            time.sleep(1)

    def run(self, *command: str, text: str = "") -> str:
        ended = subprocess.run(
            command, input=text, capture_output=True, text=True, env=self.environment, timeout=WAIT_SECONDS_MAX, check=False
        )
        if ended.returncode != 0:
            raise OSError(f"{command[0]} failed: {ended.stderr}")
        return ended.stdout

    def kubectl(self, *arguments: str, text: str = "") -> str:
        return self.run("kubectl", *arguments, text=text)

    def ctl(self, *arguments: str) -> str:
        return self.run(self.quorate, "ctl", f"--endpoints={self.endpoints[0]}", "--command-timeout=60s", *arguments)

    def connect(self) -> http.client.HTTPSConnection:
        tls = ssl.create_default_context(cafile=self.directory / "apiserver.crt")
        return http.client.HTTPSConnection("127.0.0.1", self.api_port, timeout=WAIT_SECONDS_MAX, context=tls)
