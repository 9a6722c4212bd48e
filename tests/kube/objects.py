#!/usr/bin/env python3
"""Compares `quorate ctl get --yaml` with `kubectl get`, for every kind that a `kube-apiserver` stores.

The API server has all APIs enabled, but no nodes or controllers, and connects only to a member on loopback.
The script needs `kube-apiserver`, `kubectl` and `openssl` on the PATH, and no root.
"""

import argparse
import base64
import contextlib
import difflib
import json
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

START_SECONDS_MAX = 180
# The settings of the developer must not lead to another cluster, nor through a proxy.
ENVIRONMENT = {"PATH": os.environ["PATH"]}
# The API server stores these in a version that it does not serve, or has no route for them.
UNSERVED = {"CustomResourceDefinition", "APIService", "RangeAllocation"}
# The files in `server/src/manifest/samples`.
SAMPLES = {
    "deployment": "/registry/deployments/shop/web",
    "secret": "/registry/secrets/shop/database",
    "service": "/registry/services/specs/shop/web",
}


def run(*command, text=""):
    ended = subprocess.run(command, input=text, capture_output=True, text=True, env=ENVIRONMENT, check=False)
    if ended.returncode != 0:
        raise OSError(f"{command[0]} failed: {ended.stderr}")
    return ended.stdout


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


class ControlPlane:
    def __init__(self, quorate, folder, stack):
        self.quorate = quorate
        self.folder = folder
        self.stack = stack
        client_port, peer_port, api_port = free_ports(3)
        self.endpoint = f"http://127.0.0.1:{client_port}"
        self.spawn(
            quorate,
            f"--data-dir={folder}/member",
            f"--listen-client-urls={self.endpoint}",
            f"--advertise-client-urls={self.endpoint}",
            f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
        )

        token = secrets.token_hex()
        (folder / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        run("openssl", "genrsa", "-out", f"{folder}/signing.key", "2048")
        self.access = [
            f"--server=https://127.0.0.1:{api_port}",
            f"--token={token}",
            f"--certificate-authority={folder}/apiserver.crt",
            f"--cache-dir={folder}/cache",
            "--kubeconfig=/dev/null",
        ]
        self.spawn(
            "kube-apiserver",
            f"--etcd-servers={self.endpoint}",
            f"--secure-port={api_port}",
            f"--cert-dir={folder}",
            f"--token-auth-file={folder}/tokens",
            f"--service-account-key-file={folder}/signing.key",
            f"--service-account-signing-key-file={folder}/signing.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--authorization-mode=RBAC",
            "--runtime-config=api/all=true",
            "--feature-gates=AllAlpha=true,AllBeta=true,CBORServingAndStorage=false,UnknownVersionInteroperabilityProxy=false",
        )

    def spawn(self, *command):
        with open(self.folder / f"{Path(command[0]).name}.log", "wb") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=ENVIRONMENT)
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)

    def kubectl(self, *arguments, text=""):
        return run("kubectl", *self.access, *arguments, text=text)

    def get(self, *arguments):
        return run(self.quorate, "ctl", f"--endpoints={self.endpoint}", "--command-timeout=60s", "get", *arguments)

    def wait_until_ready(self):
        deadline = time.monotonic() + START_SECONDS_MAX
        while True:
            try:
                return self.kubectl("get", "--raw=/readyz")
            except OSError as error:
                if time.monotonic() > deadline:
                    sys.exit(f"{error}\n{(self.folder / 'kube-apiserver.log').read_text()[-3000:]}")
            time.sleep(1)

    def decoded(self, *arguments):
        """Returns the objects of `get --yaml`, as Kubernetes' own YAML parser reads them."""
        documents = self.get("--yaml", "--show-secrets", *arguments)
        rest = self.kubectl(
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
    stored = json.loads(plane.get("--prefix", "/registry/", "-wjson"))
    objects = plane.decoded("--prefix", "/registry/", f"--rev={stored['header']['revision']}")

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
                (found,) = plane.decoded(key, f"--rev={revision}")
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
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        plane = ControlPlane(options.quorate, Path(folder), stack)
        plane.wait_until_ready()
        create_objects(plane)
        for name, key in SAMPLES.items() if options.samples else ():
            (kv,) = json.loads(plane.get(key, "-wjson"))["kvs"]
            (options.samples / name).write_bytes(base64.b64decode(kv["value"]))
        faults = compare(plane)
    sys.exit("\n".join(faults) or None)


main()
