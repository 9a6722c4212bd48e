"""The scenarios of suite.py for a member that loses its peers. They need the lab, whose pods have this machine's clock."""

import contextlib
import datetime
import itertools
import json
import time

from kube import (
    check,
    claims,
    get,
    iptables_for,
    kubectl,
    pods,
    ready,
    run,
    uids,
    until,
)
from member_changes import served_pods

NAME = "cut"
APPLICATION = "application-cut"
PEER_PORT = "2380"
# The promise: a client of the Service has left a cut-off member after this time.
LEAVE_SECONDS_MAX = 15
# The same without the variable. The operator polls the members every 10 s, and then waits for kube-proxy.
OPERATOR_SECONDS_MAX = 30
# After the pod has left the Service, the next GOAWAY can take 2 s, and the end of a watch 1 s more.
UNREADY_SECONDS_MAX = LEAVE_SECONDS_MAX - 3
# After its move, the application must stay undisturbed for this many puts, about five seconds.
STEADY_PUTS = 50


def records(kind):
    """Returns the lines of application.go that have this kind: put, failure or event."""
    lines = kubectl("logs", APPLICATION).splitlines()
    check(all(line.startswith("{") for line in lines), f"the application printed {lines[-1:]}")
    return [record for record in map(json.loads, lines) if record["kind"] == kind]


def current_member():
    """Returns the status of the member that has acknowledged the application's last put."""
    member_id = until(30, "the application writes", lambda: records("put"))[-1]["member"]
    return next(member for member in ready(NAME)["members"] if int(member["id"], 16) == member_id)


def move_leader(target):
    leader = ready(NAME)["leader"]
    if leader != target["name"]:
        kubectl("exec", leader, "--", "etcdctl", "move-leader", target["id"])
    until(30, f"{target['name']} leads", lambda: ready(NAME)["leader"] == target["name"])


def identities():
    """Returns the facts that change if a member restarts or is replaced."""
    restarts = {name: pod["status"]["containerStatuses"][0]["restartCount"] for name, pod in pods(NAME).items()}
    return uids(NAME), restarts, claims(NAME), {member["id"] for member in ready(NAME)["members"]}


def check_moves(member, healthy, began, seconds_max):
    """Checks that the application leaves a member that is cut off since `began`, and misses no event."""

    def elsewhere(kind):
        return [one for one in records(kind) if one["time"] > began and one["member"] != int(member["id"], 16)]

    # The watch can get the event of this put only from another member.
    until(30, "the quorum takes a put", lambda: kubectl("exec", healthy["name"], "--", "etcdctl", "put", "other", "value"))
    until(30, "the application writes through another member", lambda: len(elsewhere("put")) >= STEADY_PUTS)
    puts = elsewhere("put")
    last_revision = puts[-1]["revision"]
    until(30, "the watch has the last put", lambda: any(one["revision"] == last_revision for one in elsewhere("event")))

    put_seconds = puts[0]["time"] - began
    event_seconds = elsewhere("event")[0]["time"] - began
    failures = [one for one in records("failure") if one["time"] > began]
    print(f"    {member['role']}: puts after {put_seconds:.1f} s, events after {event_seconds:.1f} s, {len(failures)} puts failed")
    check(max(put_seconds, event_seconds) <= seconds_max, f"the move took over {seconds_max} s")
    check(all(one["time"] < puts[0]["time"] for one in failures), f"a put failed after the move: {failures}")

    # Each revision of this cluster is one put, and the first put has revision 2.
    revisions = [one["revision"] for one in records("event")]
    check(revisions == list(range(2, revisions[-1] + 1)), f"the watch missed or repeated an event: {revisions}")


def check_unready(member, began):
    """Checks the worst case, a client that returns to the member for as long as the Service offers the pod."""

    def unready():
        found = get("pod", member["name"])["status"]["conditions"]
        return next((one for one in found if one["type"] == "Ready" and one["status"] == "False"), None)

    since = until(30, "the readiness probe fails", unready)["lastTransitionTime"]
    seconds = datetime.datetime.strptime(since, "%Y-%m-%dT%H:%M:%S%z").timestamp() - began
    print(f"    {member['role']}: not ready after {seconds:.0f} s")
    check(seconds <= UNREADY_SECONDS_MAX, f"the pod was ready for over {UNREADY_SECONDS_MAX} s")


class CutOffScenarios:
    def cut_off(self):
        """A client of the Service leaves a cut-off follower or leader within 15 s. The operator keeps that member."""
        self.cut_each_role([{"name": "QUORATE_WHEN_CUT_OFF", "value": "disconnect"}], LEAVE_SECONDS_MAX)

    def cut_off_by_default(self) -> None:
        """Without any setting, the operator moves a client of the Service from a cut-off member within 30 s."""
        self.cut_each_role([], OPERATOR_SECONDS_MAX)

    def cut_each_role(self, env: list[dict[str, str]], seconds_max: int) -> None:
        with self.cluster(NAME, podTemplate={"env": env}, repair={"after": "1s"}), contextlib.ExitStack() as undo:
            before = identities()
            self.pod(APPLICATION, ["/usr/local/bin/application", f"{NAME}:2379"])
            undo.callback(kubectl, "delete", "pod", APPLICATION, "--now")
            for is_leader in (False, True):
                member = current_member()
                healthy = next(one for one in ready(NAME)["members"] if one["id"] != member["id"])
                move_leader(member if is_leader else healthy)
                member = current_member()
                began = time.time()
                with self.without_peers(member):
                    check_moves(member, healthy, began, seconds_max)
                    if env:
                        check_unready(member, began)
                    until(30, "the operator notices the cut", lambda: get("qc", NAME)["status"]["readyMembers"] == 2)
                kubectl("wait", "--for=condition=Ready", "--timeout=90s", f"pod/{member['name']}")
                check(identities() == before, "a member was restarted or replaced")
                until(30, "the pod is in the Service again", lambda: len(served_pods(NAME)) == 3)

    @contextlib.contextmanager
    def without_peers(self, member):
        """Drops the packets between a member and its peers during the block. Clients and probes still reach the member."""
        address = get("pod", member["name"])["status"]["podIP"]
        iptables = [self.lab, "exec", member["node"].removeprefix("node"), iptables_for(address), "--wait"]
        with contextlib.ExitStack() as undo:
            for end, port in itertools.product(("--source", "--destination"), ("--sport", "--dport")):
                rule = ["FORWARD", end, address, "-p", "tcp", port, PEER_PORT, "-j", "DROP"]
                run(*iptables, "-I", *rule)
                undo.callback(run, *iptables, "-D", *rule)
            yield
