"""The scenarios of suite.py for false alarms about Jobs, for their Secrets, and for the operator's traces and reads of Events."""

import contextlib
import json
import pathlib
import re
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from backups import OLD_KEY, condition, scheduled, shows
from continuous import archivers
from kube import (
    NAMESPACE,
    apply,
    check,
    cluster,
    conditions,
    get,
    kubectl,
    patch,
    temporary,
    until,
)
from platforms import says
from plugin import quorate
from security import OPERATOR, manifest

Json = dict[str, Any]


def throughout(seconds: int, verify: Callable[[], object]) -> None:
    """Repeats a check for this time. The first failure ends the scenario."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        verify()
        time.sleep(1)


def events_of(kind: str, name: str) -> list[Json]:
    return get("events", "", f"--field-selector=involvedObject.kind={kind},involvedObject.name={name}")["items"]


def event_lists() -> int:
    """Returns how often the API server has listed Events through the API that the operator uses."""
    lines = kubectl("get", "--raw", "/metrics").splitlines()
    wanted = r'apiserver_request_total\{.*group="events.k8s.io".*verb="LIST"'
    return sum(int(line.split()[-1]) for line in lines if re.match(wanted, line))


@contextlib.contextmanager
def slow_registry(lab: str, node: str) -> Iterator[str]:
    """Yields the host of a registry that only this node can reach."""
    script = pathlib.Path(__file__).with_name("slow_registry.py")
    command = [lab, "exec", node.removeprefix("node"), sys.executable, str(script)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield f"127.0.0.1:{int(process.stdout.readline())}"


def check_plain_backups_fail(name: str, target: Json) -> None:
    for backup, of in ((f"{name}-plain", name), (f"{name}-foreign", f"{name}-other")):
        apply(manifest("QuorateBackup", backup, of, target=target))
        try:
            kubectl("wait", "--for=condition=Failed", "--timeout=60s", f"qb/{backup}")
            message = get("qb", backup)["status"]["message"]
            print(f"    {message}")
            check(f"{{name: {name}, key: key}}" in message, "the message lacks the key")
            check(not kubectl("get", "job", backup, "--ignore-not-found"), f"{backup} has a Job")
        finally:
            kubectl("delete", "qb", backup)


class JobScenarios:
    def namesake(self: Any) -> None:
        """A CronJob takes no Job of a cluster or a backup with its name for its own. No plain backup reaches its encrypted target."""
        check(self.s3, "this scenario needs --s3")
        name = "namesake"
        target, key = self.target(name), {"encryption": {"secretRef": {"name": name}}}
        with (
            temporary("v1", "Secret", name, stringData={"key": OLD_KEY}),
            self.cluster(name, 1, bootstrap={"fromNewest": {"target": target} | key}),
            scheduled(name, target, **key),
            contextlib.ExitStack() as undo,
        ):
            condition(name, "Ready", "True")
            check_plain_backups_fail(name, target)

            undo.callback(kubectl, "delete", "qb", name, "--ignore-not-found")
            quorate("backup", name, "--backup-name", name)
            check(get("qb", name)["spec"]["encryption"]["secretRef"]["name"] == name, "the plugin has dropped the key")
            until(90, "a check of fromNewest has ended", lambda: conditions(name).get("Recoverable", {}).get("status") == "True")

            # Any change makes Kubernetes look for the Jobs of the CronJob.
            kubectl("annotate", "cronjob", name, "touched=true")

            def is_undisturbed() -> None:
                warnings = [event["message"] for event in events_of("CronJob", name) if event["type"] == "Warning"]
                status = get("cronjob", name).get("status", {})
                check(not warnings and "lastSuccessfulTime" not in status, f"the CronJob has {warnings} and {status}")

            throughout(5, is_undisturbed)

    def new_credentials(self: Any) -> None:
        """A failing and a working archiver both take the new content of the bucket's Secret."""
        check(self.s3, "this scenario needs --s3")
        name = "rekeyed"
        target = {"s3": self.target(name)["s3"] | {"credentialsSecretRef": {"name": name}}}

        def write(**entries: str) -> None:
            kubectl("patch", "secret", name, "-p", json.dumps({"stringData": entries}))

        def archives() -> bool:
            archive = get("qbs", name)["status"]["continuous"]
            check("to" in archive and "problem" not in archive, f"it has {archive}")
            return True

        with (
            temporary("v1", "Secret", name, stringData={"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "revoked"}),
            self.cluster(name, 1),
            scheduled(name, target, continuous={}),
        ):
            shows(name, "the archiver")
            write(AWS_SECRET_ACCESS_KEY="testtest")
            until(60, "the archiver works", archives)

            def running() -> set[str]:
                return {pod["metadata"]["uid"] for pod in archivers(name)}

            before = running()
            write(ROTATED="true")
            until(60, "a new archiver runs", lambda: running() - before)
            condition(name, "Degraded", "False")

    def slow_pull(self: Any) -> None:
        """The check of a target waits 20 s for a node, and then pulls its image for 45 s, without an alarm."""
        name, label = "pulling", "quorate-tests/pulling"
        node = get("nodes")["items"][0]["metadata"]["name"]

        def is_calm() -> None:
            status = get("qbs", name).get("status", {})
            check("ScheduleFails" not in json.dumps(status), f"the schedule has {status}")

        with slow_registry(self.lab, node) as registry, contextlib.ExitStack() as undo:
            jobs = {"image": {"repository": f"{registry}/quorate"}, "scheduling": {"nodeSelector": {label: "true"}}}
            undo.enter_context(self.cluster(name, 1, jobs=jobs))
            undo.enter_context(scheduled(name, self.target(name)))
            pod = until(30, "the check has a pod", lambda: re.search(rf"{name}-check-\S+", kubectl("get", "pods")))[0]
            throughout(20, is_calm)
            kubectl("label", "node", node, "--overwrite", f"{label}=true")
            undo.callback(kubectl, "label", "node", node, f"{label}-")
            until(30, "the pull begins", lambda: any(event["reason"] == "Pulling" for event in events_of("Pod", pod)))
            throughout(45, is_calm)
            reasons = {event["reason"] for event in events_of("Pod", pod)}
            check("FailedScheduling" in reasons and "Pulled" not in reasons, f"the pod has the Events {reasons}")
            patch(name, {"jobs": None})
            condition(name, "Ready", "True")

    def unread_events(self: Any) -> None:
        """The operator reads no Events while the pods of a cluster have no node."""
        name, before = "unplaceable", event_lists()
        apply(cluster(name, scheduling={"nodeSelector": {"quorate-tests/absent": "true"}}))
        try:
            says(name, "node affinity/selector")
            throughout(45, lambda: check(event_lists() == before, f"Events were listed {event_lists() - before} times"))
        finally:
            kubectl("delete", "qc", name)

    def unusable_collector(self: Any) -> None:
        """The operator warns and works if it cannot send traces to its collector."""
        # The operator's own port for metrics has no TLS.
        cases = [("https://localhost:8080", "cannot send spans"), ("ftp://localhost:8080", "runs without traces")]
        try:
            for endpoint, warning in cases:
                self.install(NAMESPACE, f"env[0].name=OTEL_EXPORTER_OTLP_ENDPOINT,env[0].value={endpoint}")
                with self.cluster(f"traced-{endpoint.split(':')[0]}", 1):
                    until(30, f"the log has {warning!r}", lambda words=warning: words in kubectl("logs", "-l", OPERATOR, "--tail=-1"))
        finally:
            self.install()
