"""The scenarios of suite.py for changes that `Ready` must not hide: edits, untried classes, and requests by annotation."""

import contextlib
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from typing import Any

from accidents import follow_quoted, members
from backups import complete
from kube import (
    CONTEXT,
    NAMESPACE,
    annotate,
    apply,
    check,
    claims,
    cluster,
    conditions,
    events,
    get,
    kubectl,
    patch,
    ready,
    reported,
    temporary,
    uids,
    until,
)
from platforms import says
from rollback import etcdctl, keys

WRITTEN_TEMPLATE = "quorate.io/written-template"


def await_request(name: str, key: str, value: str) -> None:
    """Waits as the manual says, and checks that the cluster is ready right afterwards."""
    path = f"{{.status.requests.completed.{key}}}"
    kubectl("wait", f"qc/{name}", "--timeout=300s", f"--for=jsonpath={path}={value}", timeout=320)
    found = conditions(name)["Ready"]
    check(found["status"] == "True", f"{key} is complete, but the cluster reports {found}")


def request(name: str, key: str, value: str) -> None:
    annotate(name, key, value)
    await_request(name, key, value)


def template(name: str) -> dict[str, Any]:
    return get("sts", name)["spec"]["template"]


def impose_template(name: str, change: dict[str, Any], *flags: str) -> None:
    """Edits the pod template, and removes the operator's copy of it, so that the operator keeps the edit."""
    edit = {"metadata": {"annotations": {WRITTEN_TEMPLATE: None}}, "spec": {"template": change}}
    kubectl("patch", "sts", name, *flags, "-p", json.dumps(edit))


def served_pods(name: str) -> set[str]:
    slices = get("endpointslices", "", "-l", f"kubernetes.io/service-name={name}")["items"]
    endpoints = [endpoint for one in slices for endpoint in one["endpoints"] or []]
    return {endpoint["targetRef"]["name"] for endpoint in endpoints if endpoint["conditions"]["ready"]}


@contextlib.contextmanager
def messages_of(name: str) -> Iterator[list[str]]:
    """Yields a list that has each message of `Ready` after the block."""
    messages: list[str] = []
    output = r'jsonpath={.status.conditions[0].message}{"\n"}'
    command = ["kubectl", "--context", os.environ[CONTEXT], "-n", NAMESPACE, "get", "qc", name, "--watch", "-o", output]
    with tempfile.TemporaryFile("w+") as lines:
        with subprocess.Popen(command, stdout=lines) as watch:
            try:
                yield messages
            finally:
                watch.terminate()
        lines.seek(0)
        messages += dict.fromkeys(lines.read().splitlines())


class MemberChangeScenarios:
    def edited_template(self: Any) -> None:
        """Edits of the StatefulSet's template are undone, and one that returns is reported. `rollout restart` works."""
        with self.cluster("edited", 1) as name:
            own, before = template(name), uids(name)

            def edit(verb: str, *arguments: str) -> None:
                kubectl("set", verb, f"sts/{name}", *arguments)
                until(15, f"`set {verb}` is undone", lambda: template(name) == own)

            edit("image", "quorate=other:1")
            edit("resources", "--limits=memory=1Gi")
            notes = until(10, "both edits have an Event", lambda: [note for reason, note in events(name) if reason == "TemplateEdited"][1:])
            print(f"    {notes[0]}")
            check("TemplateEdited" not in conditions(name) and uids(name) == before, f"two edits have caused {conditions(name)}")

            patch(name, {"paused": True})
            until(20, "the pause is reported", lambda: conditions(name)["Progressing"]["reason"] == "Paused")
            kubectl("set", "env", f"sts/{name}", "DEBUG=1")
            says(name, "no longer paused")
            kubectl("delete", "pod", f"{name}-0")
            before = until(30, "a new pod exists", lambda: uids(name) != before and uids(name))
            patch(name, {"paused": False})
            until(15, "the edit is undone after the pause", lambda: template(name) == own)
            says(name, f"created {name}-0 from an edited template")

            kubectl("rollout", "restart", f"sts/{name}")
            await_request(name, "restart", until(15, "the time is copied", lambda: get("qc", name)["metadata"]["annotations"].get("quorate.io/restart")))
            check(uids(name) != before, "the request is complete, but the pod is the same")

            own = template(name)
            for _ in range(3):
                edit("image", "quorate=other:1")
            kubectl("set", "image", f"sts/{name}", "quorate=other:1")
            print("    " + reported(name, "TemplateEdited"))
            until(30, "the edit is undone after a pause", lambda: template(name) == own)
            ready(name)

    def untried_class(self: Any) -> None:
        """A mistyped StorageClass gets no advice that deletes a PVC. A scale-down and a restore afterwards are quiet."""
        spare = {"provisioner": "lab/local", "volumeBindingMode": "WaitForFirstConsumer"}
        with temporary("storage.k8s.io/v1", "StorageClass", "spare", **spare), self.cluster("untried", 1) as name:
            etcdctl(name, "put", "kept", "")
            patch(name, {"storage": {"storageClassName": "spaer"}})
            print("    " + says(name, "may be mistyped"))
            check("replace-member" not in json.dumps(conditions(name)), f"the status advises a replacement: {conditions(name)}")
            patch(name, {"replicas": 2})
            says(name, '"spaer" not found')
            patch(name, {"storage": {"storageClassName": "spare"}})
            follow_quoted(says(name, "have never had a volume"), "delete pvc/")

            former = members(name)[f"{name}-0"]
            check("mistyped" not in json.dumps(ready(name)), f"the doubt has outlasted its cause: {conditions(name)}")
            with messages_of(name) as messages:
                follow_quoted(conditions(name)["OldStorageClass"]["message"], "replace-member")
                await_request(name, "replace-member", former)
                check("OldStorageClass" not in conditions(name), f"the old PVC has stayed: {conditions(name)}")
                patch(name, {"replicas": 1})
                ready(name)
            check(any("remove member 1" in message for message in messages), f"the watch has missed the scale-down: {messages}")
            check(not any("cannot remove" in message for message in messages), f"the status has said {messages}")

            with temporary("quorate.io/v1alpha1", "QuorateBackup", name, spec={"clusterRef": {"name": name}, "target": self.target(name)}):
                complete(name)
                replaced = ready(name)["clusterID"]
                request(name, "restore", f"{{replaces: '{replaced}', backupRef: {{name: {name}}}}}")
            status = ready(name)
            check(status["clusterID"] != replaced and keys(name) == ["kept"], f"the restore is not complete: {status}")
            check("replace-member" not in status["conditions"][0]["message"], f"the status says {status['conditions'][0]}")

    def queued_replacement(self: Any) -> None:
        """A member whose replacement waits for another member stays in the Service, and the status says so."""
        with self.cluster("queued") as name, self.writes(name, may_repeat=False):
            former = members(name)
            patch(name, {"storage": {"storageClassName": "missing"}})
            annotate(name, "replace-member", former[f"{name}-2"])
            says(name, '"missing" not found')
            annotate(name, "replace-member", former[f"{name}-1"])
            print("    " + says(name, f"replace-member waits for {name}-2, and {name}-1 keeps serving"))
            patch(name, {"storage": {"storageClassName": "local"}})
            remedy = says(name, "have never had a volume")
            check(served_pods(name) == {f"{name}-0", f"{name}-1"}, f"the Service has {served_pods(name)}")
            follow_quoted(remedy, "delete pvc/")
            await_request(name, "replace-member", former[f"{name}-1"])
            kept = set(former.values()) & set(members(name).values())
            check(kept == {former[f"{name}-0"]}, f"the members were {former}, and are {members(name)}")

    def awaited_requests(self: Any) -> None:
        """`kubectl wait` returns only after an adoption or a CA rotation is complete."""
        name = "requested"
        kept = cluster(name, 2, storage={"size": "100Mi"}, tls={"caOverlap": "0s"})
        apply(kept)
        try:
            ready(name)
            etcdctl(name, "put", "kept", "")
            former, before = get("qc", name)["metadata"]["uid"], claims(name)
            kubectl("delete", "qc", name, "--cascade=orphan")
            apply(kept)
            patch(name, {"storage": {"onDelete": "Delete"}})
            request(name, "adopt-claims", former)
            check(claims(name) == before and keys(name) == ["kept"], "the PVCs were not adopted")

            former = ready(name)["security"]["peerCA"]
            request(name, "rotate-ca", former)
            security = get("qc", name)["status"]["security"]
            check(security["peerCA"] != former and "rotation" not in security, f"the rotation is not complete: {security}")
        finally:
            kubectl("delete", "qc", name, "--ignore-not-found")

    def awaited_recovery(self: Any) -> None:
        """`kubectl wait` returns only after a recovery is complete, although the operator removes that annotation."""
        with self.cluster("regained") as name:
            former = ready(name)["clusterID"]
            kubectl("delete", *(f"{kind}{name}-{ordinal}" for kind in ("pvc/data-", "pod/") for ordinal in (0, 2)), "--wait=false")
            says(name, "recover-quorum=")
            request(name, "recover-quorum", former)
            status = get("qc", name)["status"]
            check(status["clusterID"] != former and status["readyMembers"] == 3, f"the recovery is not complete: {status}")
            check(not status["requests"].get("pending"), f"a request is left: {status['requests']}")
