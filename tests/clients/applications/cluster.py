"""Three members, and the runner of the tests."""

import signal
import sys
import traceback

from harness.members import encode, prefix_range, start_cluster
from harness.processes import Failed, Sandbox, wait_until

WAIT_SECONDS_MAX = 90


def eventually(claim, probe):
    """Returns the first true result of `probe`. Any exception counts as false, since each client has its own errors."""
    return wait_until(claim, probe, WAIT_SECONDS_MAX, tolerate=(Exception,))


class Cluster:
    """Three members. `program` is a quorate or an etcd."""

    def __init__(self, sandbox, program):
        self.sandbox = sandbox
        self.root = None  # the login of `root`, once authentication is on
        self.members = start_cluster(sandbox, program, ["m0", "m1", "m2"])
        self.endpoints = [member.address for member in self.members]

    def running(self):
        return [at for at, member in enumerate(self.members) if member.exit_code() is None]

    def wait_healthy(self):
        for at in self.running():
            self.members[at].wait_healthy()

    def call(self, at, route, **request):
        token = self.root and self.members[at].call("auth/authenticate", **self.root)["token"]
        return self.members[at].call(route, token, **request)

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
        self.members[at].kill()

    def restart(self, at):
        self.members[at].spawn()
        self.wait_healthy()


def ok(claim, holds=True):
    if not holds:
        raise Failed(f"false: {claim}")
    print(f"   ok {claim}", flush=True)


def passes(name, test, setup, server):
    print(f"== {name}", flush=True)
    try:
        with Sandbox(WAIT_SECONDS_MAX) as sandbox:
            test(setup(sandbox, server))
    except Exception:  # noqa: BLE001 - the other tests still run
        traceback.print_exc()
        return False
    return True


def run_tests(title, tests, setup):
    """Runs the tests that the arguments `SERVER NAME...` select, each with a new `setup`. Returns the exit code."""
    # On SIGTERM the sandbox ends all processes of the test.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    server, *names = sys.argv[1:]
    failed = [name for name in names if not passes(name, tests[name], setup, server)]
    print(f"{title}: {len(names) - len(failed)} passed, {len(failed)} failed {' '.join(failed)}")
    return 1 if failed else 0
