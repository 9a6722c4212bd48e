"""The scenarios of suite.py for continuous backups."""

import contextlib
import datetime
import json
import time

import pki
import volumes
from backups import NEW_KEY, OLD_KEY, change, complete, condition, scheduled, start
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
    temporary,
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
    refused("kubectl quorate restore", patch, "drill", source("2020-01-01T00:00:00Z"))


def archivers(name):
    """Returns the running archiver pods of a schedule."""
    found = get("pods", "", "-l", f"quorate.io/archiver={name}")["items"]
    return [pod for pod in found if pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]]


def on_archive(name, command, *arguments):
    """Runs `quorate snapshot` on the archive of a schedule, with the credentials and keys of its archiver."""
    pod = until(60, "the archiver runs", lambda: archivers(name))[0]["metadata"]["name"]
    location = get("qbs", name)["status"]["continuous"]["location"]
    return kubectl("exec", pod, "--", "quorate", "snapshot", command, location, *arguments).strip()


def ranges(name):
    return json.loads(on_archive(name, "status", "-w", "json"))["ranges"]


def parsed(text):
    return datetime.datetime.fromisoformat(text)


def archived(name, *put):
    """Writes a key. Returns a whole second at which the archive has that write."""
    ctl(name, "put", *put)
    revision, written = keys(name)[1], now()

    def second():
        ends = [parsed(one["to_time"]).replace(microsecond=0) for one in ranges(name) if one["to_revision"] >= revision]
        return max((end for end in ends if end > written + datetime.timedelta(seconds=2)), default=None)

    return until(60, f"revision {revision} is archived", second)


def on_nodes(operator, node):
    """Returns scheduling settings that choose or avoid a node."""
    terms = [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": operator, "values": [node]}]}]
    return {"scheduling": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}}}


class ContinuousScenarios:
    @contextlib.contextmanager
    def site(self, namespace):
        """Works in a new namespace with its own operator. Deletes the namespace and its volumes after the block."""
        self.install(namespace, "crds.install=false", "replicas=1")
        with inside(namespace):
            try:
                yield
            finally:
                names = [f"pv/{claim['spec']['volumeName']}" for claim in get("pvc")["items"] if "volumeName" in claim["spec"]]
                run("helm", "uninstall", "quorate-operator", "--namespace", namespace)
                kubectl("delete", "namespace", namespace, timeout=300)
                until(120, "the volumes are gone", lambda: not set(names) & set(kubectl("get", "pv", "-o", "name").split()))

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

    def lose_archiver(self):
        """An encrypted, merged archive restores a chosen second after a rotation of its key and the loss of the archiver's node."""
        check(self.s3, "this scenario needs --s3")
        name, target = "sealed", self.target("sealed")
        key = {"encryption": {"secretRef": {"name": name}}}
        # The member and the cluster's DNS must go on.
        kept = next(pod["spec"]["nodeName"] for pod in get("pods", "", "-A")["items"] if "coredns" in pod["metadata"]["name"])
        with (
            self.cluster(name, 1, **on_nodes("In", kept), jobs=on_nodes("NotIn", kept)),
            scheduled(name, target, continuous={"interval": "1s"}, **key),
            contextlib.ExitStack() as undo,
        ):
            condition(name, "Ready", "False", f'"{name}" not found')
            undo.enter_context(temporary("v1", "Secret", name, stringData={"key": OLD_KEY}))
            condition(name, "Ready", "True")
            archived(name, "first", "old key")
            before = archivers(name)[0]["metadata"]["name"]
            kubectl("patch", "secret", name, "-p", json.dumps({"stringData": {"key": f"{NEW_KEY}\n{OLD_KEY}"}}))
            until(60, "the archiver has the new key", lambda: [pod for pod in archivers(name) if pod["metadata"]["name"] != before])
            archived(name, "second", "new key")

            self.kill_archiver(name, undo)
            moment, expected = archived(name, "third", "new node"), keys(name)[0]
            archived(name, "first", "mistake")
            merged = on_archive(name, "merge", "--older-than", "0s")
            print(f"    {merged}")
            check(" 0 " not in merged, "nothing was merged")
            source = {"name": get("qbs", name)["status"]["continuous"]["archive"], "target": target, "toTime": moment.isoformat()}
            bootstrap = {"fromBackup": {"archive": source | key}}
            with self.cluster("unsealed", 1, **on_nodes("In", kept), bootstrap=bootstrap):
                check(keys("unsealed")[0] == expected, f"the cluster has {keys('unsealed')}, not {expected}")

    def kill_archiver(self, name, undo):
        """Cuts the power of the archiver's node, and checks that archiving resumes within a minute of NotReady."""
        node = archivers(name)[0]["spec"]["nodeName"]
        kubectl("drain", node, "--pod-selector=quorate.io/archiver", "--dry-run=client")
        run(self.lab, "node", "kill", node.removeprefix("node"))
        undo.callback(run, self.lab, "node", "add", node.removeprefix("node"))
        killed = now()
        ctl(name, "put", "during", "the outage")
        until(60, "another node has an archiver", lambda: [pod for pod in archivers(name) if pod["spec"]["nodeName"] != node])
        resumed = until(30, "archiving resumes", lambda: [one for one in ranges(name) if parsed(one["from_time"]) > killed])
        start_of_range = parsed(resumed[0]["from_time"])
        end_before = max(end for one in ranges(name) if (end := parsed(one["to_time"])) < start_of_range)
        lost = next(one for one in get("node", node)["status"]["conditions"] if one["type"] == "Ready")
        delay = (start_of_range - parsed(lost["lastTransitionTime"])).total_seconds()
        print(f"    a gap of {(start_of_range - end_before).total_seconds():.0f} s, which ends {delay:.0f} s after NotReady")
        check(delay < 60, "archiving resumed too late")

    def corrupt_chunk(self):
        """A verification finds a corrupt chunk. The window shrinks, a new base follows, and the snapshot stays verified."""
        name, never = "flawed", {"schedule": "0 0 29 2 *"}
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Mi"}}}
        with (
            temporary("v1", "PersistentVolumeClaim", name, spec=spec),
            self.cluster(name, 1),
            scheduled(name, {"volumeClaim": {"name": name}}, continuous={"interval": "1s"}, verify=never, retention={"keepLast": 1}),
        ):
            condition(name, "Ready", "True")
            start(name, f"{name}-1")
            complete(f"{name}-1")
            lost = archived(name, "lost", "x" * 100)
            chunk = max(volumes.directory(name).glob("*-archive/chunks/*/*"), key=lambda file: file.stat().st_size)
            archived(name, "later", "yes")
            content = chunk.read_bytes()
            chunk.write_bytes(content[:20] + bytes(byte ^ 0xFF for byte in content[20:24]) + content[24:])
            for cron_job in (f"{name}-verify", f"{name}-verify-all"):
                until(30, f"{cron_job} exists", lambda cron_job=cron_job: get("cronjob", cron_job))
                start(cron_job, f"{cron_job}-now")
            print("    " + condition(name, "Degraded", "True", "has defects", 120))
            until(120, "the archiver counts the defect", lambda: get("qbs", name)["status"]["continuous"].get("defects"))
            check("lastVerified" in get("qbs", name)["status"], "the snapshot is not verified")
            archived(name, "newest", "yes")
            check(not any(parsed(one["from_time"]) <= lost <= parsed(one["to_time"]) for one in ranges(name)), "a lost second is offered")
            with self.cluster("mended", 1, bootstrap={"fromBackup": {"archive": {"scheduleRef": {"name": name}}}}):
                check(keys("mended")[0] == keys(name)[0], f"the cluster has {keys('mended')}")

            # A first key starts another archive, and retention still shrinks the former one.
            with temporary("v1", "Secret", name, stringData={"key": OLD_KEY}):
                change(name, encryption={"secretRef": {"name": name}})
                condition(name, "Ready", "True")
                for number in (2, 3):
                    start(name, f"{name}-{number}")
                    complete(f"{name}-{number}")
                    # Retention spares the newest verified backup.
                    until(60, "it is due for verification", lambda new=f'"{name}-{number}"': new in json.dumps(get("cronjob", f"{name}-verify")))
                    start(f"{name}-verify", f"{name}-verify-{number}")
                    until(120, "retention runs", lambda old=f"{name}-{number - 1} ": old not in kubectl("get", "qb"))
                check(not chunk.exists(), "the former archive has not shrunk")
                (snapshot,) = volumes.directory(name).glob("*.db")
                check(snapshot.read_bytes().startswith(b"age-encryption.org/"), "the snapshot is not encrypted")
