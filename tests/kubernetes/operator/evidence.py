"""The scenarios of suite.py for a status that rests on fresh evidence.

The observer enforces the stated times. Each wait here lasts longer, so that a false status becomes a finding.
"""

import contextlib
import json
import re
import time
from collections.abc import Callable, Iterator
from typing import Any

from backups import change, condition
from continuous import keys
from kube import (
    Failure,
    apply,
    check,
    conditions,
    get,
    kubectl,
    patch,
    ready,
    uids,
    until,
)
from observer.checker import FORECAST_SECONDS_MAX, OBJECT_SECONDS_MAX, warnings_of
from quotas import quota
from security import AUTH, TLS, manifest
from status import statuses
from successors import archived_cluster, has_metric

# The observer needs this time for its first probe and its last round.
MARGIN_SECONDS = 30
# An operator is idle once it has not changed the cluster for this time.
SETTLE_SECONDS = 20


@contextlib.contextmanager
def deadlines() -> Iterator[Callable[[int, str, Callable[[], object]], None]]:
    """Yields a wait whose failure is raised after the block, so that one false status hides no other."""
    failures: list[str] = []

    def within(seconds: int, what: str, holds: Callable[[], object]) -> None:
        try:
            # `until` triples its time.
            until((seconds + MARGIN_SECONDS) // 3, what, holds)
        except Failure as error:
            failures.append(str(error))

    try:
        yield within
    except Failure as error:
        failures.append(str(error))
    check(not failures, "; ".join(failures))


def settle(name: str) -> None:
    """Waits for the last pass, which would notice the next change by chance."""

    def is_unchanged() -> bool:
        before = get("qc", name)
        time.sleep(SETTLE_SECONDS)
        return bool(get("qc", name) == before)

    until(60, f"{name} is idle", is_unchanged)


class EvidenceScenarios:
    def lost_objects(self: Any) -> None:
        """With 20 users, the deleted Secret of a user returns within 90 s. So do the quotas, also before a member restarts."""
        name = "crowd"
        users = [f"{name}-user-{number:02}" for number in range(20)]
        items = [manifest("QuorateUser", user, name, secretName=user) for user in users]
        with self.cluster(name, 1, tls=TLS, auth=AUTH), contextlib.ExitStack() as undo, deadlines() as within:
            undo.callback(kubectl, "delete", "--ignore-not-found", f"qq/{name}", *(f"qu/{user}" for user in users))
            apply({"apiVersion": "v1", "kind": "List", "items": items})
            kubectl("wait", "--for=condition=Ready", "--timeout=180s", "qu", *users, timeout=200)
            settle(name)
            # A poll of one Secret after the other reaches the last name last.
            kubectl("delete", "secret", users[-1])
            within(OBJECT_SECONDS_MAX, "the Secret returns", lambda: get("secret", users[-1]))

            quota(name, name, keys=1)
            kubectl("wait", "--for=condition=Enforced", "--timeout=110s", f"qq/{name}")
            kubectl("delete", "configmap", f"{name}-quotas")
            within(OBJECT_SECONDS_MAX, "the ConfigMap returns", lambda: get("configmap", f"{name}-quotas"))

            # A kubelet mounts the file only if it exists at the start of the pod.
            former = uids(name)
            kubectl("delete", "configmap", f"{name}-quotas")
            kubectl("delete", "pod", f"{name}-0", "--wait=false")
            until(30, "the pod has a successor", lambda: uids(name) not in ({}, former))
            check(kubectl("get", "configmap", f"{name}-quotas", "--ignore-not-found"), "the member starts without its quotas")
            ready(name)

    def quiet_scaling(self: Any) -> None:
        """A cluster grows from one member to three and shrinks again, in the phase `Scaling` and without a warning."""
        name = "elastic"
        with self.cluster(name, 1):
            ways = {}
            for replicas in (3, 1):
                with statuses(name) as seen:
                    patch(name, {"replicas": replicas})
                    check(len(ready(name)["members"]) == replicas, f"the cluster does not have {replicas} members")
                ways[replicas] = seen
        for replicas, seen in ways.items():
            phases = {status["phase"] for status in seen}
            warnings = {reason for status in seen for reason in warnings_of({"status": status})}
            check("Scaling" in phases and not warnings, f"scaling to {replicas} has the phases {phases}, and warns of {warnings}")

    def small_volume(self: Any) -> None:
        """`storage.size` grows, but the volume stays. `SmallStorage` stays too, and names the real size."""
        name = "cramped"

        def names_real_size() -> bool:
            return bool(re.search(r"\b1Gi", conditions(name).get("SmallStorage", {}).get("message", "")))

        storage = {"size": "1Gi", "onDelete": "Delete"}
        with self.cluster(name, 1, storage=storage, config={"quotaBytes": "2Gi"}), deadlines() as within:
            within(OBJECT_SECONDS_MAX, "SmallStorage begins", names_real_size)
            # The lab accepts the request, and expands no volume.
            patch(name, {"storage": {"size": "10Gi"}})
            until(30, "the PVC requests more", lambda: "10Gi" in json.dumps(get("pvc", f"data-{name}-0")["spec"]))
            ready(name)
            settle(name)
            within(OBJECT_SECONDS_MAX, "SmallStorage still names 1Gi", names_real_size)

            expanded = json.dumps({"status": {"capacity": {"storage": "10Gi"}}})
            kubectl("patch", "pvc", f"data-{name}-0", "--subresource=status", "-p", expanded)
            within(OBJECT_SECONDS_MAX, "the expansion ends SmallStorage", lambda: "SmallStorage" not in conditions(name))

    def fresh_forecast(self: Any) -> None:
        """The forecast follows 1,600 archived keys. `Recoverable` is true only while the schedule runs."""
        check(self.s3, "this scenario needs --s3")
        name = "foreseen"
        target = self.target(name)

        def recoverable_is(expected: bool) -> bool:
            found = conditions(name).get("Recoverable", {})
            check(found.get("status") == str(expected), f"it has {found}")
            return has_metric("quorate_cluster_recoverable", name, int(expected))

        def forecasts(revision: int) -> bool:
            found = get("qc", name)["status"].get("forecast", {})
            check(found.get("revision") == revision and not re.search(r"\b0 keys\)? would", found["message"]), f"it has {found}")
            return True

        with archived_cluster(name, target, bootstrap={"fromNewest": {"target": target}}), deadlines() as within:
            condition(name, "Ready", "True")
            until(90, "the empty cluster is recoverable", lambda: recoverable_is(True))
            settle(name)
            for batch in range(16):
                puts = "".join(f"put key/{batch}/{number} value\n" for number in range(100))
                kubectl("exec", "--stdin", f"{name}-0", "--", "etcdctl", "txn", text=f"\n{puts}\n\n")
            written, revision = keys(name)
            check(len(written) == 1600, f"the cluster has {len(written)} keys")
            within(FORECAST_SECONDS_MAX, f"the forecast has revision {revision}", lambda: forecasts(revision))

            change(name, suspend=True)
            within(OBJECT_SECONDS_MAX, "a suspended schedule ends Recoverable", lambda: recoverable_is(False))
            change(name, suspend=False)
            within(FORECAST_SECONDS_MAX, "a resumed schedule restores Recoverable", lambda: recoverable_is(True))
            kubectl("delete", "qbs", name)
            within(OBJECT_SECONDS_MAX, "a deleted schedule ends Recoverable", lambda: recoverable_is(False))
