"""The scenarios of suite.py for `bootstrap.fromNewest`."""

import contextlib
import dataclasses
import json
import os
import re
import shlex
from typing import Any

import pki
from backups import NEW_KEY, OLD_KEY, change
from continuous import NAME, SECURED, archivers, keys, uploaded
from kube import (
    CONTEXT,
    NAMESPACE,
    TOP,
    apply,
    check,
    cluster,
    conditions,
    follow,
    get,
    kubectl,
    patch,
    ready,
    reported,
    run,
    temporary,
    uids,
    until,
)
from plugin import quorate, show
from security import DENIED, ctl, manifest, refused
from successors import color_of, has_metric, lose, save_by_schedule

LOSSES = 3
SITE = f"{NAMESPACE}-lost"
KEY_SECRET = "backup-key"
USER = "orders"

Json = dict[str, Any]


@dataclasses.dataclass
class Lost:
    """The facts about a cluster from shortly before the deletion of its namespace."""

    cluster_id: str
    # The archive had these keys and values. Later writes may be archived too.
    archived: set[tuple[str, str]]
    served_revision: int


def install(target: Json) -> None:
    """Applies the key, the chart and the user. They are the same for the first start and after each loss."""
    pki.write(KEY_SECRET, {"key": OLD_KEY})
    backup = {
        "schedule": "0 0 29 2 *",
        "immediate": True,
        "continuous": {"interval": "1s"},
        "encryption": {"secretRef": {"name": KEY_SECRET}},
        "target": target,
    }
    values = SECURED | {"storage": {"size": "100Mi"}, "bootstrap": {"fromNewest": True}, "backup": backup}
    run("helm", "install", NAME, str(TOP / "charts" / "quorate"), "--namespace", SITE, "--values", "-", text=json.dumps(values))
    permissions = [{"prefix": prefix, "access": "ReadWrite"} for prefix in ("orders/", "load/")]
    apply(manifest("QuorateUser", USER, NAME, secretName=USER, permissions=permissions))


def pairs(found: list[Json]) -> set[tuple[str, str]]:
    return {(one["key"], one.get("value", "")) for one in found}


def backups_of(cluster_id: str, target: Json) -> list[Json]:
    """Lists the backups of a cluster ID, with the credentials of the archiver."""
    place = f"s3://{target['s3']['bucket']}/{target['s3']['prefix']}"

    def listing() -> Json | None:
        for pod in archivers(NAME):
            return json.loads(kubectl("exec", pod["metadata"]["name"], "--", "quorate", "snapshot", "list", place, "--write-out=json"))
        return None

    listed = until(60, "the archiver lists the target", listing)["backups"]
    return [one for one in listed if int(one["cluster"] or "0", 16) == int(cluster_id, 16)]


def check_start(status: Json, lost: Lost | None, target: Json) -> None:
    """Checks that a new cluster has every archived write of the lost one, or no key if it is the first."""
    result = status["bootstrap"]
    print(f"    {result['message']}, at revision {result.get('revision')}")
    check(result["phase"] == "Complete" and target["s3"]["prefix"] in result["target"], f"the status has {result}")
    found, revision = keys(NAME)
    if lost is None:
        check("source" not in result and not found, f"the first cluster has {len(found)} keys from {result}")
        return
    check(f"is from {result['dataTime']}, and was" in result["message"], "the status lacks the age of the data")
    missing = lost.archived - pairs(found)
    check(not missing, f"{len(missing)} archived writes are missing")
    backups = backups_of(lost.cluster_id, target)
    check(backups and all(one["is_encrypted"] for one in backups), f"the target has {backups}")
    # Each revision of the load is a put, so the last archived revision has left a key.
    archived, restored = max(one["to_revision"] for one in backups), max(one["mod_revision"] for one in found)
    check(restored == archived, f"the archive ends at revision {archived}, but the restored keys at {restored}")
    check(revision > max(archived, lost.served_revision), f"the revision went back to {revision}")


def forecast(name: str, reason: str, words: str = "") -> None:
    """Waits until the condition Recoverable has this reason and these words, and the metric of the alert agrees."""

    def message() -> str:
        found = conditions(name).get("Recoverable", {})
        check(found.get("reason") == reason and words in found["message"], f"it has {found}")
        check(has_metric("quorate_cluster_recoverable", name, int(reason == "NewestState")), "the metric differs")
        return found["message"]

    show(until(60, f"the forecast is {reason}", message))


def check_first_backup() -> None:
    """Checks that `immediate` needs one attempt, and that this cluster would come back afterwards."""
    until(60, "the first backup is complete", lambda: get("qbs", NAME).get("status", {}).get("lastSuccess"))
    check(len(get("qb")["items"]) == 1, kubectl("get", "qb"))
    forecast(NAME, "NewestState")


def check_mistakes_show(target: Json) -> None:
    """Checks that a wrong key and a moved schedule show while the cluster lives, and that a backup renews the answer."""
    pki.write("wrong-key", {"key": NEW_KEY})
    patch(NAME, {"bootstrap": {"fromNewest": {"encryption": {"secretRef": {"name": "wrong-key"}}}}})
    forecast(NAME, "CheckFailed", "key")
    patch(NAME, {"bootstrap": {"fromNewest": {"encryption": {"secretRef": {"name": KEY_SECRET}}}}})
    forecast(NAME, "NewestState")
    ctl(NAME, "put", "stock/1", "7")
    save_by_schedule(NAME, "second")
    forecast(NAME, "NewestState", f"revision {keys(NAME)[1]},")
    change(NAME, target={"s3": {"prefix": target["s3"]["prefix"] + "-typo"}})
    forecast(NAME, "OtherTarget", "-typo")
    screen = run("kubectl", "quorate", "status", NAME, "--context", os.environ[CONTEXT], "--namespace", SITE)
    check(re.search("After a loss: +warning: the schedule", screen) and "old at the start" in " ".join(screen.split()), screen)


def check_setting_is_spent() -> None:
    """Checks that a running cluster takes a change and the removal of the setting without any effect."""
    before = uids(NAME), keys(NAME), get("qc", NAME)["status"]["bootstrap"]
    for setting in ({"target": {"s3": {"prefix": "another"}}}, None):
        patch(NAME, {"bootstrap": {"fromNewest": setting}})
        status = ready(NAME)
        check((uids(NAME), keys(NAME), status["bootstrap"]) == before, f"fromNewest: {setting} has changed the cluster")
    check("Recoverable" not in conditions(NAME) and "forecast" not in status, "the forecast outlives the setting")


class TotalLossScenarios:
    def lose_everything(self: Any) -> None:
        """The namespace is deleted three times under writes. The same `helm install` brings back every archived write."""
        check(self.s3, "this scenario needs --s3")
        target: Json = {}
        lost = None
        for losses in range(LOSSES + 1):
            with self.site(SITE):
                # Each call also creates the Secret with the credentials.
                fresh = self.target(NAME)
                target = target or fresh
                install(target)
                status = ready(NAME, 240)
                check_start(status, lost, target)
                self.use_as_user(losses)
                check_first_backup()
                if losses < LOSSES:
                    lost = self.write_until_lost(status["clusterID"])
                else:
                    check_mistakes_show(target)
                    check_setting_is_spent()

    def standby(self: Any) -> None:
        """A waiting cluster sees the archive of its original grow. After the archiver has stopped, it still needs a choice."""
        check(self.s3, "this scenario needs --s3")
        name = "standby"
        target = self.target(name)
        # This archiver stands for another Kubernetes cluster, where the original has the namespace and name of the standby.
        variables = {"SNAPSHOT_OWNER": f"{NAMESPACE}/{name}", "AWS_ENDPOINT_URL": self.s3, "AWS_REGION": "us-east-1"}
        place = f"s3://{target['s3']['bucket']}/{target['s3']['prefix']}"
        archiver = {
            "name": "main", "image": self.image, "imagePullPolicy": "IfNotPresent",
            "args": ["snapshot", "follow", f"{place}/archive", "--endpoints=http://original:2379"],
            "env": [{"name": key, "value": value} for key, value in variables.items()],
            "envFrom": [{"secretRef": target["s3"]["credentialsSecretRef"]}],
        }
        with self.cluster("original", 1), contextlib.ExitStack() as undo:
            undo.callback(lose, name)
            ctl("original", "put", "color", "red")
            with temporary("v1", "Pod", "far-archiver", spec={"containers": [archiver]}):
                listing = ["exec", "far-archiver", "--", "quorate", "snapshot", "list", place]
                until(60, "the archive has its owner", lambda: "NEWEST" in kubectl(*listing))
                apply(cluster(name, 1, bootstrap={"fromNewest": {"target": target}}))
                check("still grows" in reported(name, "BootstrapInDoubt"), "the standby misses the growth")
            until(90, "a Job finds the archive silent", lambda: "seen alive" in conditions(name)["Ready"]["message"])
            message = reported(name, "BootstrapInDoubt")
            show(message)
            check(not uids(name), "the standby has started")
            kubectl(*shlex.split(message.split("`")[1])[1:])
            ready(name)
            check(color_of(name) == "red", "the standby lacks the key of its original")
            forecast(name, "OtherCluster")

    def replaced_disks(self: Any) -> None:
        """A restored cluster is lost with its new PVCs. Its successor says that the remaining PVCs hold replaced data."""
        name = "replaced"
        with contextlib.ExitStack() as undo:
            undo.callback(lose, name)
            with self.cluster(name, 1):
                former_id = ready(name)["clusterID"]
                backup = self.save(name)["fromBackup"]["backupRef"]["name"]
                undo.callback(kubectl, "delete", "qb", backup)
                quorate("restore", name, f"--backup={backup}", "--yes")
            kubectl("delete", "pvc", f"restored1-{name}-0", "--ignore-not-found")
            apply(cluster(name, 1))
            message = reported(name, "DisksOfAnotherCluster")
            show(message)
            check("hold replaced data" in message, "the advice hides the restore")
            follow(message.rsplit(";", 1)[1])
            check(ready(name)["clusterID"] == former_id, "the replaced cluster has not come back")

    def use_as_user(self: Any, losses: int) -> None:
        """Reads the order of each former cluster with the user's new certificate, and adds one."""
        kubectl("wait", "--for=condition=Ready", "--timeout=90s", f"qu/{USER}")
        with self.client(NAME, pki.read(USER)) as orders:
            until(30, "the user writes", lambda: orders("put", f"orders/{losses}", str(losses)))
            values = orders("get", "--prefix", "orders/", "--print-value-only").split()
            check(values == [str(number) for number in range(losses + 1)], f"the user reads {values}")
            refused(DENIED, orders, "get", "stock/1")

    def write_until_lost(self: Any, cluster_id: str) -> Lost:
        """Starts a load that only the deletion of the namespace ends. Returns once the archive has a part of it."""
        start = keys(NAME)[1]
        command = ["/usr/local/bin/load", f"https://{NAME}:2379", "--secret=/tls", "--seconds=3600", "--pause-ms=200"]
        self.pod("load", command, secret=USER)
        until(60, "the load writes", lambda: keys(NAME)[1] > start + 50)
        found, revision = keys(NAME)
        uploaded(revision)
        served = keys(NAME)[1]
        until(30, "the load still writes", lambda: keys(NAME)[1] > served)
        return Lost(cluster_id, pairs(found), served)
