"""The scenarios of suite.py for QuorateQuota."""

import contextlib
import copy
import json
import tempfile
import time

import pki
from kube import Failure, annotate, apply, check, get, kubectl, rolled, uids, until
from plugin import quorate
from security import (
    AUTH,
    TLS,
    changes_operator,
    ctl,
    declare,
    helm,
    image_spec,
    manifest,
    refused,
    released_chart,
    roll,
)

NAME = "limited"
OLD = "limited-old"
EXCEEDED = "prefix quota exceeded"
# Each could break the YAML of the quota file, a shell, a metric or a terminal.
HOSTILE_PREFIXES = ["", " ", "null", '"\\', "a\n  - prefix: b", "$(POD_NAME)", "#é😀\u0085\ufeff", "\x00\x1b[2J", "{{a}}", "x" * 1024]
TYPED_SIZES = {"500Mi": 500 << 20, "1GB": 10**9, "1.5 GiB": 3 << 29, "20kb": 20_000, "4096": 4096, 5_000_000_000: 5 * 10**9}


def quota(name, cluster, prefix="shop/", **limits):
    apply(manifest("QuorateQuota", name, cluster, prefix=prefix, limits=limits))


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


def put(pod, key):
    return kubectl("exec", pod, "--", "etcdctl", "put", key, "v")


def loaded(name):
    """Returns the quotas that the first member enforces, by prefix."""
    return {one["prefix"]: one for one in json.loads(ctl(name, "quotas", "-w", "json"))[0]["quotas"]}


class QuotaScenarios:
    def quota(self):
        """A QuorateQuota limits every member, changes and ends, without a restart."""
        before = uids("demo")
        put("demo-0", "shop/a")
        quota("shop", "demo", keys=1, bytes="1MB", writtenBytesPerSecond="1MB/s")
        reports("shop", "AllMembers", members="3/3", keys=1, used="100%")
        for pod in before:
            refused(EXCEEDED, put, pod, "shop/b")
            put(pod, "other")
        refused("should match", lambda: quota("shop", "demo", bytes="1 gig"))
        refused("at least 1", quota, "empty", "demo")

        began = time.monotonic()
        kubectl("patch", "qq", "shop", "--type=merge", "-p", json.dumps({"spec": {"limits": {"keys": 2}}}))
        reports("shop", "AllMembers", used="50%")
        print(f"    all members enforce a change after {time.monotonic() - began:.0f} s")
        put("demo-1", "shop/b")
        quota("twin", "demo", keys=9)
        quota("stray", "missing", keys=9)
        reports("twin", "DuplicatePrefix")
        reports("stray", "NoCluster")
        print("    " + kubectl("get", "qq").replace("\n", "\n    ").rstrip())

        kubectl("delete", "qq", "twin", "stray", "shop")
        for pod in before:
            until(60, f"{pod} has no quota", lambda pod=pod: put(pod, f"shop/{pod}"))
        check(uids("demo") == before, "a quota restarted a pod")

    def quotas(self):
        """Quotas work with TLS and users, with any prefix, and after a late CRD. Members of release 0.2 stay as they are."""
        has_releases = self.image_0_2 and all(self.images_after_0_2)
        with contextlib.ExitStack() as undo:
            if has_releases:
                with tempfile.TemporaryDirectory() as folder:
                    helm("upgrade", "--install", *released_chart("7b5244c", self.image_0_2, folder))
                undo.enter_context(self.cluster(OLD, 1))
                old_template = get("statefulset", OLD)["spec"]["template"]
                changes_operator(OLD, self.install)
            else:
                self.install()

            # The operator starts, and makes a cluster, without the CRD.
            kubectl("delete", "crd", "quoratequotas.quorate.io")
            kubectl("rollout", "restart", "deployment/quorate-operator")
            kubectl("rollout", "status", "deployment/quorate-operator")
            undo.enter_context(self.cluster(NAME, tls=TLS, auth=AUTH))
            check("Quota" not in quorate("status", NAME), "the plugin minds the missing CRD")
            self.install()
            kubectl("wait", "--for=condition=Established", "crd/quoratequotas.quorate.io")
            undo.callback(kubectl, "delete", "qq", "--all")
            self.check_user_is_limited()
            self.check_any_spec_is_loaded()
            if has_releases:
                self.check_old_members(old_template)

    def check_user_is_limited(self):
        declare("shopper", NAME, {"shop/": "ReadWrite"})
        quota("shop", NAME, keys=1)
        reports("shop", "AllMembers", members="3/3")
        with self.client(NAME, pki.read("shopper")) as application:
            application("put", "shop/a", "v")
            refused(EXCEEDED, application, "put", "shop/b", "v")
            application("del", "shop/a")
            application("put", "shop/b", "v")
        kubectl("delete", "qu/shopper")

    def check_any_spec_is_loaded(self):
        expected = {prefix: 10**9 for prefix in HOSTILE_PREFIXES} | {f"size/{size}": size for size in TYPED_SIZES}
        for number, (prefix, size) in enumerate(expected.items()):
            quota(f"odd-{number}", NAME, prefix, bytes=size)
        quota("long", NAME, "é" * 1024, keys=1)
        reports("long", "InvalidSpec")
        for number in range(len(expected)):
            reports(f"odd-{number}", "AllMembers")
        limits = {prefix: one["live_bytes_limit"] for prefix, one in loaded(NAME).items() if prefix != "shop/"}
        check(limits == {prefix: TYPED_SIZES.get(size, size) for prefix, size in expected.items()}, f"the member has {limits}")

    def check_old_members(self, template):
        """Members of release 0.2 get no new flag or volume, even with a restart. An upgrade brings the quota."""
        quota("old", OLD, keys=0)
        reports("old", "OldRelease", members="0/1")
        check(get("statefulset", OLD)["spec"]["template"] == template, "the template of the old cluster has changed")
        before = uids(OLD)
        annotate(OLD, "restart", "now")
        rolled(OLD, before)
        # Each restarted member gets the hook that lets it leave the Service first. The kubelet runs it, so any image will do.
        expected = copy.deepcopy(template["spec"])
        expected["containers"][0]["lifecycle"] = {"preStop": {"sleep": {"seconds": 3}}}
        restarted = get("statefulset", OLD)["spec"]["template"]["spec"]
        check(restarted == expected, f"a restart has changed the old pods from {template['spec']} to {restarted}")
        refused("set spec.image.tag to 0.3", quorate, "console", OLD, "--no-open")

        # Members skip no minor version.
        for image in (*self.images_after_0_2, self.image):
            roll(OLD, {"image": image_spec(image)})
            reports("old", "AllMembers", members="1/1")
            refused(EXCEEDED, put, f"{OLD}-0", "shop/a")
