"""Starts etcd, a rehearsal and other programs on 127.0.0.1, and ends them again."""

import contextlib
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import time

QUORATE = os.environ["QUORATE_BINARY"]
START_SECONDS = 180


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def wait_until(what, process, condition):
    deadline = time.monotonic() + START_SECONDS
    while not condition():
        if process.poll() is not None:
            sys.exit(f"{what}: the process has exited with {process.returncode}")
        if time.monotonic() > deadline:
            sys.exit(f"{what}: not within {START_SECONDS} s")
        time.sleep(0.2)


def peak_megabytes(process):
    status = pathlib.Path(f"/proc/{process.pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) * 1024 / 1e6


def cpu_seconds(process):
    fields = pathlib.Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Processes(contextlib.ExitStack):
    """Owns a temporary directory and the processes in it. After a failure, prints the end of each log."""

    def __init__(self):
        super().__init__()
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
        self.dir = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory(prefix="quorate-test-")))
        self.push(self.print_logs)

    def print_logs(self, failure, *_):
        for log in self.dir.glob("*.log") if failure else []:
            print(f"--- {log.name}", *log.read_text().splitlines()[-10:], sep="\n", file=sys.stderr)

    def start(self, *command, **streams):
        log = self.enter_context((self.dir / f"{pathlib.Path(command[0]).name}.log").open("a"))
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, **({"stdout": log, "stderr": log} | streams))
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def start_etcd(self, scheme, flags=(), credentials=()):
        """Returns the process, its client URL and all its flags."""
        url, peer_url = (f"{scheme}://127.0.0.1:{free_port()}" for _ in range(2))
        flags = [
            "--name=etcd",
            f"--data-dir={self.dir}/etcd",
            f"--listen-client-urls={url}",
            f"--advertise-client-urls={url}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster=etcd={peer_url}",
            *flags,
        ]
        process = self.start("etcd", *flags)
        health = ["etcdctl", f"--endpoints={url}", *credentials, "endpoint", "health"]
        wait_until("etcd starts", process, lambda: not subprocess.run(health, capture_output=True, check=False).returncode)
        return process, url, flags

    def start_rehearsal(self, flags, stderr=None):
        return self.start(QUORATE, "migrate", "rehearse", "-w", "json", *flags, stdout=subprocess.PIPE, stderr=stderr)
