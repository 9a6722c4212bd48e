"""Cuts the power of a member, fills its disk and lets it fail, on real file systems. Fails if an acknowledged write is lost.

As a control, the member then runs under `eatmydata`, which turns syncs off. The same power cuts must lose a write.
Needs root, for loop devices.
"""

import argparse
import contextlib
import ctypes
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from disk import MKFS_FLAGS, Disk, ThinDisk, run
from harness.processes import Sandbox
from member import WAIT_SECONDS_MAX, DiskMember, LostWrite, Refused, Writer, eventually

CLONE_NEWNS = 0x20000
EXIT_DISK = 20
RESERVE_BYTES = 128 << 20
PUTS_PER_CUT = 100
PUTS_PER_BATCH = 30


class Scenarios:
    """Each scenario begins and ends with a running member that has all acknowledged writes."""

    def __init__(self, disk: Disk, member: DiskMember, pool: ThreadPoolExecutor, cuts: int) -> None:
        self.disk = disk
        self.member = member
        self.pool = pool
        self.cuts = cuts
        self.large = Writer(member, "large", keys=10, value_bytes_max=200_000)
        self.writers = [
            Writer(member, "small", keys=500, value_bytes_max=100),
            Writer(member, "medium", keys=100, value_bytes_max=10_000),
            self.large,
        ]

    def acknowledged(self) -> int:
        return sum(writer.acknowledged for writer in self.writers)

    def restart_and_check(self) -> None:
        self.member.start()
        for writer in self.writers:
            writer.check()

    def compact_until_refused(self) -> str:
        try:
            compacted = self.member.revision()
            while True:
                revision = self.member.revision()
                if revision > compacted:
                    self.member.call("kv/compaction", revision=revision, physical=True)
                    compacted = revision
                self.member.call("maintenance/defragment")
        except Refused as error:
            return str(error)

    def cut_under_load(self, compacts: bool) -> None:
        goal = self.acknowledged() + PUTS_PER_CUT
        clients = [self.pool.submit(self.compact_until_refused)] if compacts else []
        clients += [self.pool.submit(writer.put_until_refused) for writer in self.writers]
        eventually("the puts succeed", lambda: self.acknowledged() >= goal or any(client.done() for client in clients))
        if errors := [client.result() for client in clients if client.done()]:
            raise RuntimeError(f"requests have failed before the power cut: {errors}")
        self.member.kill()
        for client in clients:
            client.result()
        self.disk.cut_power()
        self.restart_and_check()

    def power_cuts(self) -> str:
        for number in range(self.cuts):
            self.cut_under_load(compacts=number % 2 == 1)
        return f"{self.cuts} power cuts lose nothing"

    def used_reserve(self) -> str:
        self.disk.leave(free_bytes=RESERVE_BYTES - (8 << 20))
        error = self.large.put_until_refused()
        if "database space exceeded" not in error:
            raise RuntimeError(f"expected the alarm NOSPACE, but got {error}")
        self.member.kill()
        self.disk.cut_power()
        self.restart_and_check()
        self.resume_writes()
        return "a used reserve raises NOSPACE, and loses nothing"

    def full_disk(self) -> str:
        self.disk.fill()
        error = self.large.put_until_refused()
        outcome = "raises NOSPACE"
        # The member may notice the full disk before a write fails.
        if "database space exceeded" not in error:
            eventually(f"the member exits after {error}", lambda: self.member.exit_code() is not None)
            outcome = f"causes exit code {self.member.exit_code()}"
        if self.member.exit_code() not in (None, EXIT_DISK):
            raise RuntimeError(f"expected exit code {EXIT_DISK}, but got {self.member.exit_code()}")
        self.member.kill()
        self.disk.cut_power()
        self.resume_writes()
        return f"a full disk {outcome}, and loses nothing"

    def resume_writes(self) -> None:
        # A running member would raise the alarm again until its next check of the free space.
        self.member.kill()
        self.disk.free()
        self.restart_and_check()
        for alarm in self.member.call("maintenance/alarm").get("alarms", []):
            self.member.call("maintenance/alarm", action="DEACTIVATE", memberID=alarm["memberID"], alarm="NOSPACE")
        self.cut_under_load(compacts=False)

    def without_syncs(self) -> str:
        self.member.kill()
        self.member.wrapper = ["eatmydata"]
        self.restart_and_check()
        try:
            self.power_cuts()
        except LostWrite as error:
            return f"without syncs, the check fails as it must: {error}"
        raise RuntimeError("no write was lost without syncs, so these power cuts prove nothing")


def check_file_system(kind: str, binary: Path, cuts: int) -> None:
    with Sandbox(WAIT_SECONDS_MAX) as sandbox:
        disk = Disk(kind, sandbox.directory)
        sandbox.callback(disk.unmount)
        pool = sandbox.enter_context(ThreadPoolExecutor())
        # A small cache causes many flushes to the state store.
        member = DiskMember(sandbox, str(binary), kind, ["--quorate-cache-bytes=1048576"], data_dir=f"{disk.root}/data")
        scenarios = Scenarios(disk, member, pool, cuts)
        try:
            member.start()
            for scenario in (scenarios.power_cuts, scenarios.full_disk, scenarios.used_reserve, scenarios.without_syncs):
                began = time.monotonic()
                print(f"{kind}: {scenario()} ({time.monotonic() - began:.1f} s)", flush=True)
        except Exception:
            print(f"{kind}: FAILED", file=sys.stderr)
            raise


def check_lost_writes(kind: str, binary: Path) -> None:
    """Lets the state store's disk fail during a paced flush, while the WAL's disk works.

    Linux reports the lost pages to the writeback, and not again to the sync. A member that missed the error would go on
    with a corrupt state store.
    """
    with Sandbox(WAIT_SECONDS_MAX) as sandbox:
        disk = ThinDisk(kind, sandbox.directory)
        sandbox.callback(disk.unmount_pool)
        flags = ["--quorate-cache-bytes=1048576", f"--wal-dir={sandbox.directory}/wal"]
        member = DiskMember(sandbox, str(binary), f"thin-{kind}", flags, data_dir=f"{disk.root}/data")
        writer = Writer(member, "large", keys=10, value_bytes_max=100_000)
        member.start()
        disk.exhaust_pool()
        with contextlib.suppress(Refused):
            # These puts fill one batch, but not so many that the member would end the pacing.
            for _ in range(PUTS_PER_BATCH):
                writer.put()
            # The response waits until the state store has all puts.
            member.call("kv/compaction", revision=member.revision(), physical=True)
            raise RuntimeError(f"{kind}: a flush has succeeded although the disk has lost its pages")
        eventually("the member exits", lambda: member.exit_code() is not None)
        if member.exit_code() != EXIT_DISK:
            raise RuntimeError(f"{kind}: expected exit code {EXIT_DISK}, but got {member.exit_code()}")
        disk.extend_pool()
        disk.cut_power()
        member.start()
        writer.check()
        print(f"{kind}: a lost write ends the member, and the WAL restores the data", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("quorate", type=Path, help="the binary")
    parser.add_argument("--only", choices=MKFS_FLAGS, help="one file system")
    parser.add_argument("--cuts", type=int, default=4, help="power cuts under load on each file system; default: 4")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    # In a namespace of their own, the mounts end with the test's processes, and no other process inherits them.
    if ctypes.CDLL(None).unshare(CLONE_NEWNS) != 0:
        sys.exit("cannot create a mount namespace; run this as root")
    run("mount", "--make-rprivate", "/")
    for kind in [options.only] if options.only else MKFS_FLAGS:
        check_file_system(kind, options.quorate.resolve(), options.cuts)
        check_lost_writes(kind, options.quorate.resolve())


if __name__ == "__main__":
    main()
