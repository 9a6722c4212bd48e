"""The scenarios of suite.py for a status that people and tools can trust."""

import base64
import contextlib
import json
import os
import subprocess
import tempfile
import urllib.request

from kube import (
    CONTEXT,
    NAMESPACE,
    TOP,
    annotate,
    apply,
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
    url_host,
)
from security import (
    AUTH,
    TLS,
    ctl,
    declare,
    helm,
    manifest,
    refused,
)

LATE = "9999-12-31T23:59:59Z"


def release(name, *values, timeout="270s"):
    """Installs or upgrades the cluster chart, and waits as Helm does."""
    settings = ",".join(["replicas=1,storage.size=100Mi,storage.onDelete=Delete", *values])
    chart = str(TOP / "charts" / "quorate")
    helm("upgrade", "--install", name, chart, "--wait", f"--timeout={timeout}", "--set", settings, timeout=300)


@contextlib.contextmanager
def statuses(name):
    """Yields a list that gets every status of a cluster during the block."""
    seen = []
    command = ["kubectl", "--context", os.environ[CONTEXT], "-n", NAMESPACE, "get", "qc", name, "--watch"]
    with tempfile.TemporaryFile("w+") as file:
        with subprocess.Popen([*command, "-o", r'jsonpath={.status}{"\n"}'], stdout=file) as process:
            try:
                until(30, "the watch has started", lambda: os.fstat(file.fileno()).st_size)
                yield seen
            finally:
                process.kill()
        file.seek(0)
        seen += [json.loads(line) for line in file if line.endswith("\n")]


def exhaust_memory(pod):
    """Puts up to 300 keys of 1 MB, which a member keeps in memory, until a put fails."""
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError):
        for number in range(300):
            body = json.dumps({"key": base64.b64encode(b"%d" % number + os.urandom(10**6)).decode()}).encode()
            without_proxy.open(f"http://{url_host(pod)}:2379/v3/kv/put", body, timeout=20).close()


def set_late_times(kind, name):
    """Stores a time that Kubernetes accepts and k8s-openapi does not, in the status and in the metadata."""
    places = {"/status/conditions/0/lastTransitionTime": ["--subresource=status"], "/metadata/managedFields/0/time": []}
    for path, options in places.items():
        change = json.dumps([{"op": "add", "path": path, "value": LATE}])
        kubectl("patch", kind, name, *options, "--type=json", "-p", change)
    check(LATE in str(get(kind, name, "--show-managed-fields")["metadata"]), "the time was not stored")


class StatusScenarios:
    def helm_wait(self):
        """`helm --wait` fails for a cluster that cannot start, and follows hibernation."""
        with contextlib.ExitStack() as undo:
            undo.callback(helm, "uninstall", "--ignore-not-found", "classless", "mistaken", "awaited")
            refused("not ready", lambda: release("classless", "storage.storageClassName=missing", timeout="10s"))
            refused("auth.enabled needs TLS", release, "mistaken", "auth.enabled=true,tls.mode=Disabled")
            release("awaited")
            check(conditions("awaited")["Ready"]["status"] == "True", "Helm did not wait")
            release("awaited", "hibernated=true")
            check(not pods("awaited"), "Helm did not wait for the pods to end")
            check(conditions("awaited")["Hibernated"]["status"] == "True", "the cluster is not hibernated")
            refused("timed out", kubectl, "wait", "--for=condition=Ready", "--timeout=1s", "qc/awaited")
            release("awaited", "hibernated=false")
            check(conditions("awaited")["Ready"]["status"] == "True", "Helm did not wait for the members")

    def quiet_restart(self):
        """A restart of healthy members is `Updating` without a warning. Removing its annotation restarts no member."""
        with self.cluster("quiet"):
            before = uids("quiet")
            with statuses("quiet") as seen:
                annotate("quiet", "restart", "once")
                until(60, "the restart has begun", lambda: uids("quiet") != before)
                kubectl("annotate", "qc", "quiet", "quorate.io/restart-")
                rolled("quiet", before)
            alarming = [one for one in seen if one["phase"] not in ("Ready", "Updating") or "correct the spec" in str(one)]
            check(not alarming, f"the restart alarms: {[(one['phase'], one['conditions'][0]['message']) for one in alarming]}")
            warnings = get("events", "", "--field-selector=type=Warning,involvedObject.name=quiet")["items"]
            check(not warnings, f"warnings: {[one['message'] for one in warnings]}")
            restarts = [note for reason, note in events("quiet") if reason == "RestartingMember"]
            check(len(restarts) == 3, f"members restarted again: {restarts}")
            check(get("qc", "quiet")["metadata"]["annotations"]["quorate.io/restart"] == "once", "the value is lost")

    def memory_limit(self):
        """The status and an Event name the limit at which a member was killed."""
        with self.cluster("greedy", replicas=1, resources={"limits": {"memory": "96Mi"}}, config={"quotaBytes": "2Gi"}):
            exhaust_memory(pods("greedy")["greedy-0"])
            until(60, "the status names the limit", lambda: "96Mi" in conditions("greedy")["Ready"]["message"])
            until(30, "an Event names the limit", lambda: any(r == "OOMKilled" and "96Mi" in n for r, n in events("greedy")))

    def late_time(self):
        """A user and a cluster with a time in the year 9999 keep working, and hold up no other object."""
        with self.cluster("late", replicas=1, tls=TLS, auth=AUTH), contextlib.ExitStack() as undo:
            undo.callback(kubectl, "delete", "--ignore-not-found", "qu/late", "qu/punctual", "qb/late")
            declare("late", "late", {"a/": "Read"})
            set_late_times("qu", "late")
            set_late_times("qc", "late")
            declare("punctual", "late", {"b/": "Read"})
            check(get("qu", "late")["status"]["username"] in ctl("late", "user", "list"), "the user counts as deleted")
            declare("late", "late", {"c/": "Read"})
            until(30, "the change is observed", lambda: get("qu", "late")["status"]["observedGeneration"] == 2)
            apply(manifest("QuorateBackup", "late", "late", target=self.target("late")))
            kubectl("wait", "--for=condition=Ready", "--timeout=90s", "qb/late")
            ready("late")
