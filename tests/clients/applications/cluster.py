"""Three members, and the other processes of one test."""

import base64
import contextlib
import json
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
import traceback
import urllib.request

from driver import Failure, free_ports, show_tail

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


def encode(text):
    return base64.b64encode(text.encode()).decode()


def prefix_range(prefix):
    """Returns the fields of a JSON request that select all keys with this prefix."""
    return {"key": encode(prefix), "range_end": encode(prefix[:-1] + chr(ord(prefix[-1]) + 1))}


def kill(process):
    process.kill()
    process.wait()


class Processes:
    """The processes of one test, with their logs in `folder`. `program` is a quorate or an etcd. `undo` kills all."""

    def __init__(self, program, folder, undo):
        self.program, self.folder, self.undo = program, pathlib.Path(folder), undo

    def spawn(self, name, command, **options):
        with open(self.folder / f"{name}.log", "ab") as log:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.folder, **options
            )
        self.undo.callback(kill, process)
        return process


class Cluster(Processes):
    """Runs `program` three times."""

    def __init__(self, program, folder, undo):
        super().__init__(program, folder, undo)
        self.root = None  # the login of `root`, once authentication is on
        self.next_port = 23700
        self.ports = [self.two_ports() for _ in range(3)]
        self.endpoints = [f"127.0.0.1:{client}" for client, _ in self.ports]
        self.members = [self.spawn_member(at) for at in range(3)]
        self.wait_healthy()

    def two_ports(self):
        ports = free_ports(self.next_port)
        self.next_port = ports[-1] + 1
        return ports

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
        def post(route, request, headers=None):
            return json.loads(fetch(f"http://{self.endpoints[at]}/v3/{route}", json.dumps(request).encode(), headers))

        token = self.root and post("auth/authenticate", self.root)["token"]
        return post(route, request, token and {"Authorization": token})

    def require_password(self, user, password, prefix):
        """Enables authentication, with a user that may read and write one prefix."""
        root = {"name": "root", "password": "root"}
        for login in (root, {"name": user, "password": password}):
            self.call(0, "auth/user/add", **login)
            self.call(0, "auth/role/add", name=login["name"])
            self.call(0, "auth/user/grant", user=login["name"], role=login["name"])
        self.call(0, "auth/role/grant", name=user, perm={"permType": "READWRITE"} | prefix_range(prefix))
        self.call(0, "auth/enable")
        self.root = root

    def put(self, key, value):
        request = {"key": encode(key), "value": encode(value)}
        eventually("a put succeeds", lambda: self.call(self.running()[0], "kv/put", **request))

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


def passes(name, test, setup, server):
    print(f"== {name}", flush=True)
    with tempfile.TemporaryDirectory(prefix=f"clients-{name}-") as folder:
        try:
            with contextlib.ExitStack() as undo:
                test(setup(server, folder, undo))
        except Exception:  # noqa: BLE001 - the other tests still run
            traceback.print_exc()
            for log in sorted(pathlib.Path(folder).glob("*.log")):
                show_tail(log)
            return False
    return True


def run_tests(title, tests, setup):
    """Runs the tests that the arguments `SERVER NAME...` select, each with a new `setup`. Returns the exit code."""
    # On SIGTERM the exit stack ends all processes of the test.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    server, *names = sys.argv[1:]
    failed = [name for name in names if not passes(name, tests[name], setup, server)]
    print(f"{title}: {len(names) - len(failed)} passed, {len(failed)} failed {' '.join(failed)}")
    return 1 if failed else 0
