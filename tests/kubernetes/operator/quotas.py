"""The scenarios of suite.py for QuorateQuota."""

import contextlib
import json
import time

import pki
from kube import Failure, apply, check, etcdctl_in, get, kubectl, uids, until
from plugin import quorate
from security import AUTH, TLS, ctl, declare, manifest, refused

NAME = "limited"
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
    return etcdctl_in(pod, "put", key, "v")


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
        """Quotas work with TLS and users, with any prefix, and after a late CRD."""
        self.install()
        with contextlib.ExitStack() as undo:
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
