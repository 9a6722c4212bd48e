#!/usr/bin/env python3
"""Compares `quorate ctl get --yaml` with `kubectl get`, for every kind that a `kube-apiserver` stores.

The API server has all APIs enabled, but no nodes or controllers, and connects only to a member on loopback.
The script needs `kube-apiserver`, `kubectl` and `openssl` on the PATH, and no root.
"""

import argparse
import base64
import difflib
import json
import sys
from pathlib import Path

from harness.processes import Sandbox
from loopback import WAIT_SECONDS_MAX, ControlPlane

ALL_APIS = [
    "--runtime-config=api/all=true",
    "--feature-gates=AllAlpha=true,AllBeta=true,CBORServingAndStorage=false,UnknownVersionInteroperabilityProxy=false",
]
# The API server stores these in a version that it does not serve, or has no route for them.
UNSERVED = {"CustomResourceDefinition", "APIService", "RangeAllocation"}
# The files in `server/src/yaml/samples`.
SAMPLES = {
    "deployment": "/registry/deployments/shop/web",
    "secret": "/registry/secrets/shop/database",
    "service": "/registry/services/specs/shop/web",
}


def decoded(plane, *arguments):
    """Returns the objects of `get --yaml`, as Kubernetes' own YAML parser reads them."""
    documents = plane.ctl("get", "--yaml", "--show-secrets", *arguments)
    rest = plane.kubectl(
        "patch", "--local", "-f-", "--type=merge", "-p{}", "-ojson", "--show-managed-fields", text=documents
    )
    objects = []
    while rest := rest.lstrip():
        found, end = json.JSONDecoder().raw_decode(rest)
        objects.append(found)
        rest = rest[end:]
    return objects


def create_objects(plane):
    first, later = Path(__file__).with_suffix(".yaml").read_text().split("# Needs the objects above.\n")
    plane.kubectl("apply", "--validate=false", "-f-", text=first)
    plane.kubectl("wait", "--for=condition=Established", "crd/widgets.example.com")
    plane.kubectl("create", "--validate=false", "-f-", text=later)
    status = {"phase": "Running", "startTime": "2026-01-02T03:04:05Z", "conditions": [{"type": "Ready", "status": "True"}]}
    plane.kubectl("-nshop", "patch", "pod/web", "--subresource=status", "--type=merge", "-p", json.dumps({"status": status}))
    plane.kubectl("-nshop", "delete", "configmap/terminating", "--wait=false")


def add_defaults(stored):
    """Adds the fields that the API server does not store, but fills in whenever it reads an object."""
    match stored["kind"]:
        case "Job":
            stored["metadata"].setdefault("labels", stored["spec"]["template"]["metadata"]["labels"])
        case "PersistentVolumeClaim":
            stored["status"].setdefault("phase", "Pending")
        case "StatefulSet":
            for claim in stored["spec"]["volumeClaimTemplates"]:
                claim.update(apiVersion="v1", kind="PersistentVolumeClaim")


def differences(expected, found):
    lines = (json.dumps(it, indent=1, sort_keys=True).splitlines() for it in (expected, found))
    return "\n".join(difflib.unified_diff(*lines, "kubectl", "quorate", lineterm=""))


def compare(plane):
    """Returns the faults, and prints a summary."""
    rows = [line.split() for line in plane.kubectl("api-resources", "--verbs=create,list", "--no-headers").splitlines()]
    plurals = {row[-1]: row[0] for row in rows}
    stored = json.loads(plane.ctl("get", "--prefix", "/registry/", "-wjson"))
    objects = decoded(plane, "--prefix", "/registry/", f"--rev={stored['header']['revision']}")

    # Ask the API server for each kind in the version in which it has stored that kind.
    types = {(it["apiVersion"].rpartition("/"), it["kind"]) for it in objects if it["kind"] not in UNSERVED}
    names = ",".join(f"{plurals[kind]}.{version}.{group}" for (group, _, version), kind in types)
    listed = json.loads(plane.kubectl("get", names, "-A", "-ojson", "--show-managed-fields"))["items"]
    served = {it["metadata"]["uid"]: it for it in listed}

    faults = []
    for kv, found in zip(stored["kvs"], objects, strict=True):
        key = base64.b64decode(kv["key"]).decode()
        value = base64.b64decode(kv["value"])
        if found["kind"] == "RangeAllocation":
            expected = {"apiVersion": "v1", "kind": "RangeAllocation", "metadata": {}, "data": found["data"]}
            expected["range"] = "30000-32767" if key.endswith("ports") else found["range"]
        elif found["kind"] in UNSERVED:
            expected = json.loads(value)
        else:
            expected = served[found["metadata"]["uid"]]
            revision = expected["metadata"].pop("resourceVersion")
            if int(revision) != kv["mod_revision"]:
                (found,) = decoded(plane, key, f"--rev={revision}")
        add_defaults(found)
        if expected != found:
            faults.append(f"{key}:\n{differences(expected, found)}")

    kinds = {it["kind"] for it in objects}
    print(f"compared {len(objects)} objects of {len(kinds)} kinds")
    # Only a kubelet may create the last kind.
    missing = plurals.keys() - kinds - {"PodCertificateRequest"}
    return faults + [f"objects.yaml has no {kind}" for kind in sorted(missing)]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("quorate", help="the binary")
    parser.add_argument("--samples", type=Path, help="also write three stored values into this directory")
    options = parser.parse_args()
    with Sandbox(WAIT_SECONDS_MAX) as sandbox:
        plane = ControlPlane(sandbox, options.quorate)
        plane.api.start(*ALL_APIS)
        create_objects(plane)
        for name, key in SAMPLES.items() if options.samples else ():
            (kv,) = json.loads(plane.ctl("get", key, "-wjson"))["kvs"]
            (options.samples / name).write_bytes(base64.b64decode(kv["value"]))
        faults = compare(plane)
    sys.exit("\n".join(faults) or None)


main()
