#!/usr/bin/env python3
"""Runs the newest `kube-apiserver` on three members, with our CRDs and charts.

Since Kubernetes 1.37 the API server lists by `RangeStream`. It falls back to `Range` silently, so the script also
checks the members' metrics. Secrets have no watch cache here, so that their lists and watches reach the members.
The script needs `kube-apiserver-newest`, `kubectl`, `helm` and `openssl` on the PATH, and no root.
"""

import argparse
import collections
import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from checking import parse_metrics, total, until
from harness.members import fetch
from harness.processes import Sandbox, require
from loopback import WAIT_SECONDS_MAX, ControlPlane
from model import PAGE, Collection, Json, require_equal

TOP = Path(__file__).resolve().parents[3]
SAMPLES = TOP / "operator" / "manifests"
API_SERVER = "kube-apiserver-newest"
API_SERVER_FLAGS = ["--watch-cache-sizes=secrets#0", "--etcd-compaction-interval=0"]
# The changes of each kind.
CREATIONS = ["ADDED"] * 1000
MIXTURE = ["ADDED", "MODIFIED", "MODIFIED", "DELETED"] * 50
# An object of the samples, a patch of its spec, and words of the refusal.
INVALID: list[tuple[str, Json, str]] = [
    ("qc/store", {"replicas": 10}, "spec.replicas"),
    ("qc/store", {"config": {"heartbeatInterval": "soon"}}, "spec.config.heartbeatInterval"),
    ("qc/store", {"tls": {"mode": "Other"}}, "Unsupported value"),
    ("qc/store", {"storage": {"storageClassName": "other"}}, "the storage class of a cluster cannot change"),
    ("qc/store", {"commonMetadata": {"labels": {"a b": "c"}}}, "a key is a name"),
    ("qbs/nightly", {"target": {"volumeClaim": {"name": "second"}}}, "name exactly one of"),
    ("qu/shop", {"secretName": "other"}, "the Secret of a user cannot change"),
    ("qu/billing", {"exportToNamespace": None}, "exportToNamespace cannot be changed or removed"),
    ("quoratequota/shop", {"clusterRef": {"name": "other"}}, "the cluster of a quota cannot change"),
]


def check_charts(plane: ControlPlane) -> None:
    # The API server warns about deprecated APIs and unknown formats.
    plane.kubectl("create", "--dry-run=server", "--warnings-as-errors", "-f", f"{TOP}/crds")
    place = ["--namespace=charts", "--create-namespace"]
    plane.sandbox.check("helm", "install", "operator", f"{TOP}/charts/quorate-operator", *place)
    established = plane.kubectl("wait", "--for=condition=Established", "--timeout=120s", "-f", f"{TOP}/crds")
    backup = {"schedule": "0 3 * * *", "target": {"volumeClaim": {"name": "backups"}}}
    release = ["shop", f"{TOP}/charts/quorate", *place, f"--set-json=backup={json.dumps(backup)}"]
    plane.sandbox.check("helm", "install", *release)
    plane.sandbox.check("helm", "upgrade", *release, "--set=replicas=5")
    items = json.loads(plane.kubectl("-ncharts", "get", "deployments,qc,qbs", "-ojson"))["items"]
    found = {item["kind"]: item["spec"].get("replicas") for item in items}
    require(found == {"Deployment": 2, "QuorateCluster": 5, "QuorateBackupSchedule": None}, f"the charts created {found}")
    print(f"both charts are installed, and {len(established.splitlines())} CRDs are established")


def check_manifests(plane: ControlPlane) -> None:
    accepted = plane.kubectl("apply", "--validate=strict", "--warnings-as-errors", "-f", str(SAMPLES))
    for name, spec, words in INVALID:
        ended = plane.sandbox.run("kubectl", "patch", name, "--type=merge", "-p", json.dumps({"spec": spec}))
        require(ended.returncode != 0, f"{name} accepted {spec}")
        require(words in ended.stderr, f"the refusal of {spec} lacks {words!r}: {ended.stderr}")
    print(f"{len(accepted.splitlines())} samples are accepted, and {len(INVALID)} invalid changes are refused")


def check_changes(kinds: list[Collection], changes: list[str]) -> None:
    with ThreadPoolExecutor(len(kinds)) as pool:
        list(pool.map(lambda kind: kind.check_changes(changes), kinds))
    objects = sum(len(kind.objects) for kind in kinds)
    print(f"{len(kinds) * len(changes)} events and the lists of {objects} objects agree with the model")


def metrics(plane: ControlPlane) -> collections.Counter[str]:
    """Returns the sum of each series over all members."""
    sums: collections.Counter[str] = collections.Counter()
    for member in plane.members:
        sums.update(parse_metrics(fetch(f"{member.url}/metrics", seconds_max=WAIT_SECONDS_MAX)))
    return sums


def check_streams(plane: ControlPlane, secrets: Collection) -> None:
    before = metrics(plane)
    secrets.check_lists()
    added = metrics(plane) - before
    streams = total(added, "grpc_server_started_total", grpc_method="RangeStream")
    messages = total(added, "grpc_server_msg_sent_total", grpc_method="RangeStream")
    requests = len(range(0, len(secrets.objects), PAGE)) + 1
    summary = f"{requests} list requests caused {streams:.0f} calls of RangeStream with {messages:.0f} messages"
    require(requests <= streams < messages, summary)
    print(summary)


def check_codes(plane: ControlPlane) -> None:
    calls = {}
    for series, count in metrics(plane).items():
        if count and series.startswith("grpc_server_handled_total{"):
            labels = dict(re.findall(r'(\w+)="([^"]*)"', series))
            calls[f"{labels['grpc_method']} {labels['grpc_code']}"] = int(count)
    print(f"the members handled {dict(sorted(calls.items()))}")
    # The API server ends each watch by cancelling it. One list asked for a compacted revision.
    errors = {name: count for name, count in calls.items() if not name.endswith(" OK") and name != "Watch Canceled"}
    require(errors == {"RangeStream OutOfRange": 1}, f"the failed calls are {errors}")


def check_all(plane: ControlPlane) -> None:
    api_server = plane.api.start(*API_SERVER_FLAGS, binary=API_SERVER)
    print(f"kube-apiserver {json.loads(plane.kubectl('get', '--raw=/version'))['gitVersion']} is ready")
    check_charts(plane)
    check_manifests(plane)

    # Write an uncached kind, a cached kind and a custom resource at the same time.
    plane.kubectl("create", "namespace", "model")
    quota = json.loads(plane.kubectl("get", "quoratequota/shop", "-ojson"))
    secrets = Collection(plane, "/api/v1/namespaces/model/secrets", {})
    kinds = [
        secrets,
        Collection(plane, "/api/v1/namespaces/model/configmaps", {}),
        Collection(plane, f"/apis/{quota['apiVersion']}/namespaces/model/quoratequotas", quota),
    ]
    check_changes(kinds, CREATIONS)
    old_pages = {kind: kind.first_page() for kind in kinds}
    old_states = {kind: kind.state() for kind in kinds}
    check_changes(kinds, MIXTURE)
    check_streams(plane, secrets)

    # A new API server fills its caches from the members, and only the members have the history.
    api_server.terminate()
    api_server.wait(WAIT_SECONDS_MAX)
    plane.api.start(*API_SERVER_FLAGS, binary=API_SERVER)
    print("the API server has restarted")
    for kind in kinds:
        kind.connection.close()
        # The first request starts the cache of a custom resource, which responds with 429 until it is filled.
        until(WAIT_SECONDS_MAX, "the cache is filled", lambda kind=kind: kind.request("GET", "?resourceVersion=0"))
        kind.check_lists()
        kind.check_pages(old_pages[kind], old_states[kind])
    require_equal("the resumed watch", secrets.events[len(CREATIONS) :], secrets.watch(old_pages[secrets], len(MIXTURE)))
    check_changes(kinds, MIXTURE)
    check_streams(plane, secrets)

    # The API server must recognize a compacted revision in the error of a stream.
    expired = old_pages[secrets]["metadata"]
    plane.ctl("compaction", str(int(expired["resourceVersion"]) + 1))
    secrets.request("GET", f"?limit={PAGE}&continue={expired['continue']}", status=410)
    check_codes(plane)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("quorate", help="the binary")
    options = parser.parse_args()
    with Sandbox(WAIT_SECONDS_MAX) as sandbox:
        check_all(ControlPlane(sandbox, options.quorate, members=3))


if __name__ == "__main__":
    main()
