"""Gives orders to `cloud-load`, which sends all requests of the load, and turns its tallies into figures.

The source of that binary is in tests/bench/compare/src/cloud_load.
"""

import contextlib
import json
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from cluster import Cluster
from harness.processes import require

# kube-apiserver compacts at this interval, up to the revision that was current one interval earlier.
PERIOD_SECONDS = 300
AGEING_PERIODS = 4

Figures = dict[str, float | str | None]
# "backup", "defragmentation", or {"compaction": REVISION}.
Work = str | dict[str, int]


@dataclass
class Tally:
    """The requests of one phase, as `cloud-load` reports them."""

    put_ms: list[float] = field(default_factory=list)
    get_ms: list[float] = field(default_factory=list)
    writes: int = 0
    failed: int = 0
    flood_bytes: int = 0
    work_s: float | None = None
    problem: str | None = None

    def figures(self) -> Figures:
        found: Figures = {"writes": self.writes, "failed": self.failed}
        for operation, ordered in (("put", sorted(self.put_ms)), ("get", sorted(self.get_ms))):
            for name, share in (("p50", 0.5), ("p99", 0.99), ("max", 1)) if ordered else ():
                found[f"{operation}_{name}_ms"] = round(ordered[min(int(len(ordered) * share), len(ordered) - 1)], 1)
        if self.work_s is not None:
            found["work_s"] = round(self.work_s, 1)
        if self.problem:
            found["problem"] = self.problem
        return found


class Load:
    def __init__(self, cluster: Cluster, binary: str, objects: int, writes_per_s: float, seed: int) -> None:
        self.cluster = cluster
        self.writes_per_s = writes_per_s
        flags = [f"--objects={objects}", f"--rate={writes_per_s}", f"--seed={seed}"]
        command = [binary, *flags, *(voter.url for voter in cluster.voters)]
        process = cluster.sandbox.spawn("load", command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, process_group=0)
        assert process.stdin and process.stdout
        self.orders = process.stdin
        self.results = process.stdout

    def _send(self, order: str, **fields: object) -> None:
        self.orders.write(json.dumps({"order": order} | fields).encode() + b"\n")
        self.orders.flush()

    def _receive(self) -> Any:
        line = self.results.readline()
        require(line, "cloud-load has exited; load.log has the reason")
        return json.loads(line)

    def _execute(self, order: str, **fields: object) -> Any:
        self._send(order, **fields)
        return self._receive()

    def add_period(self) -> int:
        """Adds five minutes of history at once. Returns the revision before it."""
        before = int(self._execute("add_history", leader=self.cluster.leader(), seconds=PERIOD_SECONDS))
        self.cluster.lock_stores()
        return before

    def compact(self, revision: int) -> None:
        self._execute("compact", revision=revision)

    def age(self) -> int:
        """Leaves ten minutes of history in a store that two compactions have fragmented.

        Returns the revision of five minutes ago, up to which the next compaction is due.
        """
        self._execute("create", leader=self.cluster.leader())
        self.add_period()
        for _ in range(AGEING_PERIODS - 2):
            self.compact(self.add_period())
        return self.add_period()

    def run(self, seconds: float) -> Figures:
        """Runs an open loop with Poisson arrivals and one watcher."""
        return Tally(**self._execute("run", seconds=seconds)).figures()

    def run_during(self, seconds: float, leader: int, work: Work) -> Figures:
        """Runs the load for `seconds`, and until the leader has done the work."""
        return Tally(**self._execute("run_during", seconds=seconds, leader=leader, work=work)).figures()

    @contextlib.contextmanager
    def running(self, seconds: float, figures: Figures) -> Iterator[None]:
        """Runs the load for `seconds`, and until the block has ended. Then adds to `figures`."""
        self._send("run_until_told", seconds=seconds)
        yield
        figures |= Tally(**self._execute("stop")).figures()

    def flood(self, total_bytes: int) -> Figures:
        """Runs a closed loop of large puts, until the members have acknowledged `total_bytes` or the time is up."""
        began = time.monotonic()
        tally = Tally(**self._execute("flood", bytes=total_bytes))
        seconds = time.monotonic() - began
        written_mib = tally.flood_bytes / 2**20
        return tally.figures() | {"flood_mib": round(written_mib), "mib_per_s": round(written_mib / seconds, 1)}

    def remove_flood(self) -> None:
        """Frees the space of a flood. This compacts all other history too."""
        self._execute("remove_flood")

    def pad_raft_log(self, entries: int) -> None:
        """Appends Raft entries that change nothing."""
        self._execute("pad_raft_log", entries=entries)
