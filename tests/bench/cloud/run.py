#!/usr/bin/env python3
"""Measures how background work delays requests on a cloud's small disks, for Quorate and etcd.

Three members each get ext4 on a modelled disk with capped IOPS. Their store is aged, and they serve a load like that of
Kubernetes. Prints one JSON line as each phase ends, and finally a Markdown table with a column for each server.

work:
  idle               no load; for the bytes between members
  steady             the load alone
  first-compaction   a compaction of five minutes of history, the first after a start
  compaction         a later compaction of five minutes of history
  backup             a backup from the leader
  scrub              the beginning of a scrub on all members; Quorate only
  catch-up           a new learner receives a state snapshot
  kube-apiserver     instead of the load, ConfigMaps of 2 KB are created through a kube-apiserver from the PATH
  defragmentation    a defragmentation of the leader
  flood              16 clients put values of 64 KiB as fast as they can, instead of the load

Disk requests, disk bytes and syncs are those of one member. CPU time and peer bytes are those of all three. `elections`
is the growth of the Raft term. On a busy machine, trust only the counts and the times that the modelled delays dominate.

Needs the binary `cloud-load`, root, gcc, FUSE, loop devices, e2fsprogs and iproute2.
Runs in mount and network namespaces of its own.
"""

import argparse
import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from cluster import Cluster
from disks import MODELS
from harness.processes import Sandbox
from load import Figures, Load
from phases import FINAL, PHASES, REPEATABLE, Phases

CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000
# As within a cloud's network.
MTU_BYTES = 9001
ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).resolve().parents[3] / "target"))

PUT_P99 = {"put_p99_ms": "put p99, ms"}
PER_WRITE = {"disk_requests_per_write": "disk requests per write", "disk_bytes_per_write": "disk bytes per write"}
# The figures that the table shows for a phase, with their labels.
DEFAULT_ROWS = PUT_P99 | {"work_s": "duration, s"}
ROWS = {
    "idle": {"peer_bytes_per_s": "peer bytes per second"},
    "steady": PUT_P99 | PER_WRITE,
    "kube-apiserver": PER_WRITE,
    "flood": {"mib_per_s": "MiB per second", "elections": "elections", "failed": "failed requests"},
}
# These get a row in any phase in which they occur.
TROUBLE_ROWS = {"elections": "elections", "failed": "failed requests", "problem": "problem"}

# The figures of one server, by disk and work.
Results = dict[tuple[str, str], Figures]


def schedule(disks: list[str], work: list[str]) -> Iterator[tuple[str, str]]:
    yield from ((disk, name) for disk in disks for name in REPEATABLE if name in work)
    yield from ((disk, name) for name in FINAL if name in work for disk in disks)


def measure(server: str, options: argparse.Namespace) -> Results:
    results: Results = {}
    with Sandbox() as sandbox:
        cluster = Cluster(sandbox, server, options.round_trip_ms)
        load = Load(cluster, options.load, options.objects, options.rate, options.seed)
        phases = Phases(cluster, load, options.seconds, options.flood_mib << 20)
        for disk, work in schedule(options.disks, options.work):
            if figures := PHASES[work](phases, MODELS[disk]):
                results[disk, work] = figures
                print(json.dumps({"server": server, "disk": disk, "work": work} | figures), flush=True)
    return results


def table(options: argparse.Namespace, columns: list[Results]) -> Iterator[list[str]]:
    names = [Path(server).name for server in options.servers]
    yield ["disk", "work", "figure", *(names if len(set(names)) == len(names) else options.servers)]
    yield ["---"] * 3 + ["---:"] * len(columns)
    for disk in options.disks:
        disk_label = f"{MODELS[disk].iops:,} IOPS" if MODELS[disk].iops else disk
        for work in PHASES:
            measured = [results.get((disk, work), {}) for results in columns]
            trouble = {name: label for name, label in TROUBLE_ROWS.items() if any(figures.get(name) for figures in measured)}
            for name, label in (ROWS.get(work, DEFAULT_ROWS) | trouble).items():
                values = [figures.get(name) for figures in measured]
                if any(value is not None for value in values):
                    yield [disk_label, work, label, *map(cell, values)]


def cell(value: float | str | None) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    return f"{value:,.0f}" if value >= 100 else f"{value:g}"


def list_of(choices: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        names = list(dict.fromkeys(text.split(",")))
        for name in names:
            if name not in choices:
                raise argparse.ArgumentTypeError(f"{name!r} is not one of {', '.join(choices)}")
        return names

    return parse


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("servers", nargs="+", metavar="SERVER", help="a binary of Quorate or etcd")
    add("--disks", type=list_of(MODELS), default="120,500,3000", help=f"of {', '.join(MODELS)}; default: %(default)s")
    add("--work", type=list_of(PHASES), default="steady,compaction", help="runs in the order above; default: %(default)s")
    add("--seconds", type=float, default=30, help="of idle, steady, scrub and kube-apiserver; default: %(default)s")
    add("--rate", type=float, default=40, help="writes a second, also of the history; default: %(default)s")
    add("--objects", type=int, default=20_000, help="keys in the store; default: %(default)s")
    add("--round-trip-ms", type=float, default=1, help="between members; default: %(default)s")
    add("--flood-mib", type=int, default=200, help="default: %(default)s, which crosses three WAL segments")
    add("--seed", type=int, default=1, help="of the load; default: %(default)s")
    add("--load", default=str(TARGET / "release/cloud-load"), help="the binary that sends the load; default: %(default)s")
    options = parser.parse_args()
    if min(options.seconds, options.rate, options.objects, options.flood_mib) <= 0:
        parser.error("--seconds, --rate, --objects and --flood-mib must be positive")
    for server in options.servers:
        if not shutil.which(server):
            parser.error(f"{server} is not an executable file")
    if not shutil.which(options.load):
        parser.error(f"{options.load} is not an executable file; run `cargo build --release --workspace --bin cloud-load`")
    if "kube-apiserver" in options.work and not shutil.which("kube-apiserver"):
        parser.error("kube-apiserver is not on the PATH; add the directory that `tests/lab/install kubernetes` prints")
    return options


def exit_once(*_: object) -> None:
    """Ignores further signals, because one during the cleanup would leave a loop device behind."""
    for number in ENDING_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    sys.exit("interrupted")


def isolate() -> None:
    """Enters mount and network namespaces of its own, so that no mount and no port outlives this process."""
    for number in ENDING_SIGNALS:
        signal.signal(number, exit_once)
    if ctypes.CDLL(None).unshare(CLONE_NEWNS | CLONE_NEWNET) != 0:
        sys.exit("cannot create mount and network namespaces; run this as root")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["ip", "link", "set", "lo", "mtu", str(MTU_BYTES), "up"], check=True)


def main() -> None:
    options = parse_options()
    isolate()
    columns = [measure(server, options) for server in options.servers]
    print()
    for row in table(options, columns):
        print("|", " | ".join(row), "|")


if __name__ == "__main__":
    main()
