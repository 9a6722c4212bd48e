"""Real members and consoles on loopback, and the requests that fill them."""

import subprocess

from harness.members import encode, fetch, prefix_range, start_cluster
from harness.processes import wait_until

WAIT_SECONDS_MAX = 30
TXN_OPS_MAX = 128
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
    return wait_until(claim, probe, WAIT_SECONDS_MAX, poll_seconds=0.05, tolerate=(OSError,))


class Store:
    """A healthy cluster with the members `names`."""

    def __init__(self, sandbox, program, names, flags=()):
        self.sandbox = sandbox
        self.program = program
        self.token = None
        self.members = start_cluster(sandbox, program, names, ["--bcrypt-cost=4", *flags])
        self.urls = [member.url for member in self.members]

    def console(self, *flags):
        """Starts a console, and returns its address."""
        command = [self.program, "console", f"--endpoints={','.join(self.urls)}", *flags]
        process = self.sandbox.spawn("console", command, stdout=subprocess.PIPE)
        address = self.sandbox.enter_context(process.stdout).readline().decode().strip()
        assert address.startswith("http://127.0.0.1:"), f"the console has exited, see {self.sandbox.directory}"
        return address

    def get(self, url):
        return fetch(url, seconds_max=WAIT_SECONDS_MAX)

    def call(self, route, **request):
        return self.members[0].call(route, self.token, **request)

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
