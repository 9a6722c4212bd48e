"""The scenarios of suite.py that change the operator and its CRDs under running clients, from the last release and back.

The charts, CRDs and manifests of that release come from git. Its clusters rely on its defaults wherever they can,
because a changed default is what would restart a member or lock out a client.

Older releases are not supported. `released` and `old_release` show how the operator protects their clusters, and leads them up.
"""

import contextlib
import functools
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pki
from kube import (
    NAMESPACE,
    TOP,
    Failure,
    annotate,
    apply,
    check,
    claims,
    cluster,
    conditions,
    etcdctl_in,
    get,
    inside,
    kubectl,
    patch,
    ready,
    reported,
    run,
    until,
)
from security import (
    AUTH,
    OPERATOR,
    TLS,
    changes_operator,
    ctl,
    declare,
    helm,
    image_spec,
    processes,
    refused,
    released_chart,
    roll,
)

SMALL = {"replicas": 1, "storage": {"size": "100Mi", "onDelete": "Delete"}}
# Replaces `quorate-system` in the files of a release, so that the suite stays within its own namespaces.
SYSTEM = f"{NAMESPACE}-system"


def last_commit() -> str:
    return (TOP / "tests/data/releases/list.txt").read_text().split()[-1]


def await_reconciles(names: list[str]) -> None:
    """Waits until the present operator has found nothing more to do for these clusters."""
    for name in names:
        patch(name, {"service": {"annotations": {"seen": str(time.time())}}})
    for name in names:
        try:
            ready(name, 30)
        except Failure as error:
            raise Failure(f"{error}; it reports {conditions(name)}") from error


class Tenants:
    """The clusters and users of a scenario, each with a client that keeps writing until the scenario ends."""

    def __init__(self, suite: Any, undo: contextlib.ExitStack) -> None:
        self.suite = suite
        self.undo = undo
        self.secrets: dict[str, str | None] = {}
        self.expected: dict[str, Any] = {}

    def add(self, name: str, secret: str | None = None) -> None:
        """Starts the client of a cluster. Without a Secret, it uses plaintext."""
        ready(name)
        self.undo.enter_context(self.suite.writes(name, secret, flags=["--writers=1"]))
        self.secrets[name] = secret
        self.expected |= self.facts(name)

    def add_with_user(self, name: str) -> None:
        ready(name)
        declare(f"{name}-app", name, {"load/": "ReadWrite"})
        self.undo.callback(kubectl, "delete", "qu", f"{name}-app")
        self.add(name, f"{name}-app")

    def facts(self, name: str) -> dict[str, Any]:
        """Returns what a client depends on. A changed template or Secret would harm it only later."""
        found = get("qc", name)
        facts = {
            "processes and PVCs": processes(name),
            "pod template": get("statefulset", name)["spec"]["template"],
            "address": get("service", name)["spec"]["clusterIP"],
            "tls.mode": found["spec"]["tls"]["mode"],
            "auth.enabled": found["spec"].get("auth", {}).get("enabled", False),
        }
        if secret := self.secrets[name]:
            facts["Secret"] = pki.read(secret)
        return {f"{name}: {fact}": value for fact, value in facts.items()}

    def check_undisturbed(self, step: str) -> None:
        found = {fact: value for name in self.secrets for fact, value in self.facts(name).items()}
        changes = [f"{fact} from {old} to {found[fact]}" for fact, old in self.expected.items() if found[fact] != old]
        check(not changes, f"{step} has changed {changes}")
        for user in get("qu")["items"]:
            states = {condition["type"]: condition["status"] for condition in user["status"]["conditions"]}
            check(states["Ready"] == "True", f"after {step}, a user reports {user['status']}")

    @contextlib.contextmanager
    def undisturbed_by(self, step: str) -> Iterator[None]:
        print(f"    {step}")
        yield
        await_reconciles(list(self.secrets))
        self.check_undisturbed(step)

    def change_operator(self, step: str, install: Callable[[], object], namespace: str = NAMESPACE) -> None:
        with self.undisturbed_by(step), inside(namespace):
            replaced = kubectl("get", "pods", "-l", OPERATOR, "-o", "name").split()
            install()
            if replaced:
                kubectl("wait", "--for=delete", "--timeout=90s", *replaced)


def released_manifests(image: str, folder: Path) -> Path:
    """Returns the last release's install.yaml, made as its `.ci/release` made it."""
    _, chart, *_ = released_chart(last_commit(), image, folder)
    options = ["--namespace=quorate-system", "--kube-version=1.34.0", image_values(image)]
    lines = run("helm", "template", "quorate-operator", chart, *options).splitlines(keepends=True)
    namespace = "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: quorate-system\n"
    path = folder / "released.yaml"
    path.write_text(namespace + "".join(line for line in lines if "managed-by: Helm" not in line))
    return path


def image_values(image: str) -> str:
    return "--set=image.repository={repository},image.tag={tag}".format(**image_spec(image))


def apply_and_prune(path: Path, *options: str) -> str:
    """Applies a file, and deletes each object that the previous file had and this one lacks, as GitOps tools do."""
    with inside(SYSTEM), mock.patch.dict(os.environ, KUBECTL_APPLYSET="true"):
        return kubectl("apply", "--prune", "--applyset=quorate", "-f", str(path), *options)


def install_from(path: Path) -> None:
    apply_and_prune(path)
    with inside(SYSTEM):
        kubectl("rollout", "status", "deployment/quorate-operator", "--timeout=90s")


def crds() -> dict[str, dict[str, Any]]:
    """Returns the metadata of Quorate's CRDs by name."""
    found = get("crds", "", "--show-managed-fields")["items"]
    return {crd["metadata"]["name"]: crd["metadata"] for crd in found if crd["spec"]["group"] == "quorate.io"}


def return_crds_to_helm() -> None:
    """Removes the traces of kubectl, because Helm refuses to change a field that another manager owns."""
    for name, metadata in crds().items():
        owner = {"meta.helm.sh/release-name": "quorate-operator", "meta.helm.sh/release-namespace": NAMESPACE}
        changed = {
            "labels": {"app.kubernetes.io/managed-by": "Helm", "applyset.kubernetes.io/part-of": None},
            "annotations": owner | {"kubectl.kubernetes.io/last-applied-configuration": None},
            "managedFields": [entry for entry in metadata["managedFields"] if not entry["manager"].startswith("kubectl")],
        }
        kubectl("patch", "crd", name, "--type=merge", "-p", json.dumps({"metadata": changed}))


def remove_operator(uninstall: Path) -> None:
    with inside(SYSTEM):
        kubectl("delete", "--ignore-not-found", "-f", str(uninstall))
    kubectl("delete", "namespace", SYSTEM)


def check_uninstall(tenants: Tenants, path: Path) -> None:
    """Runs the manual's command, which must remove the operator and its rights, and nothing else."""
    before = {name: metadata["uid"] for name, metadata in crds().items()}
    with inside(SYSTEM):
        kubectl("delete", "-f", str(path))
        until(30, "the operator has ended", lambda: not get("pods")["items"])
        left = kubectl("get", "deployments,serviceaccounts,roles,rolebindings", "-l", OPERATOR, "-o", "name").split()
    left += [name for name in kubectl("get", "clusterroles,clusterrolebindings", "-o", "name").split() if SYSTEM in name]
    check(not left, f"the uninstall has left {left}")
    after = {name: metadata["uid"] for name, metadata in crds().items() if "deletionTimestamp" not in metadata}
    check(after == before, f"of the CRDs {list(before)}, the uninstall has left {list(after)}")
    check(get("namespace", SYSTEM)["status"]["phase"] == "Active", "the uninstall deletes a namespace, which may have clusters")
    tenants.check_undisturbed("the uninstall")


def check_closed(name: str) -> None:
    """Checks that a cluster has TLS in its spec, and refuses a plaintext client."""
    tls = get("qc", name)["spec"]["tls"]
    check(tls["mode"] == "Operator" and not tls.get("allowPlaintext"), f"{name} has {tls}")
    refused("only TLS", ctl, name, "--endpoints=http://127.0.0.1:2379", "get", "key")


def member_ids(name: str) -> dict[str, str]:
    return {member["name"]: member["id"] for member in get("qc", name)["status"]["members"]}


def check_steps_are_held(name: str, new_image: str) -> None:
    """Asks a cluster of an old release for two steps that would delete a PVC, and for a roll that would skip releases."""
    before = processes(name), member_ids(name)
    verdict = conditions(name)["OldRelease"]
    check(verdict["status"] == "True" and "`hibernated: true`" in verdict["message"], f"the status lacks the way up: {verdict}")

    patch(name, {"replicas": 2})
    check("does not remove member 2" in reported(name, "OldRelease"), "the status lacks the held step")
    patch(name, {"replicas": 3})
    ready(name)

    annotate(name, "replace-member", member_ids(name)[f"{name}-1"])
    check("does not remove member 1" in reported(name, "OldRelease"), "the status lacks the held step")
    kubectl("annotate", "qc", name, "quorate.io/replace-member-")
    ready(name)

    patch(name, {"image": image_spec(new_image)})
    check("`hibernated: true`" in reported(name, "SpecRefused"), "the refusal lacks the way up")
    check((processes(name), member_ids(name)) == before, "a member has restarted, or has been replaced")


def check_way_up(suite: Any, name: str) -> None:
    """Takes a cluster of an old release, with three members, to the suite's image by a full stop."""
    for key in range(20):
        ctl(name, "put", f"kept/{key}", f"value {key}")
    stored = json.loads(ctl(name, "get", "--prefix", "kept/", "--write-out=json"))["kvs"]
    check(len(stored) == 20, f"the old cluster has {stored}")
    before = claims(name), member_ids(name)
    suite.save(name)
    check_steps_are_held(name, suite.image)

    # The spec has the new image already.
    patch(name, {"hibernated": True})
    kubectl("wait", "--for=condition=Hibernated", "--timeout=110s", f"qc/{name}")
    patch(name, {"hibernated": False})
    check(ready(name)["version"] == image_spec(suite.image)["tag"], "the members have another version")
    check("OldRelease" not in conditions(name), "the cluster still counts as old")
    check((claims(name), member_ids(name)) == before, "a member or a PVC was replaced")
    for pod in member_ids(name):
        reply = etcdctl_in(pod, "get", "--prefix", "kept/", "--write-out=json")
        check(json.loads(reply)["kvs"] == stored, f"{pod} has {reply}")

    patch(name, {"replicas": 2})
    check(len(ready(name)["members"]) == 2, "the upgraded cluster does not shrink")


class UpgradeScenarios:
    def old_release(self: Any) -> None:
        """A cluster of 0.7 is saved, and loses no member. A full stop takes it to this release with all its keys."""
        self.install()
        with self.cluster("aged", image=image_spec(self.image_0_7), tls=TLS, auth=AUTH) as name:
            check_way_up(self, name)

    def released(self: Any) -> None:
        """The same holds for a cluster of the operator 0.1, which this operator takes over without a restart."""
        with tempfile.TemporaryDirectory() as old:
            helm("upgrade", "--install", *released_chart("164a0e3", self.image_0_1, old))
        with self.cluster("old") as name:
            changes_operator(name, self.install)
            check("set tls.mode" in conditions(name)["Secure"]["message"], "the status lacks the next step")
            check_way_up(self, name)

    def upgrade_by_helm(self: Any) -> None:
        """Both charts go from the last release to this one and back. No member restarts, and no client is locked out."""
        with tempfile.TemporaryDirectory() as old, contextlib.ExitStack() as undo:
            old_operator = released_chart(last_commit(), self.last_image, old)
            old_chart, new_chart = f"{old}/charts/quorate", str(TOP / "charts/quorate")
            helm("upgrade", "--install", *old_operator)
            backup = {"schedule": "0 0 29 2 *", "immediate": True, "target": self.target("helm-saved")}
            releases = {"helm-bare": {}, "helm-saved": SMALL | {"tls": TLS, "auth": AUTH, "backup": backup}}

            def upgrade_releases(chart: str, *options: str) -> None:
                for name, values in releases.items():
                    helm("upgrade", "--install", name, chart, "--values=-", *options, text=json.dumps(values))

            undo.callback(kubectl, "delete", "pvc", "-l", "quorate.io/cluster=helm-bare", "--wait=false")
            undo.callback(kubectl, "delete", "qb", "-l", "quorate.io/schedule=helm-saved")
            undo.callback(helm, "uninstall", "--ignore-not-found", *releases, "helm-young")
            upgrade_releases(old_chart)
            tenants = Tenants(self, undo)
            tenants.add_with_user("helm-saved")
            tenants.add("helm-bare")

            tenants.change_operator("the upgrade of the operator", self.install)
            with tenants.undisturbed_by("the old chart under the new operator"):
                upgrade_releases(old_chart)
            with tenants.undisturbed_by("the new chart with --reuse-values"):
                upgrade_releases(new_chart, "--reuse-values")
            # This release names no TLS, and its member stays on the new image.
            releases["helm-young"] = SMALL
            with tenants.undisturbed_by("the new chart with the old values"):
                upgrade_releases(new_chart)
            tenants.add("helm-young", "helm-young-client")

            tenants.change_operator("the downgrade of the operator", lambda: helm("upgrade", *old_operator))
            with tenants.undisturbed_by("the old chart under the old operator"):
                upgrade_releases(old_chart)
            check_closed("helm-young")
            tenants.change_operator("the second upgrade of the operator", self.install)

    def upgrade_by_manifests(self: Any) -> None:
        """The same holds for install.yaml with pruning, and for plain manifests. uninstall.yaml spares all clusters."""
        with tempfile.TemporaryDirectory() as temporary, contextlib.ExitStack() as undo:
            folder = Path(temporary)
            old = released_manifests(self.last_image, folder)
            run(str(TOP / "operator/build-manifests"), str(TOP / "charts/quorate-operator"), temporary, image_values(self.image))
            new, uninstall = folder / "install.yaml", folder / "uninstall.yaml"
            for path in (old, new, uninstall):
                path.write_text(path.read_text().replace("quorate-system", SYSTEM))
            helm("uninstall", "quorate-operator", "--ignore-not-found", "--wait")
            undo.callback(self.install)
            undo.callback(return_crds_to_helm)
            for namespace in (NAMESPACE, SYSTEM):
                apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}})
            undo.callback(remove_operator, uninstall)
            install_from(old)

            # The smallest sample has plaintext in the last release. The other cluster has a user, but no auth.
            minimal = run("git", "-C", str(TOP), "show", f"{last_commit()}:operator/manifests/cluster-minimal.yaml")
            minimal = minimal.replace("name: demo", "name: plain-bare").replace("replicas: 3", "replicas: 1")
            manifests = {minimal: "--server-side=false", json.dumps(cluster("plain-trusting", 1, tls=TLS)): "--server-side"}

            def apply_manifests() -> None:
                for manifest, option in manifests.items():
                    kubectl("apply", option, "-f", "-", text=manifest)

            undo.callback(kubectl, "delete", "pvc", "-l", "quorate.io/cluster in (plain-bare, plain-young)", "--wait=false")
            undo.callback(kubectl, "delete", "qc", "--ignore-not-found", "plain-bare", "plain-trusting", "plain-young")
            apply_manifests()
            tenants = Tenants(self, undo)
            tenants.add("plain-bare")
            tenants.add_with_user("plain-trusting")

            # The check of the upgrade would prove nothing if kubectl never pruned a CRD.
            preview = apply_and_prune(uninstall, "--dry-run=server")
            check("quorateclusters.quorate.io pruned" in preview, f"a file without CRDs would prune only: {preview}")
            tenants.change_operator("the upgrade of the operator", lambda: install_from(new), SYSTEM)
            manifests[minimal.replace("plain-bare", "plain-young")] = "--server-side=false"
            with tenants.undisturbed_by("the old manifests under the new operator"):
                apply_manifests()
                # This would reset the omitted mode to the new default.
                refused("tls.mode: Disabled", functools.partial(kubectl, text=minimal), "replace", "-f", "-")

            # As the manual says, the members go back before the operator does.
            ready("plain-young")
            roll("plain-young", {"image": image_spec(self.last_image)})
            tenants.add("plain-young", "plain-young-client")
            check_uninstall(tenants, uninstall)
            tenants.change_operator("a new installation", lambda: install_from(new), SYSTEM)
            tenants.change_operator("the downgrade of the operator", lambda: install_from(old), SYSTEM)
            with tenants.undisturbed_by("the manifests under the old operator"):
                apply_manifests()
            check_closed("plain-young")
