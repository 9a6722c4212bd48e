"""The scenarios of suite.py for the advice in a status, which must never cost an intact PVC."""

import contextlib
import json
import time

import volumes
from accidents import QUICK_REPAIR, follow_quoted, lose_directory, members
from kube import (
    annotate,
    check,
    claims,
    conditions,
    get,
    kubectl,
    patch,
    ready,
    temporary,
    uids,
    until,
)
from member_changes import impose_template
from platforms import says
from rollback import etcdctl, keys


def failure_record(pod):
    text = get("pvc", f"data-{pod}")["metadata"]["annotations"].get("quorate.io/volume-failure")
    return text and json.loads(text)


def warns(pod, reason):
    """Waits until the present pod of this name has an Event with this reason."""
    selector = lambda: f"--field-selector=involvedObject.uid={get('pod', pod)['metadata']['uid']},reason={reason}"
    until(60, f"{pod} reports {reason}", lambda: get("events", "", selector())["items"])


class AdviceScenarios:
    def passing_mount_failure(self):
        """Two pods whose ConfigMap was missing for a moment, and that then get no sandbox, are offered no recovery."""
        name, settings = "unsandboxed", {"data": {"a": "b"}}
        template = {
            "volumes": [{"name": "extra", "configMap": {"name": name}}],
            "volumeMounts": [{"name": "extra", "mountPath": "/extra"}],
        }
        with contextlib.ExitStack() as undo:
            with temporary("v1", "ConfigMap", name, **settings):
                undo.enter_context(self.cluster(name, repair=QUICK_REPAIR, podTemplate=template))
            before, stuck = claims(name), [f"{name}-1", f"{name}-2"]

            # The runtime cannot create a sandbox with this sysctl, just as it cannot without an IP address.
            def set_sysctls(sysctls):
                impose_template(name, {"spec": {"securityContext": {"sysctls": sysctls}}}, "--type=merge")
                kubectl("delete", "pod", *stuck)

            set_sysctls([{"name": "net.ipv4.ip_local_port_range", "value": "none"}])
            for pod in stuck:
                warns(pod, "FailedMount")
            undo.enter_context(temporary("v1", "ConfigMap", name, **settings))
            for pod in stuck:
                says(name, f"{pod} has been down since")
                warns(pod, "FailedCreatePodSandBox")
            message = says(name, "(Failed to create pod sandbox")
            print(f"    {message}")
            check("recover-quorum=" not in message and claims(name) == before, "the status offers a recovery")
            set_sysctls(None)
            ready(name)

    def recurring_mount_failure(self):
        """The advice for a volume comes although its pod is deleted again and again, and stays without the Events."""
        with self.cluster("restless", repair=QUICK_REPAIR) as name:
            pod, directory = f"{name}-1", volumes.directory(f"data-{name}-1")
            started = time.monotonic()
            lose_directory(pod)
            first = until(60, "the failure is recorded", lambda: failure_record(pod))

            def is_advised():
                warns(pod, "FailedMount")
                until(30, "the record names this pod", lambda: failure_record(pod)["pod"] == uids(name)[pod])
                is_successor = uids(name)[pod] != first["pod"]
                if is_successor and "replace-member=" in conditions(name)["Ready"]["message"]:
                    return True
                kubectl("delete", "events", f"--field-selector=involvedObject.name={pod}")
                kubectl("delete", "pod", pod)
                return False

            until(60, "the status names the command", is_advised)
            check(time.monotonic() - started > 30, "the advice came early")
            check(failure_record(pod)["since"] == first["since"], "a new pod has restarted the count")
            directory.with_suffix(".lost").rename(directory)
            kubectl("delete", "pod", pod)
            ready(name)
            until(30, "the record is gone", lambda: not failure_record(pod))

    def multi_attach(self):
        """A failure that Kubernetes reports only once still counts after its Event has expired."""
        with self.cluster("attached", repair=QUICK_REPAIR) as name:
            pod, claim = f"{name}-1", get("pvc", f"data-{name}-1")
            # The lab has no attachable volumes. So a missing ConfigMap holds the pod, and the suite writes the Event.
            absent = [{"name": "absent", "configMap": {"name": "absent"}}]
            container = {"name": "quorate", "volumeMounts": [{"name": "absent", "mountPath": "/absent"}]}
            impose_template(name, {"spec": {"volumes": absent, "containers": [container]}})
            kubectl("delete", "pod", pod)
            warns(pod, "FailedMount")
            about = {"kind": "Pod", "name": pod, "namespace": claim["metadata"]["namespace"], "uid": uids(name)[pod]}
            note = f'Multi-Attach error for volume "{claim["spec"]["volumeName"]}" Volume is already used by pod(s) other'
            event = {"involvedObject": about, "type": "Warning", "reason": "FailedAttachVolume", "message": note}
            with temporary("v1", "Event", "attached-once", **event):
                until(60, "the failure is recorded", lambda: failure_record(pod))
            message = says(name, "(Multi-Attach error")
            print(f"    {message}")
            check("replace-member=" in message, "the status lacks the command")

    def foreign_finalizer(self):
        """The status names the finalizer that holds a deleted pod. Its command brings the member back with its PVC."""
        with self.cluster("finalized", repair=QUICK_REPAIR) as name:
            before = claims(name)
            kubectl("patch", "pod", f"{name}-1", "-p", json.dumps({"metadata": {"finalizers": ["example.com/hold"]}}))
            kubectl("delete", "pod", f"{name}-1", "--wait=false")
            message = says(name, "the finalizer example.com/hold")
            print(f"    {message}")
            follow_quoted(message, "patch pod")
            check("replace-member" not in message, "the status advises a replacement")
            ready(name)
            check(claims(name) == before, "a PVC was deleted")

    def replace_only_member(self):
        """A request to replace the only member says to raise `replicas`, and is carried out afterwards."""
        with self.cluster("lonely", 1) as name:
            etcdctl(name, "put", "kept", "")
            former = members(name)[f"{name}-0"]
            annotate(name, "replace-member", former)
            print("    " + says(name, "raise `replicas` first"))
            patch(name, {"replicas": 2})
            until(120, "the member is replaced", lambda: members(name).get(f"{name}-0", former) != former)
            ready(name)
            check(keys(name) == ["kept"], "the key is gone")
