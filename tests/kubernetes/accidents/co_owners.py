#!/usr/bin/env python3
"""Undoes the deletion of owners that share dependents, and lets a real garbage collector show whether these stay owned.

Needs kube-apiserver, kube-controller-manager, kubectl and openssl on the PATH, and no root.
"""

import argparse
import shlex

import manifests
from administrator import ADVICE
from api import GROUP, Json, Ref, owners, ref, uid, until
from harness.processes import require
from plane import Plane
from run import binary

COMMANDS_MAX = 5


class Family:
    """Two owners, `a` and `b`, with dependents of several kinds."""

    def __init__(self, plane: Plane, name: str, is_cluster_scoped: bool) -> None:
        self.plane = plane
        self.api = plane.api
        self.name = name
        self.api.create(ref("namespaces", "", name), {})
        bodies = {
            ref("persistentvolumeclaims", name, "data"): manifests.claim(),
            ref("services", name, "web"): {"spec": {"ports": [{"port": 80}]}},
            ref("databases", name, "shared"): manifests.custom(GROUP, "Database"),
        }
        if is_cluster_scoped:
            bodies[ref("clusterroles", "", name)] = manifests.RULES
            self.a, self.b = (ref("tenants", "", f"{name}-{letter}") for letter in "ab")
        else:
            self.a, self.b = (ref("databases", name, letter) for letter in "ab")
        kind = "Tenant" if is_cluster_scoped else "Database"
        created = [self.api.create(owner, manifests.custom(GROUP, kind)) for owner in (self.a, self.b)]
        self.uids = {owner: uid(found) for owner, found in zip((self.a, self.b), created, strict=True)}
        references: list[Json] = [manifests.owned_by(found)["metadata"]["ownerReferences"][0] for found in created]
        references[1]["controller"] = False
        for target, body in bodies.items():
            self.api.create(target, body | {"metadata": {"ownerReferences": references}})
        self.dependents = list(bodies)
        plane.wait_for_quiet(1)
        self.good_revision = plane.store.revision()

    def delete(self, owner: Ref, survivor: Ref | None, cascade: str = "Background") -> None:
        """Waits until the dependents belong only to the survivor, or are gone."""

        def is_collected() -> bool:
            found = [self.api.get(target) for target in self.dependents]
            if survivor is None:
                return not any(found)
            require(all(found), f"{self.name}: a dependent of the living {survivor.name} was deleted")
            return all(owners(each) == {self.uids[survivor]} for each in found)

        self.api.delete(owner, cascade)
        until(f"{self.name}: the collector has handled {owner.name}", lambda: is_collected() and not self.api.get(owner))

    def undo(self, *words: str) -> None:
        """Repeats a command until it succeeds, and in between does what the command has printed."""
        for _ in range(COMMANDS_MAX):
            ended = self.plane.run("quorate", "ctl", *words, "--yes", "--endpoints", self.plane.endpoint)
            if ended.returncode == 0:
                return
            if "restart kube-controller-manager" in ended.stderr:
                self.plane.restart_controllers()
            for command in map(shlex.split, ADVICE.findall(ended.stderr)):
                if command[0] == "kubectl":
                    self.plane.check(*command)
        require(False, f"{self.name}: {words} keeps failing: {ended.stdout}{ended.stderr}")

    def check(self) -> None:
        """The dependents must outlive `b`, and go with `a`."""
        self.delete(self.b, survivor=self.a)
        self.delete(self.a, survivor=None)
        print(f"{self.name}: passed", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("quorate", type=binary, help="the binary of the commands and of the store")
    quorate = parser.parse_args().quorate
    with Plane(quorate, quorate) as plane:
        plane.start(encrypted=False)

        family = Family(plane, "both", is_cluster_scoped=False)
        family.delete(family.a, survivor=family.b)
        family.delete(family.b, survivor=None)
        family.undo("undelete", "--namespace=both", f"--since={family.good_revision + 1}")
        family.check()

        family = Family(plane, "one-by-one", is_cluster_scoped=False)
        family.delete(family.a, survivor=family.b)
        family.delete(family.b, survivor=None)
        family.undo("undelete", family.b.key)
        family.undo("undelete", family.a.key)
        family.check()

        family = Family(plane, "foreground", is_cluster_scoped=True)
        family.delete(family.a, survivor=family.b, cascade="Foreground")
        family.undo("undelete", family.a.key)
        family.check()

        family = Family(plane, "revert", is_cluster_scoped=False)
        family.delete(family.a, survivor=family.b)
        family.undo("revert", *(target.key for target in [family.a, *family.dependents]), f"--to-revision={family.good_revision}")
        family.check()


if __name__ == "__main__":
    main()
