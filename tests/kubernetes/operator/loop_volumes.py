"""A StorageClass whose file systems really have the size of their PVCs, and grow while they are mounted.

Each volume is an XFS in a sparse file on a loop device of this machine, whose mounts the lab's nodes share. So this needs
root and xfsprogs. A mounted ext4 grows only with CAP_SYS_RESOURCE, which a sandbox may withhold.
"""

import contextlib
import json
import os
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from kube import NAMESPACE, Failure, apply, get, kubectl, run, temporary

CLASS = "loop"
POLL_SECONDS = 3
# On a busy machine, a single call of kubectl may fail.
FAILURES_MAX = 5
UNITS = {"Ki": 1 << 10, "Mi": 1 << 20, "Gi": 1 << 30, "Ti": 1 << 40}


def size_bytes(quantity: str) -> int:
    """Reads a whole number with a binary unit, or without a unit."""
    return int(quantity[:-2]) * UNITS[quantity[-2:]] if quantity[-2:] in UNITS else int(quantity)


@dataclass
class Volume:
    """A mounted file system, with the PersistentVolume of the same name as its directory."""

    directory: Path
    device: str
    size: str

    @classmethod
    def create(cls, directory: Path, size: str) -> Self:
        image = directory.with_suffix(".img")
        image.touch()
        os.truncate(image, size_bytes(size))
        run("mkfs.xfs", "-q", str(image))
        device = run("losetup", "--find", "--show", str(image)).strip()
        directory.mkdir()
        run("mount", device, str(directory))
        directory.chmod(0o777)
        return cls(directory, device, size)

    def expand(self, size: str) -> None:
        os.truncate(self.directory.with_suffix(".img"), size_bytes(size))
        run("losetup", "--set-capacity", self.device)
        run("xfs_growfs", str(self.directory))
        self.size = size

    def remove(self) -> None:
        """A pod may still have the file system mounted. The kernel then frees the device after that pod."""
        run("umount", "--lazy", str(self.directory))
        run("losetup", "--detach", self.device)
        self.directory.with_suffix(".img").unlink()
        kubectl("delete", "pv", self.directory.name, "--ignore-not-found", "--wait=false")


class Driver:
    """Does the work of a storage driver for the PVCs of CLASS."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.volumes: dict[str, Volume] = {}
        self.error: Exception | None = None

    def check(self) -> None:
        """Fails if the driver has stopped, so that the operator is not blamed for a volume that never grows."""
        if self.error:
            raise RuntimeError(f"the storage driver of the test has failed: {self.error}")

    def file_system_bytes(self, claim: dict[str, Any]) -> int:
        return shutil.disk_usage(self.volumes[claim["metadata"]["uid"]].directory).total

    def serve(self, stop: threading.Event) -> None:
        failures = 0
        while not self.error and not stop.wait(POLL_SECONDS):
            try:
                self.reconcile()
                failures = 0
            except (Failure, OSError, subprocess.TimeoutExpired) as error:
                failures += 1
                self.error = error if failures >= FAILURES_MAX else None

    def reconcile(self) -> None:
        found = [claim for claim in get("pvc")["items"] if claim["spec"].get("storageClassName") == CLASS]
        claims = {claim["metadata"]["uid"]: claim for claim in found}
        for uid in self.volumes.keys() - claims.keys():
            self.volumes.pop(uid).remove()
        for uid, claim in claims.items():
            size = claim["spec"]["resources"]["requests"]["storage"]
            if uid not in self.volumes:
                self.volumes[uid] = Volume.create(self.root / f"loop-{uid}", size)
            volume = self.volumes[uid]
            if claim["status"].get("phase") != "Bound":
                self.provide(claim, volume)
            elif size_bytes(size) > size_bytes(claim["status"]["capacity"]["storage"]):
                if size_bytes(size) > size_bytes(volume.size):
                    volume.expand(size)
                capacity = {"capacity": {"storage": size}}
                kubectl("patch", "pv", volume.directory.name, "-p", json.dumps({"spec": capacity}))
                kubectl("patch", "pvc", claim["metadata"]["name"], "--subresource=status", "-p", json.dumps({"status": capacity}))

    def provide(self, claim: dict[str, Any], volume: Volume) -> None:
        name, uid = claim["metadata"]["name"], claim["metadata"]["uid"]
        directory, size = volume.directory, volume.size
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": size},
            "hostPath": {"path": str(directory)},
            "storageClassName": CLASS,
            "claimRef": {"namespace": NAMESPACE, "name": name, "uid": uid},
        }
        apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": directory.name}, "spec": spec})


def allow_expansion(is_allowed: bool) -> None:
    """Without the permission of the StorageClass, the API server refuses a larger request."""
    kubectl("patch", "storageclass", CLASS, "-p", json.dumps({"allowVolumeExpansion": is_allowed}))


@contextlib.contextmanager
def loop_class() -> Iterator[Driver]:
    """Offers the StorageClass during the block, and then removes all its volumes."""
    fields = {"provisioner": "tests/loop", "allowVolumeExpansion": True}
    with tempfile.TemporaryDirectory() as root, temporary("storage.k8s.io/v1", "StorageClass", CLASS, **fields):
        driver, stop = Driver(Path(root)), threading.Event()
        thread = threading.Thread(target=driver.serve, args=[stop])
        thread.start()
        try:
            yield driver
        finally:
            stop.set()
            thread.join()
            for volume in driver.volumes.values():
                volume.remove()
