"""Provisions the StorageClass `local`: one directory per PVC, bound to the node that the scheduler chose.

usage: provisioner.py API_URL PKI_DIR VOLUMES_DIR
"""

import http.client
import json
import pathlib
import shutil
import ssl
import sys
import time
import urllib.request

NAME = "lab/local"
PROVISIONED_BY = "pv.kubernetes.io/provisioned-by"
POLL_SECONDS = 0.5

URL, PKI, ROOT = sys.argv[1], pathlib.Path(sys.argv[2]), pathlib.Path(sys.argv[3])
TLS = ssl.create_default_context(cafile=PKI / "ca.crt")
TLS.load_cert_chain(PKI / "admin.crt", PKI / "admin.key")
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=TLS))


def request(method, path, body=None):
    data, headers = body and json.dumps(body).encode(), {"Content-Type": "application/json"}
    with OPENER.open(urllib.request.Request(f"{URL}/api/v1/{path}", data, headers, method=method), timeout=30) as reply:
        return json.load(reply)


def annotation(resource, key):
    return resource["metadata"].get("annotations", {}).get(key)


def provision(claim, name, node):
    path = ROOT / node / name
    path.mkdir(parents=True, exist_ok=True)
    path.chmod(0o777)
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
    spec = {
        "accessModes": claim["spec"]["accessModes"],
        "capacity": claim["spec"]["resources"]["requests"],
        "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
        "local": {"path": str(path)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        "persistentVolumeReclaimPolicy": "Delete",
        "storageClassName": claim["spec"]["storageClassName"],
    }
    metadata = {"name": name, "annotations": {PROVISIONED_BY: NAME}}
    request("POST", "persistentvolumes", {"metadata": metadata, "spec": spec})


def reconcile():
    volumes = {volume["metadata"]["name"]: volume for volume in request("GET", "persistentvolumes")["items"]}
    for claim in request("GET", "persistentvolumeclaims")["items"]:
        name, node = f"pvc-{claim['metadata']['uid']}", annotation(claim, "volume.kubernetes.io/selected-node")
        is_ours = annotation(claim, "volume.kubernetes.io/storage-provisioner") == NAME
        if is_ours and node and name not in volumes and not claim["spec"].get("volumeName"):
            provision(claim, name, node)
    for name, volume in volumes.items():
        state = annotation(volume, PROVISIONED_BY), volume["status"]["phase"], volume["spec"]["persistentVolumeReclaimPolicy"]
        if state == (NAME, "Released", "Delete"):
            for path in ROOT.glob(f"*/{name}"):
                shutil.rmtree(path)
            request("DELETE", f"persistentvolumes/{name}")


while True:
    try:
        reconcile()
    except (OSError, http.client.HTTPException) as error:
        print(error, flush=True)
    time.sleep(POLL_SECONDS)
