"""Members of Quorate or etcd, which have the same flags, and requests to their JSON gateway."""

import base64
import json
import subprocess
import urllib.request
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from .processes import LOOPBACK, Sandbox, free_port, kill

REQUEST_SECONDS_MAX = 30


def local_url(scheme: str = "http") -> str:
    return f"{scheme}://{LOOPBACK}:{free_port()}"


def fetch(url: str, body: bytes | None = None, headers: dict[str, str] | None = None, seconds_max: float = 10) -> str:
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(urllib.request.Request(url, body, headers or {}), timeout=seconds_max) as response:
        return str(response.read(), "utf-8")


def encode(data: str | bytes) -> str:
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


def prefix_range(prefix: str) -> dict[str, str]:
    """Returns the fields of a JSON request that select all keys with this prefix."""
    return {"key": encode(prefix), "range_end": encode(prefix[:-1] + chr(ord(prefix[-1]) + 1))}


@dataclass
class Member:
    """A member keeps its URLs and its data across restarts. Without `cluster`, it has no peers."""

    sandbox: Sandbox
    binary: str
    name: str = "default"
    extra_flags: Sequence[str] = ()
    url: str = field(default_factory=local_url)
    peer_url: str = field(default_factory=local_url)
    data_dir: str = ""
    cluster: Sequence["Member"] = ()
    # A command that runs the binary, such as `eatmydata`.
    wrapper: Sequence[str] = ()
    # By default, the member listens on `url`.
    listen_url: str = ""

    @property
    def address(self) -> str:
        return self.url.partition("://")[2]

    @property
    def process(self) -> subprocess.Popen[bytes]:
        return self.sandbox.processes[self.name]

    def bootstrap_flags(self) -> list[str]:
        """Returns the flags that a restore needs too."""
        return [
            f"--name={self.name}",
            f"--data-dir={self.data_dir or self.sandbox.directory / f'{self.name}.etcd'}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            "--initial-cluster=" + ",".join(f"{member.name}={member.peer_url}" for member in self.cluster or [self]),
        ]

    def flags(self) -> list[str]:
        client = [f"--listen-client-urls={self.listen_url or self.url}", f"--advertise-client-urls={self.url}"]
        return [*self.bootstrap_flags(), *client, f"--listen-peer-urls={self.peer_url}", *self.extra_flags]

    def spawn(self) -> None:
        self.sandbox.spawn(self.name, [*self.wrapper, self.binary, *self.flags()])

    def wait_healthy(self) -> None:
        """Needs a quorum, and a client URL without TLS."""
        self.sandbox.wait_ready(self.name, lambda: '"true"' in fetch(f"{self.url}/health"))

    def start(self) -> None:
        self.spawn()
        self.wait_healthy()

    def kill(self) -> None:
        kill(self.process)

    def exit_code(self) -> int | None:
        return self.process.poll()

    def fetch(self, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> str:
        return fetch(self.url + path, body, headers, REQUEST_SECONDS_MAX)

    def call(self, route: str, token: str | None = None, **request: object) -> Any:
        headers = {"Authorization": token} if token else {}
        return json.loads(self.fetch(f"/v3/{route}", json.dumps(request).encode(), headers))


def spawn_cluster(members: Sequence[Member]) -> None:
    for member in members:
        member.cluster = members
        member.spawn()


def start_cluster(sandbox: Sandbox, binary: str, names: Sequence[str], flags: Sequence[str] = ()) -> list[Member]:
    """Returns healthy members on loopback."""
    members = [Member(sandbox, binary, name, flags) for name in names]
    spawn_cluster(members)
    for member in members:
        member.wait_healthy()
    return members
