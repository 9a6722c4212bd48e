"""Starts etcd, a rehearsal and other programs on 127.0.0.1, and ends them again."""

import os
import pathlib
import signal
import subprocess
import sys

from harness.members import Member, local_url
from harness.processes import Sandbox

QUORATE = os.environ["QUORATE_BINARY"]
START_SECONDS = 180


def peak_megabytes(process):
    status = pathlib.Path(f"/proc/{process.pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) * 1024 / 1e6


def cpu_seconds(process):
    fields = pathlib.Path(f"/proc/{process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Processes(Sandbox):
    def __init__(self):
        super().__init__(START_SECONDS)
        signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))

    def start_etcd(self, scheme, flags=(), credentials=()):
        """Returns the process, its client URL and all its flags."""
        etcd = Member(self, "etcd", "etcd", flags, url=local_url(scheme), peer_url=local_url(scheme))
        etcd.spawn()
        health = ["etcdctl", f"--endpoints={etcd.url}", *credentials, "endpoint", "health"]
        self.wait_ready(etcd.name, lambda: self.run(*health).returncode == 0)
        return etcd.process, etcd.url, etcd.flags()

    def start_rehearsal(self, flags, stderr=None):
        command = [QUORATE, "migrate", "rehearse", "-w", "json", *flags]
        return self.spawn("rehearsal", command, stdout=subprocess.PIPE, stderr=stderr)
