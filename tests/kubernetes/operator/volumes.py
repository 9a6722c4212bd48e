"""Reads, copies and creates volumes of the lab, whose nodes share the file system of this machine."""

import contextlib
import json
import pathlib
import shutil
import tempfile

from kube import NAMESPACE, apply, get, kubectl, run, temporary, until


def directory(claim):
    """Returns the directory of a PVC."""
    return pathlib.Path(get("pv", get("pvc", claim)["spec"]["volumeName"])["spec"]["local"]["path"])


def snapshot(source, target):
    """Copies the directory of an idle member, again if a file changed meanwhile."""

    def is_copied():
        shutil.rmtree(target, ignore_errors=True)
        run("cp", "-a", str(source), str(target))
        return run("diff", "-r", str(source), str(target)) == ""

    until(60, f"{source} is copied", is_copied)


def provide(path, namespace, claim, undo):
    """Reserves a directory for a PVC. Like a network volume, it attaches to any node. `undo` deletes the volume."""
    path.mkdir(exist_ok=True)
    path.chmod(0o777)
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "100Mi"},
        "hostPath": {"path": str(path)},
        "storageClassName": "local",
        "claimRef": {"namespace": namespace, "name": claim},
    }
    name = f"{namespace}-{claim}"
    apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
    undo.callback(kubectl, "delete", "pv", name, "--wait=false")


def provide_in_zone(claim: str, zone: str, undo: contextlib.ExitStack) -> None:
    """Reserves a volume for a PVC that, like a cloud's disk, attaches to any node of one zone."""
    path = pathlib.Path(undo.enter_context(tempfile.TemporaryDirectory()))
    provide(path, NAMESPACE, claim, undo)
    in_zone = {"key": "topology.kubernetes.io/zone", "operator": "In", "values": [zone]}
    affinity = {"nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [in_zone]}]}}}
    kubectl("patch", "pv", f"{NAMESPACE}-{claim}", "--type=merge", "-p", json.dumps({"spec": affinity}))


def local(path, node):
    """Returns a static local volume of the class `static`, as a context manager."""
    path.mkdir()
    path.chmod(0o777)
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "100Mi"},
        "local": {"path": str(path)},
        "storageClassName": "static",
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
    }
    return temporary("v1", "PersistentVolume", path.name, spec=spec)


def restored(saved):
    """Returns an object as Velero restores it: without UID, owners, status, and what Kubernetes has assigned."""
    metadata = saved["metadata"]
    annotations = {key: value for key, value in metadata.get("annotations", {}).items() if "kubernetes.io/" not in key}
    metadata = {"name": metadata["name"], "labels": metadata.get("labels", {}), "annotations": annotations}
    if saved["kind"] == "Secret":
        return saved | {"metadata": metadata}
    spec = {key: value for key, value in saved["spec"].items() if key not in ("volumeName", "nodeName", "clusterIPs")}
    if spec.get("clusterIP") != "None":
        spec.pop("clusterIP", None)
    return {"apiVersion": saved["apiVersion"], "kind": saved["kind"], "metadata": metadata, "spec": spec}
