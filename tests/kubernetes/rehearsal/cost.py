"""Measures the cost of a rehearsal for etcd. Fails unless it keeps up at full load, in less memory than etcd.

Each round sends puts at a fixed rate three times, in changing order: without a rehearsal, while a rehearsal starts
with its snapshot and first hash, and while it follows the WAL. The load comes from etcd's `benchmark`.
"""

import argparse
import json
import os
import pty
import re
import signal
import statistics
import subprocess
import sys
import threading

from processes import Processes, cpu_seconds, peak_megabytes

KEYS = 30_000
VALUE_BYTES = 1024
ROUNDS = 3
RATE = 500
PUTS_PER_SAMPLE = 2000
FULL_LOAD_SECONDS = 15
# A rehearsal keeps up if it never lags by more than this time of full load.
LAG_SECONDS_MAX = 2
PHASES = ["without", "starting", "following"]


def put(url, total, *flags):
    """Returns the puts per second, and their p99 in milliseconds."""
    sizes = [f"--total={total}", "--key-size=32", f"--key-space-size={KEYS}", f"--val-size={VALUE_BYTES}"]
    command = ["benchmark", "put", f"--endpoints={url}", "--precise", *sizes, *flags]
    text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    if "Error distribution" in text:
        sys.exit(text)
    return float(re.search(r"Requests/sec:\s*(\S+)", text)[1]), 1000 * float(re.search(r"99% in (\S+)", text)[1])


class Rehearsal:
    """A rehearsal on a terminal, where it shows its progress each second."""

    def __init__(self, processes, flags):
        self.processes = processes
        terminal, stderr = pty.openpty()
        self.process = processes.start_rehearsal(flags, stderr)
        os.close(stderr)
        self.screen = ""
        threading.Thread(target=self.read, args=[terminal], daemon=True).start()

    def read(self, terminal):
        try:
            while text := os.read(terminal, 4096):
                self.screen += text.decode()
        except OSError:
            os.close(terminal)

    def wait_following(self):
        self.processes.wait_ready("rehearsal", lambda: "Equal at" in self.screen)

    def stop(self):
        self.process.send_signal(signal.SIGINT)
        report = json.load(self.process.stdout)
        if self.process.wait() != 0 or report["start_overs"]:
            sys.exit(json.dumps(report, indent=2))
        return report


def measure_latency(processes, url, flags):
    def sample():
        return put(url, PUTS_PER_SAMPLE, f"--rate={RATE}", "--clients=16", "--conns=4")[1]

    rounds = []
    for number in range(ROUNDS):
        p99 = {"without": sample()} if number % 2 == 0 else {}
        rehearsal = Rehearsal(processes, flags)
        p99["starting"] = sample()
        rehearsal.wait_following()
        p99["following"] = sample()
        conversion = rehearsal.stop()["conversion"]
        rounds.append(p99 if "without" in p99 else p99 | {"without": sample()})
    print(f"etcd's put p99 at {RATE} puts/s, with a database of {conversion['database_bytes'] / 1e6:.0f} MB:")
    for phase in PHASES:
        times = " ".join(f"{p99[phase]:7.2f}" for p99 in rounds)
        ratio = statistics.median(p99[phase] / p99["without"] for p99 in rounds)
        print(f"  {phase:10}{times} ms, median ratio {ratio:.2f}")


def main():
    parser = argparse.ArgumentParser(prog=".ci/steps/rehearse cost", description=__doc__)
    parser.add_argument("--scratch-dir", type=os.path.abspath, help="default: on etcd's disk, which is the worst case")
    scratch_dir = parser.parse_args().scratch_dir
    full = ["--clients=256", "--conns=16"]
    with Processes() as processes:
        etcd, url, flags = processes.start_etcd("http")
        flags.append(f"--scratch-dir={scratch_dir or processes.directory}")
        rate_without, _ = put(url, KEYS, "--sequential-keys", *full)
        measure_latency(processes, url, flags)

        rehearsal = Rehearsal(processes, flags)
        rehearsal.wait_following()
        both = [etcd, rehearsal.process]
        cpu_before = [cpu_seconds(process) for process in both]
        compactions = ["--compact-interval=5s", "--compact-index-delta=10000"]
        rate, _ = put(url, int(rate_without * FULL_LOAD_SECONDS), *compactions, *full)
        cpu = [cpu_seconds(process) - before for process, before in zip(both, cpu_before)]
        memory = [peak_megabytes(process) for process in both]
        revisions = rehearsal.stop()["revisions"]
    lag = max(int(theirs) - int(ours) for ours, theirs in re.findall(r"At revision (\d+) of (\d+)", rehearsal.screen))
    print(f"Full load: {rate:.0f} puts/s ({rate_without:.0f} while filling the store without a rehearsal)")
    print(f"  largest lag  {lag} revisions, {lag / rate:.2f} s; equal at {revisions['last_equal']} of {revisions['etcd']}")
    print(f"  CPU time     etcd {cpu[0]:.1f} s, rehearsal {cpu[1]:.1f} s")
    print(f"  peak RSS     etcd {memory[0]:.0f} MB, rehearsal {memory[1]:.0f} MB")
    if lag / rate > LAG_SECONDS_MAX or memory[1] >= memory[0]:
        sys.exit("the rehearsal lags, or needs more memory than etcd")


if __name__ == "__main__":
    main()
