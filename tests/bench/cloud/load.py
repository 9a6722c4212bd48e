"""A load like that of Kubernetes, the history that ages a store, and a flood of large puts.

The numbers in `field` and `fields` are the tags of etcd's `rpc.proto`.
"""

import functools
import random
import time
from collections.abc import Callable
from dataclasses import dataclass

from cluster import Cluster
from rpc import field, fields, poll


@dataclass(frozen=True)
class Kind:
    name: str
    value_bytes: int
    share_of_writes: float
    share_of_keys: float


LEASES = Kind("leases", 540, 0.60, 0.02)
KINDS = (
    LEASES,
    Kind("events", 750, 0.15, 0.28),
    Kind("pods", 4400, 0.15, 0.40),
    Kind("nodes", 6700, 0.05, 0.02),
    Kind("custom", 2900, 0.05, 0.28),
)
KEYS_OF_A_KIND_MIN = 99
NAMESPACES = 97
SHARE_OF_GETS = 0.2
# kube-apiserver compacts at this interval, up to the revision that was current one interval earlier.
PERIOD_SECONDS = 300
AGEING_PERIODS = 4
PUTS_PER_BULK_TXN = 50
NOISE_BYTES = 1 << 20
OPEN_REQUESTS_MAX = 2000
WORK_SECONDS_MAX = 180
DRAIN_SECONDS_MAX = 30
FLOOD_CLIENTS = 16
FLOOD_VALUE_BYTES = 64 << 10
FLOOD_SECONDS_MAX = 120
# The value of `Compare.target` for `mod_revision`.
TARGET_MOD = 2

Figures = dict[str, float | str | None]


@dataclass(frozen=True)
class Object:
    kind: Kind
    key: bytes


class Tally:
    """The requests of one phase. The latency of a failed request counts too, so a timeout cannot improve a p99."""

    def __init__(self) -> None:
        self.latencies_ms: dict[str, list[float]] = {"put": [], "get": []}
        self.open = 0
        self.failed = 0
        self.writes = 0

    def begin(self) -> float:
        self.open += 1
        return time.monotonic()

    def end(self, operation: str, began: float, response: bytes | None) -> None:
        self.latencies_ms[operation].append((time.monotonic() - began) * 1e3)
        self.open -= 1
        if response is None:
            self.failed += 1
        elif operation == "put":
            self.writes += 1

    def figures(self) -> Figures:
        found: Figures = {"writes": self.writes, "failed": self.failed + self.open}
        for operation, latencies in self.latencies_ms.items():
            ordered = sorted(latencies)
            for name, share in (("p50", 0.5), ("p99", 0.99), ("max", 1)) if ordered else ():
                found[f"{operation}_{name}_ms"] = round(ordered[min(int(len(ordered) * share), len(ordered) - 1)], 1)
        return found


def compaction_request(revision: int) -> bytes:
    """Sets `physical`, so the response arrives only when the history is gone from the disk."""
    return field(1, revision) + field(2, True)


def revision_of(response: bytes) -> int:
    return int(fields(fields(response)[1])[3])


class Load:
    def __init__(self, cluster: Cluster, objects: int, writes_per_s: float, seed: int) -> None:
        self.cluster = cluster
        self.writes_per_s = writes_per_s
        self.random = random.Random(seed)
        self.noise = self.random.randbytes(NOISE_BYTES)
        self.objects = {
            kind: [
                Object(kind, f"/registry/{kind.name}/namespace-{number % NAMESPACES}/object-{number:020}".encode())
                for number in range(max(int(objects * kind.share_of_keys), KEYS_OF_A_KIND_MIN))
            ]
            for kind in KINDS
        }
        self.mod_revisions: dict[bytes, int] = {}
        # The keys with an open write. A second write would lose its compare-and-swap, and write nothing.
        self.busy_keys: set[bytes] = set()
        self.revision = 0
        self.requests = 0

    def _draw(self) -> Object:
        kind = self.random.choices(KINDS, [kind.share_of_writes for kind in KINDS])[0]
        return self.random.choice(self.objects[kind])

    def _value(self, size: int) -> bytes:
        offset = self.random.randrange(NOISE_BYTES // 2)
        return self.noise[offset : offset + size]

    def _put_on_success(self, target: Object) -> bytes:
        """Returns a put as a field of a transaction. Leases hardly vary in size; other objects do."""
        factor = self.random.uniform(0.95, 1.05) if target.kind is LEASES else self.random.lognormvariate(0, 0.3)
        put = field(1, target.key) + field(2, self._value(int(target.kind.value_bytes * factor)))
        return field(2, field(2, put))

    def _write_in_bulk(self, objects: list[Object]) -> None:
        leader = self.cluster.connections[self.cluster.leader()]
        for start in range(0, len(objects), PUTS_PER_BULK_TXN):
            # A transaction must not put a key twice.
            batch = dict.fromkeys(objects[start : start + PUTS_PER_BULK_TXN])
            response = leader.ask("KV/Txn", b"".join(map(self._put_on_success, batch)))
            self.revision = fields(response[1])[3]
            self.mod_revisions |= {target.key: self.revision for target in batch}

    def add_period(self) -> int:
        """Adds five minutes of history at once. Returns the revision before it."""
        before = self.revision
        self._write_in_bulk([self._draw() for _ in range(int(self.writes_per_s * PERIOD_SECONDS))])
        self.cluster.lock_stores()
        return before

    def compact(self, revision: int) -> None:
        self.cluster.connections[0].ask("KV/Compact", compaction_request(revision))

    def age(self) -> int:
        """Leaves ten minutes of history in a store that two compactions have fragmented.

        Returns the revision of five minutes ago, up to which the next compaction is due.
        """
        objects = [target for kind in KINDS for target in self.objects[kind]]
        self.random.shuffle(objects)
        self._write_in_bulk(objects)
        self.add_period()
        for _ in range(AGEING_PERIODS - 2):
            self.compact(self.add_period())
        return self.add_period()

    def _send(self, method: str, request: bytes, done: Callable[[bytes | None], None]) -> None:
        """Sends to each member in turn."""
        self.requests += 1
        connections = self.cluster.connections
        connections[self.requests % len(connections)].call(method, request, done)

    def _get(self, tally: Tally) -> None:
        key = self._draw().key
        began = tally.begin()
        self._send("KV/Range", field(1, key), lambda response: tally.end("get", began, response))

    def _update(self, tally: Tally) -> None:
        """Writes as kube-apiserver does: puts the object if its revision is as expected, and otherwise reads it."""
        target = self._draw()
        while target.key in self.busy_keys:
            target = self._draw()
        key = target.key
        self.busy_keys.add(key)
        began = tally.begin()

        def done(response: bytes | None) -> None:
            tally.end("put", began, response)
            self.busy_keys.discard(key)
            if response is None:
                return
            self.revision = max(self.revision, revision_of(response))
            outcome = fields(response)
            has_succeeded = outcome.get(2)
            if has_succeeded:
                self.mod_revisions[key] = revision_of(response)
            else:
                # An earlier write of this key timed out, but was applied.
                range_response = fields(fields(outcome[3])[1])
                self.mod_revisions[key] = fields(range_response[2])[3]

        compare = field(1, field(2, TARGET_MOD) + field(3, key) + field(6, self.mod_revisions[key]))
        get_on_failure = field(3, field(1, field(1, key)))
        self._send("KV/Txn", compare + self._put_on_success(target) + get_on_failure, done)

    def run(self, seconds: float, has_work_ended: Callable[[], bool] = lambda: True) -> Figures:
        """Runs an open loop with Poisson arrivals and one watcher, for `seconds` and until the work has ended."""
        watcher = self.cluster.voters[0].connect()
        all_keys_with_previous_values = field(1, b"/registry/") + field(2, b"/registry0") + field(6, True)
        watcher.call("Watch/Watch", field(1, all_keys_with_previous_values), lambda _: None)
        # With all keys busy, `_update` would search for a free one forever.
        open_max = min(OPEN_REQUESTS_MAX, len(self.mod_revisions) // 2)

        tally = Tally()
        began = due = time.monotonic()
        while True:
            elapsed = time.monotonic() - began
            if elapsed >= seconds and (has_work_ended() or elapsed >= WORK_SECONDS_MAX):
                break
            while due <= time.monotonic():
                if tally.open >= open_max:
                    tally.failed += 1
                elif self.random.random() < SHARE_OF_GETS:
                    self._get(tally)
                else:
                    self._update(tally)
                due += self.random.expovariate(self.writes_per_s / (1 - SHARE_OF_GETS))
            poll([*self.cluster.connections, watcher], due - time.monotonic())
        watcher.close()
        self._drain(tally)
        return tally.figures()

    def flood(self, total_bytes: int) -> Figures:
        """Runs a closed loop of large puts, until the members have acknowledged `total_bytes` or the time is up."""
        tally = Tally()

        def put() -> None:
            request = field(1, f"/flood/{self.requests % 1000}".encode()) + field(2, self._value(FLOOD_VALUE_BYTES))
            sent = tally.begin()
            self._send("KV/Put", request, lambda response: tally.end("put", sent, response))

        began = time.monotonic()
        while tally.writes * FLOOD_VALUE_BYTES < total_bytes and time.monotonic() - began < FLOOD_SECONDS_MAX:
            while tally.open < FLOOD_CLIENTS:
                put()
            poll(self.cluster.connections, 0.1)
        self._drain(tally)
        seconds = time.monotonic() - began
        written_mib = tally.writes * FLOOD_VALUE_BYTES / 2**20
        return tally.figures() | {"flood_mib": round(written_mib), "mib_per_s": round(written_mib / seconds, 1)}

    def remove_flood(self) -> None:
        """Frees the space of a flood. This compacts all other history too."""
        response = self.cluster.connections[0].ask("KV/DeleteRange", field(1, b"/flood/") + field(2, b"/flood0"))
        self.compact(fields(response[1])[3])

    def pad_raft_log(self, entries: int) -> None:
        """Appends Raft entries that change nothing, by deleting a key that does not exist."""
        tally = Tally()
        for _ in range(0, entries, 100):
            for _ in range(100):
                self._send("KV/DeleteRange", field(1, b"/absent"), functools.partial(tally.end, "put", tally.begin()))
            self._drain(tally)

    def _drain(self, tally: Tally) -> None:
        deadline = time.monotonic() + DRAIN_SECONDS_MAX
        while tally.open and time.monotonic() < deadline:
            poll(self.cluster.connections, 0.1)
