"""Real members and consoles on loopback, and the requests that fill them."""

import base64
import json
import os
import random
import socket
import subprocess
import time
import urllib.request

WAIT_SECONDS_MAX = 30
# Below the ports that Linux gives to outgoing connections.
PORTS = range(26000, 32000)
TXN_OPS_MAX = 128
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
# The settings of the developer must not lead to another cluster.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD", "QUORATE"))}
# Each of these calls `alert` if a page treats it as markup or as a link.
HOSTILE = [
    "<script>alert(1)</script>",
    "<img src=x onerror=alert(1)>",
    "\"'><svg onload=alert(1)>",
    "' autofocus onfocus='alert(1)",
    "javascript:alert(1)",
]


def eventually(claim, probe):
    """Returns the first true result of `probe`. A failed request counts as false."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            if last := probe():
                return last
        except OSError as error:
            last = error
        assert time.monotonic() < deadline, f"never true: {claim}: {last!r}"
        time.sleep(0.05)


def free_ports(count):
    ports = []
    for port in random.sample(PORTS, len(PORTS)):
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
        if len(ports) == count:
            return ports
    raise OSError("no free ports")


def encode(data):
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


def prefix_range(prefix):
    return {"key": encode(prefix), "range_end": encode(prefix[:-1] + chr(ord(prefix[-1]) + 1))}


class Store:
    """A cluster with the members `names`. Leaving the `with` block kills the members and their consoles."""

    def __init__(self, program, folder, names, flags=()):
        self.program = program
        self.folder = folder
        self.token = None
        self.processes = []
        ports = free_ports(2 * len(names))
        self.urls = [f"http://127.0.0.1:{port}" for port in ports[::2]]
        peers = [f"http://127.0.0.1:{port}" for port in ports[1::2]]
        cluster = ",".join(f"{name}={peer}" for name, peer in zip(names, peers, strict=True))
        self.members = []
        for at, name in enumerate(names):
            own = {
                "name": name,
                "data-dir": folder / f"member-{at}",
                "listen-client-urls": self.urls[at],
                "advertise-client-urls": self.urls[at],
                "listen-peer-urls": peers[at],
                "initial-advertise-peer-urls": peers[at],
                "initial-cluster": cluster,
                "bcrypt-cost": 4,
            }
            self.members.append(self.spawn([*(f"--{flag}={value}" for flag, value in own.items()), *flags]))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes:
            process.kill()
            process.communicate()

    def spawn(self, arguments):
        with open(self.folder / f"process-{len(self.processes)}.log", "wb") as log:
            process = subprocess.Popen(
                [self.program, *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, env=ENVIRONMENT
            )
        self.processes.append(process)
        return process

    def wait_until_ready(self):
        for url in self.urls:
            eventually("the member is healthy", lambda url=url: '"true"' in self.get(f"{url}/health"))

    def console(self, *flags):
        """Starts a console, and returns its address."""
        process = self.spawn(["console", f"--endpoints={','.join(self.urls)}", *flags])
        address = process.stdout.readline().decode().strip()
        assert address.startswith("http://127.0.0.1:"), f"the console has exited, see {self.folder}"
        return address

    def get(self, request):
        with OPENER.open(request, timeout=WAIT_SECONDS_MAX) as response:
            return response.read().decode()

    def call(self, route, **request):
        headers = {"Authorization": self.token} if self.token else {}
        body = json.dumps(request).encode()
        return json.loads(self.get(urllib.request.Request(f"{self.urls[0]}/v3/{route}", body, headers)))

    def put(self, key, value="", **fields):
        """Returns the new revision."""
        return int(self.call("kv/put", key=encode(key), value=encode(value), **fields)["header"]["revision"])

    def put_all(self, keys, value=""):
        puts = [{"requestPut": {"key": encode(key), "value": encode(value)}} for key in keys]
        for start in range(0, len(puts), TXN_OPS_MAX):
            self.call("kv/txn", success=puts[start : start + TXN_OPS_MAX])

    def delete(self, key):
        self.call("kv/deleterange", key=encode(key))

    def enable_users(self, readable):
        """Adds `root`, and users who may read the listed prefixes. Each has the password `secret`."""
        for at, (name, prefixes) in enumerate({"root": [], **readable}.items()):
            role = f"role-{at}" if at else "root"
            self.call("auth/user/add", name=name, password="secret")
            self.call("auth/role/add", name=role)
            self.call("auth/user/grant", user=name, role=role)
            for prefix in prefixes:
                self.call("auth/role/grant", name=role, perm={"permType": "READ", **prefix_range(prefix)})
        self.call("auth/enable")
        self.log_in("root")

    def log_in(self, name):
        self.token = None
        self.token = self.call("auth/authenticate", name=name, password="secret")["token"]
