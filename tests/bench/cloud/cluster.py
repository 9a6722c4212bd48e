"""Three members of Quorate or etcd, each with a modelled disk, and with a relay that delays its peer traffic."""

import contextlib
import re
import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from disks import Counters, Disks, LockedFiles, compile_c
from harness.members import Member, encode
from harness.processes import LOOPBACK, Sandbox, free_port, wait_until

VOTERS = 3
FLAGS = ("--peer-auto-tls", "--log-level=error", f"--quota-backend-bytes={8 << 30}")
# The state stores of Quorate and etcd.
STORE_FILES = ("member/state.redb", "member/snap/db")
# IPv4, and TCP with timestamps.
PACKET_HEADER_BYTES = 52
SYNC_METRICS = {
    "wal_syncs": "etcd_disk_wal_fsync_duration_seconds_count",
    "commits": "etcd_disk_backend_commit_duration_seconds_count",
}


@dataclass
class DistantMember(Member):
    """Advertises the port of its relay in `peer_url`, and listens behind that relay."""

    peer_port: int = 0

    def flags(self) -> list[str]:
        others = [flag for flag in super().flags() if not flag.startswith("--listen-peer-urls=")]
        return [*others, f"--listen-peer-urls=https://{LOOPBACK}:{self.peer_port}"]

    def spawn(self) -> None:
        # In a process group of its own, the member leaves a Ctrl-C to the benchmark, which cleans up in order.
        self.sandbox.spawn(self.name, [self.binary, *self.flags()], process_group=0)

    def metric(self, name: str) -> float | None:
        found = re.search(rf"^{name} (\S+)", self.fetch("/metrics"), re.MULTILINE)
        return float(found[1]) if found else None

    def cpu_ms(self) -> float:
        # The ID of a process's CPU clock, as clock_getcpuclockid(3) computes it.
        return time.clock_gettime(~self.process.pid << 3 | 2) * 1e3


@dataclass(frozen=True)
class Status:
    is_leader: bool
    term: int


class Cluster:
    def __init__(self, sandbox: Sandbox, binary: str, round_trip_ms: float) -> None:
        self.sandbox = sandbox
        self.disks = Disks(sandbox)
        self.locked = LockedFiles()
        sandbox.callback(self.locked.release)
        relay = compile_c(sandbox, "relay")
        members = []
        for number, root in enumerate(self.disks.roots):
            relay_port = free_port()
            member = DistantMember(sandbox, binary, f"m{number}", FLAGS, data_dir=f"{root}/data", peer_port=free_port())
            member.peer_url = f"https://{LOOPBACK}:{relay_port}"
            sandbox.spawn(f"relay-{number}", [relay, str(round_trip_ms / 2), str(relay_port), str(member.peer_port)], process_group=0)
            members.append(member)
        self.voters: list[DistantMember] = members[:VOTERS]
        for voter in self.voters:
            voter.cluster = self.voters
        # Runs only inside `added_learner`.
        self.learner: DistantMember = members[VOTERS]
        self.learner.cluster = members
        self.learner.extra_flags = (*FLAGS, "--initial-cluster-state=existing")
        self.started_at = 0.0
        self._start()

    def _start(self) -> None:
        self.started_at = time.monotonic()
        for voter in self.voters:
            voter.spawn()
        for voter in self.voters:
            voter.wait_healthy()

    def restart(self) -> None:
        # Stop the leader last, so that no time goes into transfers of leadership.
        leader = self.voters[self.leader()]
        for voter in sorted(self.voters, key=lambda voter: voter is leader):
            voter.process.terminate()
            voter.process.wait(self.sandbox.seconds_max)
        self._start()

    def uptime_seconds(self) -> float:
        return time.monotonic() - self.started_at

    def statuses(self) -> list[Status]:
        responses = [voter.call("maintenance/status") for voter in self.voters]
        return [Status(status["header"]["member_id"] == status.get("leader"), int(status["raftTerm"])) for status in responses]

    def leader(self) -> int:
        """Returns the leader's position in `voters`."""

        def leaders() -> list[int]:
            return [number for number, status in enumerate(self.statuses()) if status.is_leader]

        return wait_until("a member leads", leaders, self.sandbox.seconds_max)[0]

    def term(self) -> int:
        return max(status.term for status in self.statuses())

    def revision(self) -> int:
        return int(self.voters[0].call("kv/range", key=encode("/absent"))["header"]["revision"])

    def stores(self) -> list[Path]:
        candidates = (Path(voter.data_dir, name) for voter in self.voters for name in STORE_FILES)
        return [path for path in candidates if path.exists()]

    def lock_stores(self) -> None:
        self.locked.replace(self.stores())

    @contextlib.contextmanager
    def added_learner(self) -> Iterator[DistantMember]:
        """Starts a learner with an empty disk. Afterwards, removes the learner and its data."""
        added = self.voters[self.leader()].call("cluster/member/add", peerURLs=[self.learner.peer_url], isLearner=True)
        self.learner.spawn()
        yield self.learner
        self.learner.kill()
        self.voters[self.leader()].call("cluster/member/remove", ID=added["member"]["ID"])
        shutil.rmtree(self.learner.data_dir, ignore_errors=True)

    def counters(self) -> dict[str, float]:
        """Disk requests and syncs are the mean of the voters. CPU time and peer bytes are their sum."""
        disks = [self.disks.counters(disk) for disk in range(VOTERS)]
        found = {name: sum(disk[name] for disk in disks) / VOTERS for name in Counters.NAMES}
        found["seconds"] = time.monotonic()
        found["peer_bytes"] = self._peer_bytes()
        found["cpu_ms"] = sum(voter.cpu_ms() for voter in self.voters)
        for name, metric in SYNC_METRICS.items():
            found[name] = sum(voter.metric(metric) or 0 for voter in self.voters) / VOTERS
        return found

    def _peer_bytes(self) -> int:
        """Counts both directions of the open connections to the voters' peer ports, with packet headers."""
        ports = " or ".join(f"sport = :{voter.peer_port}" for voter in self.voters)
        sockets = self.sandbox.check("ss", "-tinHO", ports)
        payload_bytes = sum(map(int, re.findall(r" bytes_(?:sent|received):(\d+)", sockets)))
        packets = sum(map(int, re.findall(r" segs_(?:in|out):(\d+)", sockets)))
        return payload_bytes + PACKET_HEADER_BYTES * packets
