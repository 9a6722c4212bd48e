"""Compares the status of every cluster with independent evidence, during all scenarios of suite.py.

One observer runs in the suite's main process. Watches mirror the objects, and report even the briefest warning. Every
few seconds, a round runs the due `probes` and passes the facts to the `checker`. `expected` has each scenario's warnings.

Time counts only while the observer reaches the API server, and the namespace should have an operator of the suite's image.
"""

import collections
import concurrent.futures
import contextlib
import dataclasses
import datetime
import http.client
import json
import math
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator

from . import probes
from .checker import (
    Facts,
    Json,
    Ledger,
    Objects,
    Timers,
    field,
    true_condition,
    warnings_of,
)
from .expected import EXPECTED, WITHOUT_WRITES

ROUND_SECONDS = 5
# The pause after a successful probe of a cluster. A failed probe is repeated in the next round.
PROBE_PAUSE_SECONDS = 15
PROBES_PER_ROUND_MAX = 4
# The successor of a killed operator needs this time to start and to get the Lease.
TAKEOVER_SECONDS = 30
BLIND_SECONDS_MAX = 300

OWNED = "labelSelector=quorate.io/cluster"
OPERATOR = "labelSelector=app.kubernetes.io/name%3Dquorate-operator"
KINDS = ("quorateclusters", "quorateusers", "quoratequotas", "quoratebackups", "quoratebackupschedules")
PATHS = {
    **{kind: f"/apis/quorate.io/v1alpha1/{kind}?" for kind in KINDS},
    **{kind: f"/api/v1/{kind}?{OWNED}" for kind in ("pods", "services", "secrets", "configmaps", "persistentvolumeclaims")},
    "statefulsets": f"/apis/apps/v1/statefulsets?{OWNED}",
    "poddisruptionbudgets": f"/apis/policy/v1/poddisruptionbudgets?{OWNED}",
    "operators": f"/apis/apps/v1/deployments?{OPERATOR}",
    "operator pods": f"/api/v1/pods?{OPERATOR}",
    "events": "/api/v1/events?fieldSelector=type%3DWarning,reportingComponent%3Dquorate-operator",
}


@dataclasses.dataclass
class Tracked:
    """The latest probes of one cluster."""

    timers: Timers = dataclasses.field(default_factory=Timers)
    probed_at: float = -math.inf
    attempts: int = 0
    put_error: str | None = None
    bucket: list[str] | None = None


def runs_image(objects: Objects, image: str) -> bool:
    """Returns whether an operator of this image should run, and no other operator does. A crash excuses nothing."""
    desired = [one["spec"]["template"] for one in objects["operators"].values() if one["spec"]["replicas"]]
    images = {pod["spec"]["containers"][0]["image"] for pod in [*desired, *objects["operator pods"].values()]}
    return bool(desired) and images == {image}


def is_taking_over(objects: Objects) -> bool:
    created = (datetime.datetime.fromisoformat(pod["metadata"]["creationTimestamp"]) for pod in objects["operator pods"].values())
    return any(time.time() < moment.timestamp() + TAKEOVER_SECONDS for moment in created)


class Observer:
    def __init__(self, namespace_prefix: str, image: str, lab: str | None, s3: str | None) -> None:
        self.namespace_prefix = namespace_prefix
        self.image = image
        self.lab = lab if shutil.which("curl") else None
        self.s3 = s3 if shutil.which("curl") else None
        self.stopped = threading.Event()
        # Only the rounds use this field. Its keys are UIDs.
        self.tracked: dict[str, Tracked] = {}
        # The lock guards all further fields.
        self.lock = threading.Lock()
        self.namespaces: dict[str, dict[str, dict[str, Json]]] = collections.defaultdict(lambda: {kind: {} for kind in PATHS})
        self.unwatched = dict.fromkeys(PATHS, "not listed yet")
        self.ledger = Ledger()
        self.counts: collections.Counter[str] = collections.Counter()

    @contextlib.contextmanager
    def running(self, context: str) -> Iterator[None]:
        """Observes during the block. One `kubectl proxy` on a private socket serves all watches, with any kind of login."""
        if not self.lab:
            print("observer: sends no put through Services, because that needs --lab and curl")
        if not self.s3:
            print("observer: compares no forecast with its bucket, because that needs --s3 and curl")
        with tempfile.TemporaryDirectory() as directory:
            path = f"{directory}/api"
            command = ["kubectl", "--context", context, "proxy", f"--unix-socket={path}"]
            with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as proxy:
                try:
                    for resource in PATHS:
                        self.spawn(self.mirror, path, resource)
                    self.spawn(self.run_rounds)
                    yield
                finally:
                    self.stopped.set()
                    proxy.kill()
        with self.lock:
            print(f"observer: {dict(self.counts)}")

    def begin(self, scenario: str) -> None:
        with self.lock:
            self.ledger.running[scenario] = EXPECTED.get(scenario, {})

    def end(self, scenario: str) -> list[str]:
        """Returns all findings of a scenario."""
        with self.lock:
            return self.ledger.end(scenario, time.monotonic())

    def record(self, namespace: str, cluster: str, text: str) -> None:
        self.ledger.findings.append((cluster, f"{time.strftime('%H:%M:%SZ', time.gmtime())} {namespace}/{cluster} {text}"))

    def spawn(self, work: Callable[..., None], *arguments: str) -> None:
        """Starts a thread whose crash fails a scenario."""

        def guarded() -> None:
            try:
                work(*arguments)
            except Exception as error:
                with self.lock:
                    self.record("*", "*", f"is not observed, because the observer has crashed: {error!r}")
                raise

        threading.Thread(target=guarded, daemon=True).start()

    # --- Watches ---------------------------------------------------------------------------------------------------

    def mirror(self, proxy: str, resource: str) -> None:
        # The warnings of the first list are from before this run.
        is_first = True
        while not self.stopped.wait(2):
            try:
                listed = next(probes.read_api(proxy, PATHS[resource]), None)
                with self.lock:
                    self.replace(resource, listed["items"] if listed else [], is_first)
                is_first = False
                if listed:
                    self.watch(proxy, resource, listed["metadata"]["resourceVersion"])
            except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
                with self.lock:
                    self.unwatched[resource] = repr(error)

    def watch(self, proxy: str, resource: str, version: str) -> None:
        path = f"{PATHS[resource]}&watch=true&resourceVersion={version}&timeoutSeconds={probes.WATCH_SECONDS}"
        for change in probes.read_api(proxy, path):
            if change["type"] == "ERROR":
                return
            metadata = change["object"]["metadata"]
            with self.lock:
                if change["type"] == "DELETED":
                    self.namespaces[metadata["namespace"]][resource].pop(metadata["name"], None)
                else:
                    self.store(resource, change["object"])

    def replace(self, resource: str, items: list[Json], is_history: bool) -> None:
        uids = {item["metadata"]["uid"] for item in items}
        for objects in self.namespaces.values():
            objects[resource] = {name: one for name, one in objects[resource].items() if one["metadata"]["uid"] in uids}
        for item in items:
            self.store(resource, item, is_history)
        self.unwatched.pop(resource, None)

    def store(self, resource: str, new: Json, is_history: bool = False) -> None:
        """Keeps an object, and records its new warnings."""
        namespace = new["metadata"]["namespace"]
        name = new["metadata"]["name"]
        if not namespace.startswith(self.namespace_prefix):
            return
        objects = self.namespaces[namespace]
        old = objects[resource].get(name)
        objects[resource][name] = new
        is_known = field(old, "metadata", "resourceVersion") == new["metadata"]["resourceVersion"]
        if is_history or is_known or not runs_image(objects, self.image):
            return
        if resource == "events":
            resource = new["involvedObject"]["kind"].lower() + "s"
            name = new["involvedObject"]["name"]
            warnings = {new["reason"]: f"Warning Event: {new.get('message')}"}
        else:
            warnings = {reason: text for reason, text in warnings_of(new).items() if reason not in warnings_of(old)}

        # A pass that overlaps the deletion of its object may fail.
        subject = objects[resource].get(name) if resource in KINDS else None
        if not subject or "deletionTimestamp" in subject["metadata"]:
            return
        cluster = field(subject, "spec", "clusterRef", "name") or name
        for reason, text in warnings.items():
            if not self.ledger.is_expected(cluster, reason, time.monotonic()):
                self.record(namespace, cluster, f"has the unexpected warning {reason} on {resource}/{name}: {text}")

    # --- Rounds ----------------------------------------------------------------------------------------------------

    def run_rounds(self) -> None:
        last_round = last_sight = time.monotonic()
        while not self.stopped.wait(ROUND_SECONDS):
            self.run_probes()
            with self.lock:
                now = time.monotonic()
                self.counts["blind rounds" if self.unwatched else "rounds"] += 1
                if not self.unwatched:
                    last_sight = now
                elif now > last_sight + BLIND_SECONDS_MAX:
                    self.record("*", "*", f"was not observed for {BLIND_SECONDS_MAX} s: {self.unwatched}")
                    last_sight = now
                self.check(now - last_round)
                last_round = now

    def clusters(self) -> dict[str, Json]:
        """Returns the living clusters by UID. Without the API server there are none, so all timers restart."""
        found = [one for objects in self.namespaces.values() for one in objects["quorateclusters"].values()]
        living = {one["metadata"]["uid"]: one for one in found if "deletionTimestamp" not in one["metadata"]}
        return {} if self.unwatched else living

    def check(self, elapsed_seconds: float) -> None:
        clusters = self.clusters()
        self.tracked = {uid: self.tracked.get(uid) or Tracked() for uid in clusters}
        for uid, tracked in self.tracked.items():
            metadata = clusters[uid]["metadata"]
            objects = self.namespaces[metadata["namespace"]]
            is_counted = runs_image(objects, self.image) and not is_taking_over(objects)
            self.counts["checks" if is_counted else "checks without the operator"] += 1
            facts = Facts(clusters[uid], objects, tracked.put_error, tracked.bucket)
            for text in tracked.timers.advance(facts, elapsed_seconds if is_counted else 0):
                self.record(metadata["namespace"], metadata["name"], text)

    def run_probes(self) -> None:
        """Probes the failing clusters first, and then the clusters with the oldest probes."""
        with self.lock:
            clusters = self.clusters()
        stale = time.monotonic() - PROBE_PAUSE_SECONDS
        due = [uid for uid, one in self.tracked.items() if uid in clusters and (one.put_error or one.probed_at < stale)]
        due.sort(key=lambda uid: (not self.tracked[uid].put_error, self.tracked[uid].probed_at))
        with concurrent.futures.ThreadPoolExecutor(PROBES_PER_ROUND_MAX) as threads:
            list(threads.map(lambda uid: self.probe(clusters[uid], self.tracked[uid]), due[:PROBES_PER_ROUND_MAX]))

    def probe(self, cluster: Json, tracked: Tracked) -> None:
        tracked.probed_at = time.monotonic()
        tracked.attempts += 1
        tracked.put_error = self.put(cluster, tracked.attempts) if true_condition(cluster, "Available") else None
        tracked.bucket = None
        s3 = field(cluster, "spec", "bootstrap", "fromNewest", "target", "s3")
        if self.s3 and field(s3, "endpoint") == self.s3 and true_condition(cluster, "Recoverable"):
            tracked.bucket = probes.list_bucket(s3)
            with self.lock:
                self.counts["failed listings" if tracked.bucket is None else "listings"] += 1

    def put(self, cluster: Json, attempt: int) -> str | None:
        name = cluster["metadata"]["name"]
        has_tls = field(cluster, "status", "security", "endpoint")
        with self.lock:
            objects = self.namespaces[cluster["metadata"]["namespace"]]
            address = field(objects["services"].get(name), "spec", "clusterIP")
            root = objects["secrets"].get(f"{name}-root") if has_tls else None
            may_write = WITHOUT_WRITES.isdisjoint(self.ledger.running)
        nodes = [member["node"] for member in field(cluster, "status", "members") or [] if member.get("node")]
        # The checker reports a missing Service or Secret.
        lacks_login = has_tls and not field(root, "data")
        if not (self.lab and address and nodes) or lacks_login:
            return None
        # The nodes take turns, so one dead node cannot fail all attempts.
        on_node = [self.lab, "exec", nodes[attempt % len(nodes)].removeprefix("node")]
        error = probes.put(on_node, f"[{address}]:2379" if ":" in address else f"{address}:2379", root, may_write)
        with self.lock:
            self.counts["failed puts" if error else "puts"] += 1
        return error
