"""The scenario of suite.py for QuorateQuota."""

import contextlib
import json
import tempfile
import time

from kube import TOP, Failure, apply, check, get, kubectl, ready, uids, until
from security import helm, released_chart

NAME = "limited"
OLD = "limited-old"


def quota(name, cluster, **limits):
    spec = {"clusterRef": {"name": cluster}, "prefix": "shop/", "limits": limits}
    apply({"apiVersion": "quorate.io/v1alpha1", "kind": "QuorateQuota", "metadata": {"name": name}, "spec": spec})


def reports(name, reason, **fields):
    """Waits until the status describes the newest spec, with this reason and these fields."""

    def holds():
        found = get("qq", name)
        status = found["status"]
        is_newest = status["observedGeneration"] == found["metadata"]["generation"]
        if not (is_newest and status["conditions"][0]["reason"] == reason and fields.items() <= status.items()):
            raise Failure(f"it reports {status}")
        return True

    until(60, f"{name} reports {reason} and {fields}", holds)


def error_of(action):
    """Returns the text of an action's failure, or an empty text."""
    try:
        action()
    except Failure as error:
        return str(error)
    return ""


def put(pod, key):
    return error_of(lambda: kubectl("exec", pod, "--", "etcdctl", "put", key, "v"))


class QuotaScenarios:
    def quotas(self):
        """A QuorateQuota limits every member without a restart. Members of the last release stay as they are."""
        with contextlib.ExitStack() as clusters:
            clusters.callback(kubectl, "delete", "qq", "--all")
            if self.last_image:
                commit = (TOP / "tests/releases/list.txt").read_text().split()[-1]
                with tempfile.TemporaryDirectory() as folder:
                    helm("upgrade", *released_chart(commit, self.last_image, folder))
                clusters.enter_context(self.cluster(OLD, 1))
                old = uids(OLD), get("statefulset", OLD)["spec"]["template"]
                self.install()

            # The operator starts, and makes a cluster, without the CRD.
            kubectl("delete", "crd", "quoratequotas.quorate.io")
            kubectl("rollout", "restart", "deployment/quorate-operator")
            kubectl("rollout", "status", "deployment/quorate-operator")
            clusters.enter_context(self.cluster(NAME, tls={"mode": "Operator"}))
            self.install()
            kubectl("wait", "--for=condition=Established", "crd/quoratequotas.quorate.io")
            self.check_limits()

            if self.last_image:
                quota("old", OLD, keys=1)
                reports("old", "OldRelease", members="0/1")
                ready(OLD)
                check((uids(OLD), get("statefulset", OLD)["spec"]["template"]) == old, "the old cluster has changed")

    def check_limits(self):
        before = uids(NAME)
        check(not put(f"{NAME}-0", "shop/a"), "the first put failed")
        quota("shop", NAME, keys=1, bytes="1Mi", writtenBytesPerSecond=100000)
        reports("shop", "AllMembers", members="3/3", keys=1, used="100%")
        for pod in before:
            check("prefix quota exceeded" in put(pod, "shop/b"), f"{pod} enforces no quota")
            check(not put(pod, "other"), f"{pod} refuses another prefix")
        check("should match" in error_of(lambda: quota("shop", NAME, bytes="1 gig")), "a mistyped size was stored")
        check("at least 1" in error_of(lambda: quota("empty", NAME)), "a quota without limits was stored")

        began = time.monotonic()
        kubectl("patch", "qq", "shop", "--type=merge", "-p", json.dumps({"spec": {"limits": {"keys": 2}}}))
        reports("shop", "AllMembers", used="50%")
        print(f"    all members enforce a change after {time.monotonic() - began:.0f} s")
        check(not put(f"{NAME}-1", "shop/b"), "the raised limit does not apply")
        quota("twin", NAME, keys=9)
        quota("stray", "missing", keys=9)
        reports("twin", "DuplicatePrefix")
        reports("stray", "NoCluster")
        print(kubectl("get", "qq"))

        kubectl("delete", "qq", "--all")
        for pod in before:
            until(60, f"{pod} has no quota", lambda pod=pod: not put(pod, f"shop/{pod}"))
        check(uids(NAME) == before, "a quota restarted a pod")
