"""The phases of the benchmark. Each prepares the cluster on uncapped disks, caps them, and measures one kind of work.

One aged cluster serves all phases, so a phase must not inherit the effects of another:

- A bulk load leaves a large heap behind, and in Quorate WAL segments that were not filled with zeros. So the members
  restart between a bulk load and the next measurement. `Phases.compaction` explains the one exception.
- Quorate begins to scrub a minute after its start. So the members also restart if that minute would end within the
  planned time of a phase. Work that takes longer does meet the scrub, but the scrub then reads little from the disk,
  because it cannot drop the locked pages of the state store.
- An API server, a defragmentation and a flood change the aged store for good, so `run.py` runs them last.
"""

import contextlib
import time
from collections.abc import Callable, Iterator

from api_server import create_config_maps, running_api_server
from cluster import VOTERS, Cluster, DistantMember
from disks import UNCAPPED, Caps
from harness.processes import Failed, require, wait_until
from load import Figures, Load, Work

WARM_UP_SECONDS = 3
SETTLE_SECONDS = 8
# A phase lasts at least so long, even if its work ends earlier, because the work may leave writes behind.
COMPACTION_SECONDS = 15
SHORT_WORK_SECONDS = 5
CATCH_UP_SECONDS_MAX = 180
# `FIRST_ROUND` in server/member/src/runtime/scrub_pace.rs.
SCRUB_DELAY_SECONDS = 60
SCRUBS_METRIC = "quorate_state_store_scrubs_total"
# etcd trims its Raft log after 10,000 entries. Until then, it sends a new member the log instead of a state snapshot.
PADDING_ENTRIES = 11_000


class Phases:
    def __init__(self, cluster: Cluster, load: Load, seconds: float, flood_bytes: int) -> None:
        self.cluster = cluster
        self.load = load
        self.seconds = seconds
        self.flood_bytes = flood_bytes
        # Where the next compaction ends, if the store has ten minutes of history.
        self.due_revision: int | None = load.age()
        self.needs_restart = True
        self.has_padded_log = False

    def _prepare(self, planned_seconds: float) -> None:
        meets_scrub = self.cluster.uptime_seconds() + planned_seconds > SCRUB_DELAY_SECONDS
        if self.needs_restart or meets_scrub:
            self.cluster.restart()
            self.needs_restart = False
            self._warm_up()
        self.cluster.lock_stores()

    def _warm_up(self) -> None:
        self.load.run(WARM_UP_SECONDS)
        time.sleep(SETTLE_SECONDS)

    @contextlib.contextmanager
    def _measure(self, caps: Caps) -> Iterator[Figures]:
        """Caps the disks. Afterwards, adds the growth of the cluster's counters to the figures of the block."""
        figures: Figures = {}
        term = self.cluster.term()
        before = self.cluster.counters()
        self.cluster.disks.cap(caps)
        try:
            yield figures
            after = self.cluster.counters()
        finally:
            self.cluster.disks.cap(UNCAPPED)
        growth = {name: after[name] - before[name] for name in after}
        growth["disk_requests"] = growth["disk_reads"] + growth["disk_writes"]
        growth["disk_bytes"] = growth["read_bytes"] + growth["written_bytes"]
        figures["elections"] = self.cluster.term() - term
        figures |= {name: round(value, 1) for name, value in growth.items()}
        figures["peer_bytes_per_s"] = round(growth["peer_bytes"] / growth["seconds"])
        if writes := figures.get("writes"):
            figures["disk_requests_per_write"] = round(growth["disk_requests"] / float(writes), 2)
            figures["disk_bytes_per_write"] = round(growth["disk_bytes"] / float(writes))
        figures["store_mib"] = self.cluster.stores()[0].stat().st_blocks * 512 >> 20

    def _measure_rpc(self, caps: Caps, seconds: float, work: Work) -> Figures:
        """Sends one request to the leader, and runs the load at least until the response has ended."""
        leader = self.cluster.leader()
        with self._measure(caps) as figures:
            figures |= self.load.run_during(min(seconds, self.seconds), leader, work)
        self.needs_restart |= "problem" in figures
        return figures

    def idle(self, caps: Caps) -> Figures:
        self._prepare(self.seconds)
        with self._measure(caps) as figures:
            time.sleep(self.seconds)
        return figures

    def steady(self, caps: Caps) -> Figures:
        self._prepare(self.seconds)
        with self._measure(caps) as figures:
            figures |= self.load.run(self.seconds)
        return figures

    def first_compaction(self, caps: Caps) -> Figures:
        if self.due_revision is None:
            self.due_revision = self.load.add_period()
            self.needs_restart = True
        self._prepare(COMPACTION_SECONDS)
        work = {"compaction": self.due_revision}
        self.due_revision = None
        return self._measure_rpc(caps, COMPACTION_SECONDS, work)

    def compaction(self, caps: Caps) -> Figures:
        """Measures members that have compacted before, and that have themselves written all history in their store.

        Quorate remembers checksums of the rows that it has written, so a restart after the bulk load would add work.
        Instead, the members restart before it. Two periods are smaller than a WAL segment, so they cannot use up the
        spare segment that the start has filled with zeros.
        """
        if self.due_revision is not None:
            self.load.compact(self.due_revision)
            self.due_revision = None
        self.cluster.restart()
        self.load.compact(self.load.add_period())
        work = {"compaction": self.load.add_period()}
        self._warm_up()
        self.cluster.lock_stores()
        self.needs_restart = True
        return self._measure_rpc(caps, COMPACTION_SECONDS, work)

    def backup(self, caps: Caps) -> Figures:
        self._prepare(SHORT_WORK_SECONDS)
        return self._measure_rpc(caps, SHORT_WORK_SECONDS, "backup")

    def defragmentation(self, caps: Caps) -> Figures:
        self._prepare(SHORT_WORK_SECONDS)
        return self._measure_rpc(caps, SHORT_WORK_SECONDS, "defragmentation")

    def scrub(self, caps: Caps) -> Figures | None:
        """Measures the beginning of the first scrub after a start. Returns None for a server that does not scrub."""
        if self.cluster.voters[0].metric(SCRUBS_METRIC) is None:
            return None
        self._prepare(planned_seconds=2)
        time.sleep(max(SCRUB_DELAY_SECONDS - 1 - self.cluster.uptime_seconds(), 0))

        # The scrub drops each part of the store from the page cache and reads it again, unless the part is locked.
        # Nothing else reads from the disk of an idle member, so the first read shows that its scrub has begun.
        self.cluster.locked.release()
        disks = self.cluster.disks
        before = [disks.counters(disk)["disk_reads"] for disk in range(VOTERS)]

        def all_read() -> bool:
            return all(disks.counters(disk)["disk_reads"] > reads for disk, reads in enumerate(before))

        wait_until("each member's scrub reads from its disk", all_read, SCRUB_DELAY_SECONDS)
        with self._measure(caps) as figures:
            figures |= self.load.run(self.seconds)
        if any(voter.metric(SCRUBS_METRIC) for voter in self.cluster.voters):
            figures["problem"] = "a scrub ended before the phase did; use more --objects or fewer --seconds"
        return figures

    def catch_up(self, caps: Caps) -> Figures:
        """Measures from the addition of a learner until it has applied what the cluster had committed just before."""
        if not self.has_padded_log:
            self.load.pad_raft_log(PADDING_ENTRIES)
            self.has_padded_log = self.needs_restart = True
        self._prepare(COMPACTION_SECONDS)
        before = self.cluster.disks.counters(VOTERS)
        # The learner is removed only after the measurement has ended.
        with contextlib.ExitStack() as stack, self._measure(caps) as figures:
            began = time.monotonic()
            learner = stack.enter_context(self.cluster.added_learner())
            with self.load.running(min(SHORT_WORK_SECONDS, self.seconds), figures):
                try:
                    self._wait_caught_up(learner)
                    figures["work_s"] = round(time.monotonic() - began, 1)
                except Failed as error:
                    figures["problem"] = str(error)
            after = self.cluster.disks.counters(VOTERS)
            figures |= {f"learner_{name}": after[name] - before[name] for name in ("disk_writes", "written_bytes")}
        return figures

    def _wait_caught_up(self, learner: DistantMember) -> None:
        def has_caught_up() -> bool:
            committed = int(self.cluster.voters[0].call("maintenance/status")["raftIndex"])
            return int(learner.call("maintenance/status").get("raftAppliedIndex", 0)) >= committed

        wait_until("the learner has caught up", lambda: learner.exit_code() is not None or has_caught_up(), CATCH_UP_SECONDS_MAX)
        require(learner.exit_code() is None, f"the learner has exited: {self.cluster.sandbox.log(learner.name).read_text()[-400:]}")

    def kube_apiserver(self, caps: Caps) -> Figures:
        self.needs_restart = True
        self._prepare(self.seconds)
        with running_api_server(self.cluster) as api:
            # A new API server first creates its default objects.
            time.sleep(WARM_UP_SECONDS)
            with self._measure(caps) as figures:
                figures |= create_config_maps(self.cluster, api, self.load.writes_per_s, self.seconds)
        return figures

    def flood(self, caps: Caps) -> Figures:
        self._prepare(self.seconds)
        with self._measure(caps) as figures:
            figures |= self.load.flood(self.flood_bytes)
        self.load.remove_flood()
        self.needs_restart = True
        return figures


Phase = Callable[[Phases, Caps], Figures | None]

# Phases that leave the store aged, in the order in which they run on each disk.
REPEATABLE: dict[str, Phase] = {
    "idle": Phases.idle,
    "steady": Phases.steady,
    "first-compaction": Phases.first_compaction,
    "compaction": Phases.compaction,
    "backup": Phases.backup,
    "scrub": Phases.scrub,
    "catch-up": Phases.catch_up,
}
# Phases that change the store for good. Each runs on all disks before the next begins.
FINAL: dict[str, Phase] = {
    "kube-apiserver": Phases.kube_apiserver,
    "defragmentation": Phases.defragmentation,
    "flood": Phases.flood,
}
PHASES = REPEATABLE | FINAL
