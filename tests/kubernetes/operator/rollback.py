"""The scenarios of suite.py for a disk that returns from a volume snapshot."""

import contextlib
import json
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import volumes
from kube import (
    check,
    claims,
    follow,
    kubectl,
    patch,
    pods,
    ready,
    reported,
    run,
    until,
)


def etcdctl(name: str, *arguments: str) -> str:
    return kubectl("exec", f"{name}-0", "--", "etcdctl", "--command-timeout=30s", *arguments)


def keys(name: str) -> list[str]:
    return etcdctl(name, "get", "", "--prefix", "--keys-only").split()


def discard(pod: str) -> None:
    kubectl("delete", f"pvc/data-{pod}", f"pod/{pod}", "--wait=false")


def roll_back(name: str, replicas: int) -> dict[str, str]:
    """Grows a single member, hibernates the cluster, and puts the first disk back. Returns the intact PVCs."""
    disk = volumes.directory(f"data-{name}-0")
    with tempfile.TemporaryDirectory() as temporary:
        snapshot = Path(temporary) / "snapshot"
        etcdctl(name, "put", "earlier", "")
        volumes.snapshot(disk, snapshot)
        patch(name, {"replicas": replicas})
        ready(name)
        etcdctl(name, "put", "later", "")
        patch(name, {"hibernated": True})
        until(60, "no pod is left", lambda: not pods(name))
        run("find", str(disk), "-mindepth", "1", "-delete")
        run("cp", "-a", f"{snapshot}/.", str(disk))
    return {claim: uid for claim, uid in claims(name).items() if claim != f"data-{name}-0"}


def keep_down(intact: dict[str, str]) -> dict[Path, str]:
    """Keeps members from starting by a newer format, which is no reason to replace them. Returns the original files."""
    identities = {path: path.read_text() for claim in intact for path in volumes.directory(claim).rglob("identity.json")}
    for path, text in identities.items():
        path.write_text(json.dumps(json.loads(text) | {"format": 999}))
    return identities


@contextlib.contextmanager
def down(intact: dict[str, str]) -> Iterator[None]:
    identities = keep_down(intact)
    yield
    for path, text in identities.items():
        path.write_text(text)
    kubectl("delete", "pod", *(claim.removeprefix("data-") for claim in intact), "--wait=false")


def wake(name: str, intact: dict[str, str]) -> None:
    patch(name, {"hibernated": False})
    try:
        message = reported(name, "DiskRolledBack", 30)
    finally:
        check(intact.items() <= claims(name).items(), "an intact PVC was deleted")
    check(all(claim in message for claim in intact), f"the status lacks a PVC: {message}")


class RollbackScenarios:
    def rolled_back_disk(self: Any) -> None:
        """A disk from before the cluster grew costs no intact PVC, even while their pods are down."""
        with self.cluster("regrown", 1) as name:
            intact = roll_back(name, 3)
            former = claims(name)
            with down(intact):
                wake(name, intact)
            until(60, "the intact members serve", lambda: kubectl("exec", f"{name}-1", "--", "etcdctl", "get", "later"))
            # The intact members reveal the rollback, so the first member exits with 24, and the operator replaces it.
            until(90, "the member is replaced", lambda: len(claims(name)) == 3 and claims(name) != former)
            ready(name)
            check(intact.items() <= claims(name).items(), "the repair deleted an intact PVC")
            check(keys(name) == ["earlier", "later"], "a write is gone")

    def keep_newer_disk(self: Any) -> None:
        """After the rollback of one of two disks, the status leads to the newer data."""
        with self.cluster("newer", 1) as name:
            roll_back(name, 2)
            patch(name, {"hibernated": False})
            offer = until(60, "a recovery is offered", lambda: re.search("`.*recover-quorum.*`", reported(name, "QuorumLost")))
            follow(offer[0])
            ready(name)
            check(keys(name) == ["earlier", "later"], "a write is gone")

    def keep_older_disk(self: Any) -> None:
        """After the rollback of one of two disks, a user can give up the newer data of a member that stays down."""
        with self.cluster("older", 1) as name:
            intact = roll_back(name, 2)
            keep_down(intact)
            wake(name, intact)
            discard(f"{name}-1")
            ready(name)
            check(keys(name) == ["earlier"], "the keys differ from the snapshot")
