"""The scenario of suite.py for a member with a slow disk. It needs the lab, whose pods are processes of this machine."""

import contextlib
import json
import pathlib
import shutil
import subprocess
import threading
import time

from kube import (
    annotate,
    check,
    conditions,
    events,
    get,
    kubectl,
    pods,
    ready,
    rolled,
    uids,
    until,
)
from security import OPERATOR

NAME = "slow"
SYNC_MS = 200


def owner_thread(pod, uid):
    """Returns the ID of the thread that syncs the WAL of a member, if the member runs."""
    flags = {f"--name={pod}", f"--initial-cluster-token={uid}"}
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if flags <= set((process / "cmdline").read_text(errors="replace").split("\0")):
                threads = (process / "task").iterdir()
                return next((thread.name for thread in threads if (thread / "comm").read_text() == "owner\n"), None)
    return None


@contextlib.contextmanager
def slowed(pod):
    """Delays each sync of a member's WAL during the block, also after restarts of the member."""
    uid = get("qc", NAME)["metadata"]["uid"]
    done = threading.Event()

    def delay():
        while not done.wait(0.1):
            if thread := owner_thread(pod, uid):
                command = ["strace", "-qq", "-o", "/dev/null", "-p", thread, "-e", "trace=fdatasync"]
                with subprocess.Popen([*command, "-e", f"inject=fdatasync:delay_enter={SYNC_MS}ms"]) as tracer:
                    while tracer.poll() is None and not done.wait(0.1):
                        pass
                    tracer.terminate()

    delayer = threading.Thread(target=delay)
    delayer.start()
    try:
        yield
    finally:
        done.set()
        delayer.join()


def serving():
    """Returns the pods to which the client Service sends new connections."""
    slices = get("endpointslices", "", "-l", f"kubernetes.io/service-name={NAME}")["items"]
    endpoints = [endpoint for one in slices for endpoint in one["endpoints"] or []]
    return {endpoint["targetRef"]["name"] for endpoint in endpoints if endpoint["conditions"]["ready"]}


def wait_serving(expected):
    until(60, f"the Service has {sorted(expected)}", lambda: serving() == expected)


def wait_left(healthy):
    """Waits until the slow member has left. An idle cluster notices a slow disk only at its next write."""

    def has_left():
        kubectl("exec", min(healthy), "--", "etcdctl", "put", "k", "v")
        return serving() == healthy

    until(60, f"the Service has only {sorted(healthy)}", has_left)


@contextlib.contextmanager
def without_operator():
    kubectl("scale", "deployment/quorate-operator", "--replicas=0")
    try:
        until(90, "the operator is gone", lambda: not get("pods", "", "-l", OPERATOR)["items"])
        yield
    finally:
        kubectl("scale", "deployment/quorate-operator", "--replicas=2")


class SlowDiskScenarios:
    def slow_disk(self):
        """A member with a slow disk loses the leadership and its clients, blocks nothing, and returns once it recovers."""
        check(shutil.which("strace"), "there is no strace on the PATH")
        with self.cluster(NAME):
            everyone = set(pods(NAME))
            slow = get("qc", NAME)["status"]["leader"]
            healthy = everyone - {slow}
            before = uids(NAME)
            self.start_writers()
            with slowed(slow):
                self.check_clients_move(slow, healthy)
                check(uids(NAME) == before, "shedding restarted a pod")
                check(kubectl("exec", slow, "--", "etcdctl", "put", "k", "v").strip() == "OK", "the member is not served")
                self.check_drains(slow, healthy)
                before = uids(NAME)

                # A pod that Kubernetes recreates by itself must join the narrowed Service.
                with without_operator():
                    kubectl("delete", "pod", min(healthy))
                    until(60, "the pod is recreated", lambda: uids(NAME).get(min(healthy)) not in (None, before[min(healthy)]))
                    kubectl("wait", "--for=condition=Ready", "--timeout=90s", f"pod/{min(healthy)}")
                    wait_serving(healthy)

                before = uids(NAME)
                annotate(NAME, "restart", "now")
                rolled(NAME, before)
                wait_left(healthy)
            wait_serving(everyone)
            until(30, "the condition ends", lambda: "SlowDisk" not in conditions(NAME))
            check(list(get("service", NAME)["spec"]["selector"]) == ["quorate.io/cluster"], "the Service stays narrowed")

            with slowed(slow):
                wait_left(healthy)
                member = next(one["id"] for one in ready(NAME)["members"] if one["name"] == slow)
                annotate(NAME, "replace-member", member)
                until(90, "the member is replaced", lambda: member not in [one["id"] for one in ready(NAME)["members"]])

    def start_writers(self):
        """Connects so many writers through the Service that each member gets some."""
        url = f"http://{NAME}:2379"
        self.pod("load-slow", ["/usr/local/bin/load", url, "--seconds=300", "--writers=16", "--pause-ms=200", "--stop-key=stop"])
        until(30, "the load runs", lambda: get("pod", "load-slow")["status"].get("phase") == "Running")

    def check_clients_move(self, slow, healthy):
        began = time.monotonic()
        wait_serving(healthy)
        print(f"    {slow} left the Service after {time.monotonic() - began:.0f} s")
        until(30, "the status names the member", lambda: slow in conditions(NAME).get("SlowDisk", {}).get("message", ""))
        until(30, "an Event names the member", lambda: "LeftService" in dict(events(NAME)))
        check(ready(NAME)["leader"] != slow, "the slow member still leads")

        # The promise is about the time after a minute, and the load measures its last ten seconds.
        time.sleep(max(10, began + 60 - time.monotonic()))
        kubectl("exec", min(healthy), "--", "etcdctl", "put", "stop", "now")
        report = json.loads(self.result("load-slow", 60).splitlines()[-1])
        print(f"    {report}")
        check(report["failed"] == report["lost"] == 0, f"the load failed: {report}")
        check(report["final_median_ms_max"] < SYNC_MS / 2, f"a writer still waits for the slow disk: {report}")

    def check_drains(self, slow, healthy):
        """Evicts a healthy member and the slow member while that sheds. The slow member stands in for the healthy one."""
        for drained in (min(healthy), slow):
            node = pods(NAME)[drained]["spec"]["nodeName"]
            began = time.monotonic()
            try:
                kubectl("drain", node, f"--pod-selector=statefulset.kubernetes.io/pod-name={drained}", "--timeout=100s")
                print(f"    the drain of {drained} took {time.monotonic() - began:.0f} s")
                wait_serving((healthy | {slow}) - {drained})
            finally:
                kubectl("uncordon", node)
            kubectl("wait", "--for=condition=Ready", "--timeout=90s", f"pod/{drained}")
            wait_left(healthy)
