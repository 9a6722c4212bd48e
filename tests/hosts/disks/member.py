"""A single member, and clients that remember each acknowledged write."""

import base64
import contextlib
import http.client
import random
from collections.abc import Callable
from typing import NamedTuple

from harness.members import Member, encode
from harness.processes import wait_until

WAIT_SECONDS_MAX = 60
PUTS_MAX = 20_000
EXIT_CORRUPT = (21, 22)


class Refused(Exception):
    """The member has responded with an error, or not at all."""


class LostWrite(Exception):
    """The member lacks an acknowledged write, or has a value that no client has sent."""


def eventually(claim: str, condition: Callable[[], bool]) -> None:
    wait_until(claim, condition, WAIT_SECONDS_MAX, poll_seconds=0.005, tolerate=())


class DiskMember(Member):
    def start(self) -> None:
        self.spawn()
        # A member with the alarm NOSPACE serves reads, but is not healthy.
        eventually("the member serves", self.is_serving)

    def is_serving(self) -> bool:
        code = self.exit_code()
        if code in EXIT_CORRUPT:
            raise LostWrite(f"the member has found corrupt files, and exited with code {code}")
        if code is not None:
            raise RuntimeError(f"the member has exited with code {code}")
        with contextlib.suppress(Refused):
            return self.revision() > 0
        return False

    def revision(self) -> int:
        return int(self.call("kv/range", key=encode(b"absent"))["header"]["revision"])

    def fetch(self, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> str:
        """Raises `Refused` after an error response or a lost connection. A timeout fails the test."""
        connection = http.client.HTTPConnection(self.address, timeout=WAIT_SECONDS_MAX)
        try:
            connection.request("POST" if body else "GET", path, body, headers or {})
            response = connection.getresponse()
            text = response.read().decode()
        except (ConnectionError, http.client.HTTPException) as error:
            raise Refused(repr(error)) from error
        finally:
            connection.close()
        if response.status != 200:
            raise Refused(text)
        return text


class Row(NamedTuple):
    # The version counts the puts of a key, so it also shows a lost put that a later put has replaced.
    version: int = 0
    revision: int = 0
    value: str = ""


class Writer:
    """Puts random values under its own keys, one at a time."""

    def __init__(self, member: DiskMember, name: str, keys: int, value_bytes_max: int) -> None:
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
