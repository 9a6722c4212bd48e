"""Three members, and the other processes of one test."""

import base64
import json
import pathlib
import subprocess
import time
import urllib.request

from driver import Failure, free_ports

WAIT_SECONDS_MAX = 90


def eventually(claim, probe):
    """Returns the first true result of `probe`. An exception counts as false."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            if last := probe():
                return last
        except Exception as error:  # noqa: BLE001 - each client has its own errors
            last = error
        if time.monotonic() > deadline:
            raise Failure(f"never true: {claim}: {last!r}")
        time.sleep(0.1)


def fetch(url, body=None, headers=None):
    request = urllib.request.Request(url, body, headers or {})
    with urllib.request.urlopen(request, timeout=10) as reply:
        return reply.read().decode()


def kill(process):
    process.kill()
    process.wait()


class Cluster:
    """Runs `program`, a quorate or an etcd, three times. `undo` kills all processes."""

    def __init__(self, program, folder, undo):
        self.program, self.folder, self.undo = program, pathlib.Path(folder), undo
        self.next_port = 23700
        self.ports = [self.two_ports() for _ in range(3)]
        self.endpoints = [f"127.0.0.1:{client}" for client, _ in self.ports]
        self.members = [self.spawn_member(at) for at in range(3)]
        self.wait_healthy()

    def two_ports(self):
        ports = free_ports(self.next_port)
        self.next_port = ports[-1] + 1
        return ports

    def spawn(self, name, command, **options):
        with open(self.folder / f"{name}.log", "ab") as log:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.folder, **options
            )
        self.undo.callback(kill, process)
        return process

    def spawn_member(self, at):
        peers = [f"http://127.0.0.1:{peer}" for _, peer in self.ports]
        flags = {
            "name": f"m{at}",
            "listen-client-urls": f"http://{self.endpoints[at]}",
            "advertise-client-urls": f"http://{self.endpoints[at]}",
            "listen-peer-urls": peers[at],
            "initial-advertise-peer-urls": peers[at],
            "initial-cluster": ",".join(f"m{other}={url}" for other, url in enumerate(peers)),
        }
        return self.spawn(f"m{at}", [self.program, *(f"--{name}={value}" for name, value in flags.items())])

    def running(self):
        return [at for at, member in enumerate(self.members) if member.poll() is None]

    def wait_healthy(self):
        urls = [f"http://{self.endpoints[at]}/health" for at in self.running()]
        eventually("the members are healthy", lambda: all('"true"' in fetch(url) for url in urls))

    def call(self, at, route, **request):
        return json.loads(fetch(f"http://{self.endpoints[at]}/v3/{route}", json.dumps(request).encode()))

    def put(self, key, value):
        key, value = (base64.b64encode(text.encode()).decode() for text in (key, value))
        eventually("a put succeeds", lambda: self.call(self.running()[0], "kv/put", key=key, value=value))

    def kill_as_leader(self, at):
        """Makes a member the leader, and kills it."""

        def leads():
            statuses = [self.call(member, "maintenance/status") for member in range(3)]
            ids = [status["header"]["member_id"] for status in statuses]
            leader = ids.index(statuses[at]["leader"])
            if leader != at:
                self.call(leader, "maintenance/transfer-leadership", targetID=ids[at])
            return leader == at

        eventually(f"member {at} leads", leads)
        kill(self.members[at])

    def restart(self, at):
        self.members[at] = self.spawn_member(at)
        self.wait_healthy()


def ok(claim, holds=True):
    if not holds:
        raise Failure(f"false: {claim}")
    print(f"   ok {claim}", flush=True)
