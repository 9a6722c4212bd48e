"""The scenarios of suite.py for `storage.maxSize`. They write from this machine, so they need the lab.

GROWTH_MAX_SIZE is the size up to which `grow_volumes` grows, a power of two such as `16Gi`. Each volume then takes about a fifth of that
size on this machine's disk.
"""

import base64
import contextlib
import http.client
import json
import os
import signal
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from kube import (
    Failure,
    annotate,
    apply,
    check,
    cluster,
    conditions,
    get,
    kubectl,
    patch,
    pods,
    ready,
    until,
    url_host,
)
from loop_volumes import CLASS, Driver, allow_expansion, loop_class, size_bytes
from security import changes_operator, helm, image_spec, released_chart, roll
from successors import archived_cluster, has_metric, lose, put_archived
from upgrades import last_commit

MAX_SIZE = os.environ.get("GROWTH_MAX_SIZE", "4Gi")
MIB = 1 << 20
VALUE_BYTES = 400_000
# The size of the values that are written while the scenario waits, which must not fill the store.
WAITING_VALUE_BYTES = 5_000
TINY_KEYS = 64
# A write is repeated for this long, as a client does while the members elect a leader.
WRITE_SECONDS_MAX = 60
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


class Writer:
    """Adds compressible, random and tiny values through the members' JSON gateway. It never overwrites a key."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.host = ""
        self.rounds = 0
        self.repeats = 0
        self.longest_seconds = 0.0

    def call(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Sends a request, and tries other members if one is unavailable. A refusal, as of a full store, fails at once."""
        data, start = json.dumps(body).encode(), time.monotonic()
        while True:
            self.host = self.host or until(30, "a member is ready", self.ready_host)
            try:
                with WITHOUT_PROXY.open(f"http://{self.host}:2379/v3/{path}", data, timeout=20) as response:
                    self.longest_seconds = max(self.longest_seconds, time.monotonic() - start)
                    return dict(json.load(response))
            except (OSError, http.client.HTTPException) as error:
                words, is_refused = repr(error), False
                if isinstance(error, urllib.error.HTTPError):
                    words = error.read().decode()
                    is_refused = error.code < 500 and error.code != http.HTTPStatus.REQUEST_TIMEOUT
            if is_refused or "space" in words or time.monotonic() > start + WRITE_SECONDS_MAX:
                raise Failure(f"{path} failed on {self.host} in round {self.rounds}: {words}; {describe(self.name)}")
            self.host = ""
            self.repeats += 1

    def ready_host(self) -> str | None:
        for pod in pods(self.name).values():
            is_ready = any(container["ready"] for container in pod["status"].get("containerStatuses", []))
            if is_ready and "deletionTimestamp" not in pod["metadata"]:
                return url_host(pod)
        return None

    def sizes(self) -> tuple[int, int]:
        """Returns the stored bytes, and the quota that counts now."""
        status = self.call("maintenance/status", {})
        return int(status.get("dbSizeInUse", 0)), int(status["dbSizeQuota"])

    def write(self, value_bytes: int) -> None:
        """Writes one transaction with a compressible and a random value of this size, and with tiny values."""
        values = {"text": b"spec: {replicas: 3}\n" * (value_bytes // 20), "random": os.urandom(value_bytes)}
        values |= {f"tiny/{number}": b"1" for number in range(TINY_KEYS)}
        puts = [{"key": encoded(f"data/{self.rounds}/{key}".encode()), "value": encoded(value)} for key, value in values.items()]
        self.call("kv/txn", {"success": [{"requestPut": put} for put in puts]})
        self.rounds += 1

    def fill(self, stored_bytes: float) -> None:
        while self.sizes()[0] < stored_bytes:
            self.write(VALUE_BYTES)

    def check_keys(self) -> None:
        found = self.call("kv/range", {"key": encoded(b"data/"), "rangeEnd": encoded(b"data0"), "countOnly": True})
        expected = self.rounds * (TINY_KEYS + 2)
        check(int(found.get("count", 0)) == expected, f"{self.name} has {found.get('count')} keys instead of {expected}")


def pvcs(name: str) -> list[dict[str, Any]]:
    return list(get("pvc", "", "-l", f"quorate.io/cluster={name}")["items"])


def describe(name: str) -> str:
    """Returns everything that a failed check needs."""
    status = get("qc", name).get("status", {})
    sizes = {
        claim["metadata"]["name"]: (claim["spec"]["resources"]["requests"], claim["status"].get("capacity")) for claim in pvcs(name)
    }
    told = {one["type"]: one["message"] for one in status.get("conditions", []) if one["type"] in ("Ready", "StorageLimited")}
    return f"storage {status.get('storage')}, quota {status.get('quotaBytes')}, requests and capacities {sizes}, conditions {told}"


def await_limit(name: str, reason: str | None) -> None:
    """Waits until the condition StorageLimited has this reason, or is gone, and its metric agrees."""

    def is_reported() -> bool:
        check(conditions(name).get("StorageLimited", {}).get("reason") == reason, describe(name))
        return has_metric("quorate_cluster_storage_limited", name, int(reason is not None))

    until(90, f"StorageLimited is {reason}, also in the operator's metric", is_reported)


def containers(name: str) -> dict[str, str]:
    return {key: pod["status"]["containerStatuses"][0]["containerID"] for key, pod in pods(name).items()}


def kill(container_id: str) -> None:
    """Kills the processes of one container, which thus cannot transfer its leadership."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if container_id.split("://")[1] in (process / "cgroup").read_text():
                os.kill(int(process.name), signal.SIGKILL)
                found.append(process)
    check(found, f"no process of this machine runs in the container {container_id}")


class Growth:
    """A cluster that grows, with the server processes that must survive it."""

    def __init__(self, name: str, driver: Driver) -> None:
        self.name = name
        self.driver = driver
        self.writer = Writer(name)
        self.expected = containers(name)

    def keep_writing(self) -> None:
        """Writes within `until`, which would take a Failure for a condition that does not hold yet."""
        try:
            self.writer.write(WAITING_VALUE_BYTES)
        except Failure as error:
            raise RuntimeError(error) from error

    @contextlib.contextmanager
    def restarting(self, pod: str) -> Iterator[None]:
        """Accepts the restart of one pod, which the block asks for."""
        yield
        before = self.expected[pod]

        def is_new() -> bool:
            self.keep_writing()
            statuses = pods(self.name).get(pod, {}).get("status", {}).get("containerStatuses", [])
            check(any(one["ready"] and one["containerID"] != before for one in statuses), describe(self.name))
            return True

        until(300, f"{pod} serves again", is_new)
        ready(self.name)
        self.expected[pod] = containers(self.name)[pod]

    def await_size(self, size: int) -> None:
        """Waits until all file systems have this size, and the quota has followed."""

        def has_grown() -> bool:
            self.driver.check()
            self.keep_writing()
            claims = pvcs(self.name)
            check(all(size_bytes(claim["status"]["capacity"]["storage"]) == size for claim in claims), describe(self.name))
            real = [self.driver.file_system_bytes(claim) for claim in claims]
            check(min(real) > 0.85 * size, f"the file systems have {real} bytes")
            # The status has the lowest quota of all members.
            quota = get("qc", self.name)["status"]["quotaBytes"]
            check(size_bytes(quota) > size // 5 - MIB, f"a member has a quota of {quota}; {describe(self.name)}")
            return True

        until(120, f"the volumes have {size // MIB} MiB, with their quota", has_grown)
        found = containers(self.name)
        check(found == self.expected, f"a member has restarted unasked: {self.expected} became {found}")
        print(f"    volumes of {size // MIB} MiB; stored bytes and quota: {self.writer.sizes()}")
        print(f"    {self.writer.rounds} transactions, {self.writer.repeats} repeated calls, longest {self.writer.longest_seconds:.1f} s")

    def meet_faults(self, quota: int) -> None:
        """Fills the store to 80 % while the expansion is refused. On the way, the leader dies and a member is replaced."""
        allow_expansion(False)
        self.writer.fill(0.55 * quota)
        await_limit(self.name, "ExpansionRefused")
        leader = ready(self.name)["leader"]
        with self.restarting(leader):
            kill(self.expected[leader])
            self.writer.fill(0.8 * quota)
        member = next(member for member in ready(self.name)["members"] if member["name"] != leader)
        with self.restarting(member["name"]):
            annotate(self.name, "replace-member", member["id"])
        size = get("pvc", f"data-{member['name']}")["status"]["capacity"]["storage"]
        check(size == "2Gi", f"the new member did not get the grown size: {describe(self.name)}")


def go_back(suite: Any, writer: Writer) -> None:
    """Takes the members and then the operator back to the last release, as docs/upgrades.md says."""
    name = writer.name
    status = ready(name)
    size, quota = status["storage"]["size"], status["quotaBytes"]
    quota_bytes = writer.sizes()[1]
    patch(name, {"storage": {"size": size, "maxSize": None}, "config": {"quotaBytes": quota}})
    ready(name, 400)
    roll(name, {"image": image_spec(suite.last_image)})
    with tempfile.TemporaryDirectory() as old, contextlib.ExitStack() as undo:
        undo.callback(suite.install)
        changes_operator(name, lambda: helm("upgrade", *released_chart(last_commit(), suite.last_image, old)))
        stored, found = writer.sizes()
        check(found == quota_bytes, f"the quota was {quota_bytes}, and is {found} in the last release; {describe(name)}")
        writer.fill(stored + MIB)
        writer.check_keys()
        requests = {claim["spec"]["resources"]["requests"]["storage"] for claim in pvcs(name)}
        check(requests == {size}, f"the last release has changed a request of {size}: {describe(name)}")


class MaxSizeScenarios:
    def grow_volumes(self: Any) -> None:
        """Volumes grow from 1Gi under load, through a refusal and two lost members. No write fails, and no pod restarts."""
        name, size, max_size = "swelling", size_bytes("1Gi"), size_bytes(MAX_SIZE)
        check(max_size > size and max_size.bit_count() == 1, f"GROWTH_MAX_SIZE is {MAX_SIZE}, but must be 2Gi, 4Gi, 8Gi or so on")
        storage = {"size": "1Gi", "maxSize": MAX_SIZE, "storageClassName": CLASS, "onDelete": "Delete"}
        with loop_class() as driver, self.cluster(name, storage=storage):
            growth = Growth(name, driver)
            writer = growth.writer
            growth.await_size(size)
            while size < max_size:
                quota = writer.sizes()[1]
                if size == size_bytes("1Gi"):
                    with self.writes(name, flags=["--writers=1"]):
                        growth.meet_faults(quota)
                with self.writes(name, flags=["--writers=1"]):
                    allow_expansion(True)
                    writer.fill(0.55 * quota)
                    size *= 2
                    growth.await_size(size)
                    await_limit(name, None)

            writer.fill(0.55 * writer.sizes()[1])
            await_limit(name, "MaxSizeReached")
            growth.await_size(max_size)
            writer.check_keys()
            spec = get("qc", name)["spec"]
            check(spec["storage"]["size"] == "1Gi" and "quotaBytes" not in spec["config"], f"the spec has changed: {spec}")
            if self.last_image:
                go_back(self, writer)

    def grown_restore(self: Any) -> None:
        """A backup that has outgrown `storage.size` gets larger PVCs, in a new cluster and in a restore in place."""
        small = {"size": "100Mi", "maxSize": "1Gi", "onDelete": "Delete"}
        with self.cluster("outgrown", 1, storage={"size": "1Gi", "onDelete": "Delete"}) as name:
            source = Writer(name)
            # 100Mi have a quota of 20Mi, and 200Mi hold this data below half of theirs.
            source.fill(17 * MIB)
            bootstrap = self.save(name)

        def check_restored(name: str, prefix: str) -> None:
            sizes = [claim["status"]["capacity"]["storage"] for claim in pvcs(name) if claim["metadata"]["name"].startswith(prefix)]
            check(sizes == ["200Mi"] * 2, f"the restored cluster has {describe(name)}")
            writer = Writer(name)
            check(writer.sizes()[1] == 40 * MIB, f"the quota does not fit the volumes: {describe(name)}")
            writer.rounds = source.rounds
            writer.fill(writer.sizes()[0] + 1)
            writer.check_keys()

        with self.cluster("outgrown-new", 2, storage=small, bootstrap=bootstrap) as name:
            check_restored(name, "data-")
        with self.cluster("outgrown-same", 2, storage=small) as name:
            former = ready(name)["clusterID"]
            annotate(name, "restore", json.dumps({"replaces": former} | bootstrap["fromBackup"]))

            def is_restored() -> bool:
                restore = get("qc", name)["status"].get("restore", {})
                check(restore.get("phase") == "Complete", f"{restore}; {describe(name)}")
                return True

            until(120, "the restore is complete", is_restored)
            ready(name)
            check_restored(name, "restored")
            kubectl("delete", "pvc", "-l", f"quorate.io/former-cluster={former}")
        kubectl("delete", "qb", bootstrap["fromBackup"]["backupRef"]["name"])

    def grown_return(self: Any) -> None:
        """A lost cluster has outgrown its manifest. Its return by `fromNewest` waits for a quota that fits, and gets a larger PVC."""
        check(self.s3, "this scenario needs --s3")
        name = "regrown"
        target = self.target(name)
        bootstrap = {"fromNewest": {"target": target}}
        writer = Writer(name)
        with archived_cluster(name, target, bootstrap=bootstrap, storage={"size": "1Gi"}):
            # The archive's snapshot is then of an empty store, so only its chunks tell the size of the data.
            put_archived(name, "red")
            writer.fill(25 * MIB)
            put_archived(name, "green")

        def names_the_field() -> bool:
            message = conditions(name).get("Ready", {}).get("message", "")
            check("config.quotaBytes" in message, describe(name))
            return True

        small = {"size": "100Mi", "maxSize": "1Gi"}
        apply(cluster(name, 1, bootstrap=bootstrap, storage=small, config={"quotaBytes": "20Mi"}))
        try:
            until(180, "the restore waits, and names the field to raise", names_the_field)
            check(f"{name}-0" not in pods(name), f"a member has started although the data does not fit: {describe(name)}")
            patch(name, {"config": {"quotaBytes": None}})
            ready(name, 180)
            size_min = min(size_bytes(claim["status"]["capacity"]["storage"]) for claim in pvcs(name))
            check(size_min >= 5 * 25 * MIB, f"the PVC is too small for a quota that holds the data: {describe(name)}")
            writer.host = ""
            writer.fill(writer.sizes()[0] + MIB)
            writer.check_keys()
        finally:
            lose(name)
