"""The scenarios of suite.py for a new cluster beside backups. It serves their newest data, or waits for a choice."""

import contextlib
import json
import os
import pathlib
import re
import shlex
import tempfile
from collections.abc import Iterator
from typing import Any

from backups import complete
from kube import (
    CONTEXT,
    NAMESPACE,
    TOP,
    annotate,
    apply,
    check,
    cluster,
    conditions,
    get,
    inside,
    kubectl,
    ready,
    reported,
    run,
    temporary,
    uids,
    until,
)
from plugin import quorate, show
from security import ctl, manifest, refused
from successors import NEVER, color_of, lose

CHART = str(TOP / "charts" / "quorate")
RELEASE_0_8 = "508748d8"
IN_DOUBT = "BootstrapInDoubt"
RBAC = "rbac.authorization.k8s.io"

Json = dict[str, Any]


def values_of(target: Json) -> str:
    backup = {"schedule": NEVER, "target": target}
    return json.dumps({"replicas": 1, "storage": {"size": "100Mi", "onDelete": "Delete"}, "backup": backup})


def install(name: str, values: str, *flags: str, chart: str = CHART, namespace: str = NAMESPACE) -> None:
    run("helm", "upgrade", "--install", name, chart, "-n", namespace, "--values", "-", *flags, text=values)


def uninstall(name: str, namespace: str = NAMESPACE) -> None:
    run("helm", "uninstall", name, "-n", namespace, "--ignore-not-found")
    with inside(namespace):
        lose(name)


def save(name: str, color: str, namespace: str = NAMESPACE) -> str:
    """Writes a key, and saves it to the target of the schedule. Returns the name of the snapshot."""
    ctl(name, "put", "color", color)
    place = ["--context", os.environ[CONTEXT], "--namespace", namespace]
    output = run("kubectl", "quorate", *place, "backup", name, f"--backup-name={name}-{color}", timeout=600)
    kubectl("delete", "qb", f"{name}-{color}")
    return snapshot_in(output)


def delete_backups(name: str) -> None:
    for backup in get("qb")["items"]:
        if backup["spec"]["clusterRef"]["name"] == name:
            kubectl("delete", "qb", backup["metadata"]["name"])


def snapshot_in(output: str) -> str:
    found = re.findall(r"/([^/ ]+)\.db$", output, re.MULTILINE)
    check(len(found) == 1, f"no location in: {output}")
    return str(found[0])


def choose(message: str, words: str) -> None:
    """Runs the command of a status message that has these words."""
    commands = [command for command in message.split("`")[1::2] if words in command]
    check(len(commands) == 1, f"not one command with {words!r} in: {message}")
    arguments = shlex.split(commands[0])[1:]
    if arguments[0] == "quorate":
        quorate(*arguments[1:], "--yes")
    else:
        kubectl(*arguments)


def waits(name: str) -> str:
    """Returns the message of a cluster that waits for a choice, and has started no member."""
    message = str(show(reported(name, IN_DOUBT)))
    check(not uids(name), f"members have started: {uids(name)}")
    return message


def serves(name: str, color: str) -> None:
    """Checks the data of a cluster, and that nothing of its wait is left."""
    try:
        ready(name, 60)
    finally:
        print(f"    {name}: {conditions(name).get('Ready', {}).get('message')}")
    check(color_of(name) == color, f"the color is {color_of(name)!r}, not {color!r}")
    until(20, "the client Service exists", lambda: get("service", name))
    until(20, "the condition Withheld is gone", lambda: "Withheld" not in conditions(name))
    check(f"{name}-search" not in kubectl("get", "jobs", "-o", "name"), "a search is left")
    check("NewerBackup" not in conditions(name), f"the cluster has {conditions(name)}")


@contextlib.contextmanager
def seeing_all_clusters(namespace: str) -> Iterator[None]:
    """Lets the operator of one namespace look up the clusters of the others, as a cluster-wide operator can."""
    rules = [{"apiGroups": ["quorate.io"], "resources": ["quorateclusters"], "verbs": ["list"]}]
    role = {"apiGroup": RBAC, "kind": "ClusterRole", "name": namespace}
    subjects = [{"kind": "ServiceAccount", "name": "quorate-operator", "namespace": namespace}]
    with (
        temporary(f"{RBAC}/v1", "ClusterRole", namespace, rules=rules),
        temporary(f"{RBAC}/v1", "ClusterRoleBinding", namespace, roleRef=role, subjects=subjects),
    ):
        yield


def follow_section(title: str, values: str, changes: dict[str, str]) -> None:
    """Runs the commands of a section of the manual. `changes` has the names of this scenario."""
    page = (TOP / "docs" / "kubernetes" / "move-and-clone.md").read_text()
    section = page.split(f"## {title}\n")[1].split("\n## ")[0]
    commands = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)).splitlines()
    check(0 < len(commands) <= 3, f"the section has {commands}")
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(values)
        file.flush()
        changes = changes | {"values.yaml": file.name, "charts/quorate": CHART, "1h": "4m"}
        for command in commands:
            words = [changes.get(word, word.replace("FILE", changes.get("FILE", ""))) for word in shlex.split(command)]
            context = ["--context", os.environ[CONTEXT]] if words[0] == "kubectl" else []
            output = run(*words, *context, timeout=300)
            if words[0] == "kubectl":
                changes["FILE"] = snapshot_in(output)


class StartScenarios:
    def chart_returns(self: Any) -> None:
        """A release with `backup` moves from the chart of 0.8 without a restart, and returns from its backup after a loss."""
        name = "returning"
        values = values_of(self.target(name))
        with contextlib.ExitStack() as undo:
            undo.callback(uninstall, name)
            folder = pathlib.Path(undo.enter_context(tempfile.TemporaryDirectory()))
            run("git", "-C", str(TOP), "archive", "-o", str(folder / "chart.tar"), RELEASE_0_8, "charts/quorate")
            run("tar", "-C", str(folder), "-xf", str(folder / "chart.tar"))
            install(name, values, chart=str(folder / "charts" / "quorate"))
            serves(name, "")
            before = uids(name)
            install(name, values)
            check("fromNewest" in get("qc", name)["spec"]["bootstrap"], "the upgrade has not added fromNewest")
            ready(name)
            snapshot = save(name, "red")
            check(uids(name) == before, "the upgrade has restarted the member")

            # Backups end only by a written value.
            forgetful = json.dumps({key: value for key, value in json.loads(values).items() if key != "backup"})
            refused("would delete the QuorateBackupSchedule", install, name, forgetful)
            check("fromNewest" in get("qc", name)["spec"]["bootstrap"] and get("qbs", name), "the refusal has changed objects")
            install(name, forgetful, "--reuse-values", "--set", "backup=false")
            until(60, "the schedule is gone", lambda: not kubectl("get", "qbs", name, "--ignore-not-found"))
            install(name, forgetful)

            uninstall(name)
            install(name, values)
            serves(name, "red")

            # Kubernetes refuses `fromNewest` beside a `fromBackup`, which Helm leaves alone if it has not written it.
            uninstall(name)
            source = {"snapshot": {"name": snapshot, "target": json.loads(values)["backup"]["target"]}}
            apply(cluster(name, 1, bootstrap={"fromBackup": source}))
            install(name, values, "--take-ownership")
            install(name, values)
            serves(name, "red")

    def no_bootstrap(self: Any) -> None:
        """A lost cluster without `bootstrap` waits for a choice, whether its schedule is applied before it or just after."""
        name = "unasked"
        schedule = manifest("QuorateBackupSchedule", name, name, schedule=NEVER, target=self.target(name))
        with contextlib.ExitStack() as undo:
            undo.callback(lose, name)
            undo.callback(kubectl, "delete", "qbs", name, "--ignore-not-found")
            apply(schedule)
            apply(cluster(name, 1))
            serves(name, "")
            node = get("pod", f"{name}-0")["spec"]["nodeName"]
            snapshot = save(name, "red")

            lose(name)
            apply(cluster(name, 1))
            choose(waits(name), snapshot)
            serves(name, "red")

            lose(name)
            kubectl("delete", "qbs", name)
            with self.barred(f"{name}-0", node):
                apply(cluster(name, 1))
                until(60, "the first member may form an empty cluster", lambda: uids(name))
                apply(schedule)
            # The scheduler would try this pod again only after five minutes.
            kubectl("delete", "pod", f"{name}-0")
            message = show(reported(name, IN_DOUBT))
            check(f"service/{name}\n" not in kubectl("get", "services", "-o", "name"), "the empty cluster has a Service")
            check(conditions(name)["Available"]["status"] == "False", f"the cluster has {conditions(name)}")
            choose(message, snapshot)
            serves(name, "red")

            lose(name)
            apply(cluster(name, 1))
            choose(waits(name), "/empty")
            serves(name, "")

    def outdated_backup(self: Any) -> None:
        """A `fromBackup` has stayed in Git. The lost cluster waits for a choice, also with another target. A clone starts."""
        name = "stale"
        target = self.target(name)
        with contextlib.ExitStack() as undo:
            undo.callback(lose, name)
            with self.cluster(name, 1):
                elsewhere = self.save(name)
                undo.callback(delete_backups, name)
                apply(manifest("QuorateBackupSchedule", name, name, schedule=NEVER, target=target))
                undo.callback(kubectl, "delete", "qbs", name)
                bootstrap = {"fromBackup": {"snapshot": {"name": save(name, "red"), "target": target}}}
                newer = save(name, "green")
            undo.callback(lose, "stale-clone")
            apply(cluster("stale-clone", 1, bootstrap=bootstrap))
            for source, words, color in [(bootstrap, newer, "green"), (elsewhere, newer, "green"), (bootstrap, "accept-", "red")]:
                lose(name)
                apply(cluster(name, 1, bootstrap=source))
                choose(waits(name), words)
                serves(name, color)
            serves("stale-clone", "red")

    def awaited_backup(self: Any) -> None:
        """A restore request names a backup that does not exist. It shows, fails at its deadline, and never acts later."""
        name = "expectant"
        with self.cluster(name, 1), contextlib.ExitStack() as undo:
            cluster_id = ready(name)["clusterID"]
            annotate(name, "restore", json.dumps({"replaces": cluster_id, "backupRef": {"name": name}}))
            warning = "a requested restore will replace all data"
            until(30, "kubectl get shows the request", lambda: warning in kubectl("get", "qc", name))
            show(kubectl("get", "qc", name))
            check(warning in " ".join(quorate("status", name).split()), quorate("status", name))

            # The scenario cannot wait for an hour.
            check("deadline" in ready(name)["restore"], f"the status has {ready(name)['restore']}")
            past = json.dumps({"status": {"restore": {"deadline": "2020-01-01T00:00:00Z"}}})
            kubectl("patch", "qc", name, "--subresource=status", "--type=merge", "-p", past)
            # The operator expects no other writer of the status, so it reads that only after a change of the object.
            kubectl("annotate", "qc", name, "example.com/changed=yes")
            until(30, "the request fails", lambda: ready(name)["restore"]["phase"] == "Failed")
            check(warning not in kubectl("get", "qc", name), "the warning outlasts the request")

            apply(manifest("QuorateBackup", name, name, target=self.target(name)))
            undo.callback(kubectl, "delete", "qb", name)
            complete(name)
            until(30, "the operator has seen the backup", lambda: ready(name).get("lastBackup"))
            status = ready(name)
            check(status["restore"]["phase"] == "Failed" and status["clusterID"] == cluster_id, f"the status has {status}")

    def other_namespace(self: Any) -> None:
        """The same values in another namespace start empty beside a living original, and wait beside a lost one."""
        check(self.s3, "this scenario needs --s3")
        name, site = "homonym", f"{NAMESPACE}-homonym"
        values = values_of(self.target(name))
        with contextlib.ExitStack() as undo:
            undo.callback(uninstall, name)
            install(name, values)
            ready(name)
            snapshot = save(name, "red")
            undo.enter_context(self.site(site))
            self.target(name)

            # This operator cannot look the original up.
            install(name, values, namespace=site)
            waits(name)
            uninstall(name, site)

            undo.enter_context(seeing_all_clusters(site))
            install(name, values, namespace=site)
            serves(name, "")
            uninstall(name, site)

            uninstall(name)
            install(name, values, namespace=site)
            message = waits(name)
            check(f"{NAMESPACE}/{name}" in message and "/empty`" in message, "the message lacks the original or a choice")
            choose(message, snapshot)
            serves(name, "red")

    def move_and_clone(self: Any) -> None:
        """The commands of the manual clone a cluster, and move it to another namespace. A return waits for a choice."""
        check(self.s3, "this scenario needs --s3")
        name, site = "mover", f"{NAMESPACE}-moved"
        values = values_of(self.target(name))
        changes = {"demo": name, "shop": NAMESPACE, "staging": site, "store": site}
        with contextlib.ExitStack() as undo:
            undo.callback(delete_backups, name)
            undo.callback(uninstall, name)
            install(name, values)
            ready(name)
            ctl(name, "put", "color", "red")
            undo.enter_context(self.site(site))
            self.target(name)
            follow_section("Clone for staging", values, changes)
            serves(name, "red")
            uninstall(name, site)

            with inside(NAMESPACE):
                ctl(name, "put", "color", "green")
            follow_section("Move to another namespace", values, changes)
            serves(name, "green")
            install(name, values, namespace=site)
            bootstrap = get("qc", name)["spec"]["bootstrap"]
            check(list(bootstrap) == ["fromNewest"], f"the next upgrade has left {bootstrap}")

            newer = save(name, "blue", site)
            uninstall(name, site)
            with inside(NAMESPACE):
                lose(name)
                install(name, values)
                message = waits(name)
                check(all(f") of {place}/{name}" in message for place in (NAMESPACE, site)), "a backup lacks its namespace")
                choose(message, newer)
                serves(name, "blue")
