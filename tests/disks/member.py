"""A single member, and clients that remember each acknowledged write."""

import base64
import contextlib
import http.client
import json
import random
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

WAIT_SECONDS_MAX = 60
PUTS_MAX = 20_000
EXIT_CORRUPT = (21, 22)


class Refused(Exception):
    """The member has responded with an error, or not at all."""


class LostWrite(Exception):
    """The member lacks an acknowledged write, or has a value that no client has sent."""


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def wait_until(goal: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {WAIT_SECONDS_MAX} s for {goal}")
        time.sleep(0.005)


class Member:
    def __init__(self, binary: Path, data_dir: Path, log: Path) -> None:
        self.log = log
        self.process: subprocess.Popen[bytes] | None = None
        with socket.create_server(("127.0.0.1", 0)) as client, socket.create_server(("127.0.0.1", 0)) as peer:
            self.port = client.getsockname()[1]
            peer_url = f"http://127.0.0.1:{peer.getsockname()[1]}"
        self.command = [
            str(binary),
            f"--data-dir={data_dir}",
            f"--listen-client-urls=http://127.0.0.1:{self.port}",
            f"--advertise-client-urls=http://127.0.0.1:{self.port}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster=default={peer_url}",
            # A small cache causes many flushes to the state store.
            "--quorate-cache-bytes=1048576",
        ]

    def start(self) -> None:
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        wait_until("the start", self.is_serving)

    def is_serving(self) -> bool:
        code = self.exit_code()
        if code in EXIT_CORRUPT:
            raise LostWrite(f"the member has found corrupt files, and exited with code {code}")
        if code is not None:
            raise RuntimeError(f"the member has exited with code {code}")
        with contextlib.suppress(Refused):
            return self.revision() > 0
        return False

    def exit_code(self) -> int | None:
        return self.process.poll() if self.process else None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def revision(self) -> int:
        return int(self.call("kv/range", key=encode(b"absent"))["header"]["revision"])

    def call(self, method: str, **request: object) -> Any:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_SECONDS_MAX)
        try:
            connection.request("POST", f"/v3/{method}", json.dumps(request).encode())
            response = connection.getresponse()
            body = response.read()
        except (ConnectionError, http.client.HTTPException) as error:
            raise Refused(repr(error)) from error
        finally:
            connection.close()
        if response.status != 200:
            raise Refused(body.decode())
        return json.loads(body)


class Row(NamedTuple):
    # The version counts the puts of a key, so it also shows a lost put that a later put has replaced.
    version: int = 0
    revision: int = 0
    value: str = ""


class Writer:
    """Puts random values under its own keys, one at a time."""

    def __init__(self, member: Member, name: str, keys: int, value_bytes_max: int) -> None:
        self.member = member
        self.name = name
        self.value_bytes_max = value_bytes_max
        self.random = random.Random(name)
        self.rows = {encode(f"{name}/{number}".encode()): Row() for number in range(keys)}
        self.acknowledged = 0
        # The key and the value of a failed put, which may have taken effect.
        self.unacknowledged: tuple[str, str] | None = None

    def put(self) -> None:
        key = self.random.choice(list(self.rows))
        value = encode(self.random.randbytes(self.random.randint(1, self.value_bytes_max)))
        self.unacknowledged = (key, value)
        revision = int(self.member.call("kv/put", key=key, value=value)["header"]["revision"])
        self.unacknowledged = None
        self.rows[key] = Row(self.rows[key].version + 1, revision, value)
        self.acknowledged += 1

    def put_until_refused(self) -> str:
        try:
            for _ in range(PUTS_MAX):
                self.put()
        except Refused as error:
            return str(error)
        raise RuntimeError(f"the member has accepted all of {PUTS_MAX} puts")

    def check(self) -> None:
        prefix = self.name.encode()
        kvs = self.member.call("kv/range", key=encode(prefix + b"/"), range_end=encode(prefix + b"0")).get("kvs", [])
        stored = {kv["key"]: Row(int(kv["version"]), int(kv["mod_revision"]), kv["value"]) for kv in kvs}
        for key in self.rows | stored:
            expected = self.rows.get(key, Row())
            found = stored.get(key, Row())
            if (key, found.value) == self.unacknowledged and found.version == expected.version + 1:
                self.rows[key] = found
            elif found != expected:
                raise LostWrite(
                    f"{base64.b64decode(key).decode()} lacks the value of version {expected.version} at revision "
                    f"{expected.revision}, and has version {found.version} at revision {found.revision}"
                )
        self.unacknowledged = None
