"""The scenario of suite.py for continuous backups."""

import contextlib
import datetime
import json
import time

import pki
from backups import complete, start
from kube import (
    NAMESPACE,
    apply,
    check,
    cluster,
    get,
    inside,
    kubectl,
    patch,
    ready,
    reported,
    run,
    until,
)
from security import AUTH, DENIED, TLS, ctl, declare, manifest, refused

NAME = "shop"
SECURED = {"tls": TLS | {"clientAuth": "Optional"}, "auth": AUTH}
PERMISSIONS = {"orders/": "ReadWrite"}


def now():
    return datetime.datetime.now(datetime.UTC)


def archive():
    return get("qbs", NAME).get("status", {}).get("continuous", {})


def keys(name):
    """Returns all keys with their values, versions and revisions, and the revision of the cluster."""
    reply = json.loads(ctl(name, "get", "--prefix", "", "-w", "json"))
    return reply.get("kvs", []), reply["header"]["revision"]


def uploaded(revision):
    until(180, f"revision {revision} is archived", lambda: archive().get("toRevision", 0) >= revision)


def fill():
    """Adds users, and writes before, between and after two backups. Retention deletes the first backup."""
    declare("orders", NAME, PERMISSIONS)
    ctl(NAME, "user", "add", "alice:s3cret")
    ctl(NAME, "role", "add", "reader")
    ctl(NAME, "role", "grant-permission", "reader", "--prefix", "read", "orders/")
    ctl(NAME, "user", "grant-role", "alice", "reader")
    for number in (1, 2):
        ctl(NAME, "put", f"orders/{number}", "placed")
        start(NAME, f"{NAME}-{number}")
        complete(f"{NAME}-{number}")
    until(180, "retention runs", lambda: f"{NAME}-1" not in kubectl("get", "qb"))
    for key, value in [("orders/1", "paid"), ("orders/3", "placed"), ("stock/1", "7")]:
        ctl(NAME, "put", key, value)


def correct_time(moment, expected):
    """Restores by the schedule's name, first to a time that the archive lacks."""

    def source(to_time):
        return {"bootstrap": {"fromBackup": {"archive": {"scheduleRef": {"name": NAME}, "toTime": to_time}}}}

    refused("with its zone", apply, cluster("drill", 1, **source("2020-01-01T00:00:00")))
    apply(cluster("drill", 1, **SECURED, **source("2020-01-01T00:00:00Z")))
    message = reported("drill", "RestoreFailed", 240)
    print(f"    {message}")
    check("--to-time 2" in message, "the refusal names no time that works")
    patch("drill", source(moment))
    ready("drill", 180)
    check(keys("drill")[0] == expected, f"the drill has {keys('drill')}")
    refused("another name", patch, "drill", source("2020-01-01T00:00:00Z"))


class ContinuousScenarios:
    @contextlib.contextmanager
    def site(self, namespace):
        """Works in a new namespace with its own operator. Deletes the namespace and its volumes after the block."""
        self.install(namespace, "crds.install=false", "replicas=1")
        with inside(namespace):
            try:
                yield
            finally:
                volumes = [f"pv/{claim['spec']['volumeName']}" for claim in get("pvc")["items"] if "volumeName" in claim["spec"]]
                run("helm", "uninstall", "quorate-operator", "--namespace", namespace)
                kubectl("delete", "namespace", namespace, timeout=300)
                until(120, "the volumes are gone", lambda: not set(volumes) & set(kubectl("get", "pv", "-o", "name").split()))

    def rewind(self):
        """A prefix is deleted, then the namespace with its volumes. One manifest restores the second before the mistake."""
        check(self.s3, "this scenario needs --s3")
        namespace = f"{NAMESPACE}-rewind"
        with self.site(namespace):
            target = self.target(NAME)
            apply(cluster(NAME, **SECURED))
            settings = {"schedule": "0 0 29 2 *", "retention": {"keepLast": 1}, "continuous": {}, "target": target}
            apply(manifest("QuorateBackupSchedule", NAME, NAME, **settings))
            ready(NAME, 180)
            uploaded(1)
            fill()
            # The archive knows when it saw a write, not when the client sent it.
            expected, revision = keys(NAME)
            uploaded(revision)
            moment = now().isoformat()
            time.sleep(1)
            check(ctl(NAME, "del", "--prefix", "orders/") == "3", "the mistake deleted nothing")
            uploaded(revision + 1)
            print("    " + kubectl("get", "qbs").replace("\n", "\n    ").rstrip())
            check("message" not in get("qbs", NAME)["status"], "the schedule has a problem")
            kubectl("patch", "qbs", NAME, "--type=merge", "-p", json.dumps({"spec": {"suspend": True}}))
            until(120, "the archiver stops", lambda: not get("pods", "", "-l", "quorate.io/archiver")["items"])
            correct_time(moment, expected)
            source = {"name": archive()["archive"], "target": target, "toTime": moment}
        with self.site(namespace):
            self.target(NAME)
            permissions = [{"prefix": prefix, "access": access} for prefix, access in PERMISSIONS.items()]
            objects = [
                cluster(NAME, **SECURED, bootstrap={"fromBackup": {"archive": source}}),
                manifest("QuorateUser", "orders", NAME, secretName="orders", permissions=permissions),
            ]
            apply({"apiVersion": "v1", "kind": "List", "items": objects})
            ready(NAME, 240)
            check(keys(NAME) == (expected, revision + 1_000_000_000), f"the cluster has {keys(NAME)}, not {expected}")
            self.check_users()

    def check_users(self):
        kubectl("wait", "--for=condition=Ready", "--timeout=90s", "qu/orders")
        files = pki.read("orders")
        with self.client(NAME, files) as orders:
            orders("put", "orders/4", "placed")
            refused(DENIED, orders, "get", "stock/1")
        with self.client(NAME, {key: files[key] for key in ("ca.crt", "endpoint")}) as anonymous:
            check(anonymous("--user=alice:s3cret", "get", "orders/1").split() == ["orders/1", "paid"], "alice cannot read")
            refused(DENIED, anonymous, "--user=alice:s3cret", "put", "orders/1", "free")
