"""Runs the examples of docs/clients.md together, through a roll and a killed, a cut-off and a frozen leader.

All programs share one lock, one counter and one prefix. Each setup has a new cluster, and takes about two minutes.
"""

import argparse
import os
import shlex
import signal
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

import checker
from cluster import WAIT_SECONDS_MAX, Cluster
from harness.processes import Sandbox, require, sleep, wait_until
from network import Network

IS_ISOLATED = "FAULTS_ARE_ISOLATED"
ROUND_TRIP_SECONDS = {"near": 0, "far": 0.03}
SETUPS = [f"{links}-{access}" for links in ROUND_TRIP_SECONDS for access in ("endpoints", "shared")]
# A member that has returned executes its old requests in this time.
AFTERMATH_SECONDS = 5


@dataclass(frozen=True)
class Fault:
    name: str
    inject: Callable[[Cluster], AbstractContextManager[None]]
    # A failure outlasts the limit, so that its end rescues no operation.
    duration_seconds: int
    operation_seconds_max: int


FAULTS = [
    Fault("roll", Cluster.roll, 0, 10),
    Fault("killed", Cluster.kill, 12, 10),
    Fault("cut off", Cluster.cut_off, 15, 10),
    Fault("frozen", Cluster.freeze, 35, 30),
]


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class Programs:
    def __init__(self, cluster: Cluster, commands: dict[str, str]) -> None:
        self.cluster = cluster
        self.sandbox = cluster.sandbox
        # The default resolver of Python's gRPC takes only one address of a name from this /etc/hosts.
        environment = {**self.sandbox.environment, "GRPC_DNS_RESOLVER": "native"}
        if cluster.is_etcd:
            environment["HEALTH_SERVICE"] = ""
        self.processes = {
            name: self.sandbox.spawn(name, [*shlex.split(command), cluster.secret(name)], env=environment)
            for name, command in commands.items()
        }

    def lines(self) -> list[checker.Line]:
        return checker.parse({name: self.sandbox.log(name).read_text() for name in self.processes})

    def send(self, number: signal.Signals) -> None:
        for process in self.processes.values():
            process.send_signal(number)

    def stop(self) -> None:
        for name, process in self.processes.items():
            leases = self.cluster.count_leases()
            process.terminate()
            process.wait(WAIT_SECONDS_MAX)
            require(self.cluster.count_leases() < leases, f"the {name} program has left its lease behind")

    def wait_for_progress(self) -> None:
        """Waits until each program has counted again, and has mirrored the current revision."""
        since_ms = now_ms()
        revision = self.cluster.revision()

        def has_progressed() -> bool:
            for name, process in self.processes.items():
                require(process.poll() is None, f"the {name} program has exited")
            lines = [line for line in self.lines() if line.time_ms > since_ms]
            counted = {line.program for line in lines if line.kind == "counted"}
            mirrored = {line.program for line in lines if line.kind == "mirror" and int(line.text.split()[0]) > revision}
            return counted == mirrored == set(self.processes)

        wait_until("all programs count and mirror", has_progressed, WAIT_SECONDS_MAX, poll_seconds=1, tolerate=())


def run_fault(fault: Fault, cluster: Cluster, programs: Programs) -> list[str]:
    """Prints the slowest operation and the number of failed attempts of each program. Returns the missed limits."""
    began_ms = now_ms()
    with fault.inject(cluster):
        sleep(fault.duration_seconds)
    cluster.wait_ready()
    sleep(AFTERMATH_SECONDS)
    programs.wait_for_progress()

    lines = programs.lines()
    cells = []
    found = []
    for name in programs.processes:
        figures = checker.measure(lines, name, range(began_ms, now_ms()))
        slowest = f"{figures.slowest.duration_ms / 1000:4.1f} s {figures.slowest.name:<6}"
        cells.append(f"{name} {slowest} {len(figures.failed_attempts):2} failed")
        misses = checker.misses(figures, fault.operation_seconds_max, fault.name == "roll", cluster.is_shared)
        found += [f"{fault.name}: {name}: {miss}" for miss in misses]
    print(f"   {fault.name:<7}", *cells, sep=" | ", flush=True)
    return found


def run_setup(sandbox: Sandbox, server: Path, setup: str, commands: dict[str, str]) -> bool:
    """Returns whether the setup has passed. The limits are promises of Quorate, so etcd may miss them."""
    links, _, access = setup.partition("-")
    cluster = Cluster(sandbox, server, Network(sandbox, ROUND_TRIP_SECONDS[links]), is_shared=access == "shared")
    programs = Programs(cluster, commands)
    programs.wait_for_progress()
    misses = [miss for fault in FAULTS for miss in run_fault(fault, cluster, programs)]

    programs.send(signal.SIGSTOP)
    history = cluster.history()
    violations = checker.violations(programs.lines(), history)
    programs.send(signal.SIGCONT)
    programs.wait_for_progress()
    programs.stop()
    for finding in misses + violations:
        print(f"   {finding}")
    print(f"   {len(history)} revisions, {len(violations)} violations, {len(misses)} missed limits")
    return not violations and (cluster.is_etcd or not misses)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", type=Path, help="a `quorate`, or an `etcd` as the control")
    parser.add_argument("setups", nargs="+", choices=SETUPS)
    parser.add_argument("--program", action="append", required=True, metavar="LANGUAGE=COMMAND")
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="a new directory for logs and data")
    options = parser.parse_args()
    commands = dict(program.split("=", 1) for program in options.program)
    # On SIGTERM the sandbox ends all processes of the test.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

    passed = 0
    for setup in options.setups:
        print(f"== {setup}", flush=True)
        directory = options.keep and options.keep.absolute() / setup
        if directory:
            directory.mkdir(parents=True)
        try:
            with Sandbox(WAIT_SECONDS_MAX, directory) as sandbox:
                passed += run_setup(sandbox, options.server.absolute(), setup, commands)
        except Exception:  # noqa: BLE001 - the other setups still run
            traceback.print_exc()
    failed = len(options.setups) - passed
    print(f"faults: {passed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    if IS_ISOLATED not in os.environ:
        # In namespaces of its own, the test changes neither the routes nor the host names of the machine.
        os.environ[IS_ISOLATED] = "1"
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", "--mount", *sys.orig_argv])
    sys.exit(main())
