"""A real `kube-apiserver` without nodes or controllers, and requests to it."""

import http.client
import json
import secrets
import ssl
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from .processes import LOOPBACK, Failed, Sandbox, free_port


@dataclass
class ApiClient:
    """Authenticates by a certificate in `tls`, or by a token in `headers`."""

    address: str
    tls: ssl.SSLContext
    seconds_max: float
    headers: dict[str, str] = field(default_factory=dict)

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(self.address, timeout=self.seconds_max, context=self.tls)

    def open(self, method: str, path: str, body: object = None) -> http.client.HTTPResponse:
        """Returns a successful response, on a connection of its own."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = self.headers | {"Content-Type": kind, "Connection": "close"}
        connection = self.connect()
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        if response.status >= 300:
            raise Failed(f"{method} {path}: {response.status} {response.read().decode()}")
        return response

    def call(self, method: str, path: str, body: object = None) -> Any:
        return json.load(self.open(method, path, body))

    def is_ready(self) -> bool:
        return self.open("GET", "/readyz").read() == b"ok"


class ApiServer(ApiClient):
    """Requests act as an administrator. So do commands in the sandbox, whose KUBECONFIG names the latest API server."""

    def __init__(self, sandbox: Sandbox, endpoints: Sequence[str], name: str = "api-server", host: str = LOOPBACK) -> None:
        self.sandbox = sandbox
        self.name = name
        # One key serves TLS, and signs the tokens of service accounts.
        self.key = sandbox.directory / f"{name}.key"
        self.certificate = sandbox.directory / f"{name}.crt"
        self.kubeconfig = sandbox.directory / f"{name}.kubeconfig"
        sandbox.check("openssl", "ecparam", "-genkey", "-noout", "-name", "prime256v1", "-out", self.key)
        subject = ("-subj", f"/CN={name}", "-addext", f"subjectAltName=IP:{host}")
        sandbox.check("openssl", "req", "-x509", "-key", self.key, "-out", self.certificate, *subject)
        port = free_port()
        super().__init__(f"{host}:{port}", ssl.create_default_context(cafile=self.certificate), sandbox.seconds_max)
        self._add_administrator()
        self.flags = [
            f"--etcd-servers={','.join(endpoints)}",
            f"--secure-port={port}",
            f"--bind-address={host}",
            f"--advertise-address={host}",
            # Kubernetes refuses a loopback address as the endpoint of a Service.
            f"--endpoint-reconciler-type={'none' if host == LOOPBACK else 'lease'}",
            f"--tls-cert-file={self.certificate}",
            f"--tls-private-key-file={self.key}",
            f"--token-auth-file={name}.tokens",
            "--authorization-mode=RBAC",
            f"--service-account-key-file={self.key}",
            f"--service-account-signing-key-file={self.key}",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-cluster-ip-range=10.96.0.0/16",
        ]

    def _add_administrator(self) -> None:
        token = secrets.token_hex()
        self.headers["Authorization"] = f"Bearer {token}"
        (self.sandbox.directory / f"{self.name}.tokens").write_text(f"{token},admin,admin,system:masters\n")
        cluster = {"server": f"https://{self.address}", "certificate-authority": str(self.certificate)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(config))
        self.sandbox.environment["KUBECONFIG"] = str(self.kubeconfig)

    def start(self, *flags: str, binary: str = "kube-apiserver") -> subprocess.Popen[bytes]:
        """Starts the process with additional flags, and waits until it is ready."""
        process = self.sandbox.spawn(self.name, [binary, *self.flags, *flags])
        self.sandbox.wait_ready(self.name, self.is_ready)
        return process
