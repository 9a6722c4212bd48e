"""Decides whether a status is false, and whether a warning is expected. Pure.

A *contradiction* is a good status with evidence against it. The operator needs time to notice a change, so a
contradiction becomes a *finding* only after its stated time. An unexpected warning is a finding at once.
"""

import dataclasses
import fnmatch
import math
import re
from collections.abc import Iterator, Mapping
from typing import Any

SERVING_SECONDS_MAX = 60
OBJECT_SECONDS_MAX = 90
FORECAST_SECONDS_MAX = 180
# A longer pause between two rounds means that the machine has stalled, and the operator with it.
STEP_SECONDS_MAX = 15
# A cluster may still recover from the faults of a scenario while the next scenario runs.
RECOVERY_SECONDS = 120
QUOTAS_PER_VOLUME = 5

Json = dict[str, Any]
# The objects of one namespace, by resource and name.
Objects = Mapping[str, Mapping[str, Json]]
# The expected warnings, by a pattern for the names of clusters.
Expected = Mapping[str, set[str]]


@dataclasses.dataclass(frozen=True)
class Contradiction:
    """Equal contradictions share one timer, although their evidence may change."""

    claim: str
    subject: str
    seconds_max: int
    evidence: str = dataclasses.field(compare=False)


@dataclasses.dataclass(frozen=True)
class Facts:
    cluster: Json
    objects: Objects
    # None stands for a success, and for a probe that has not run.
    put_error: str | None = None
    # The paths below the target of `fromNewest`. None stands for a bucket that was not listed.
    bucket: list[str] | None = None


def field(found: Any, *path: str) -> Any:
    """Returns a nested field, or None."""
    for key in path:
        found = (found or {}).get(key)
    return found


def true_condition(found: Json | None, kind: str) -> Json | None:
    conditions = field(found, "status", "conditions") or []
    return next((one for one in conditions if (one["type"], one["status"]) == (kind, "True")), None)


def claim_of(found: Json, kind: str) -> str | None:
    """Describes a true condition. The time restarts the timer of a condition that was false between two rounds."""
    condition = true_condition(found, kind)
    return f"{kind} since {condition.get('lastTransitionTime')}" if condition else None


def size_bytes(quantity: object) -> float | None:
    parts = re.fullmatch(r"(\d+(?:\.\d+)?)(?:([kKMGTP])(i?))?", str(quantity))
    if not parts:
        return None
    exponent = " KMGTP".index((parts[2] or " ").upper())
    return float(parts[1]) * math.pow(1024 if parts[3] else 1000, exponent)


def dependents(facts: Facts, resource: str) -> list[Json]:
    name = facts.cluster["metadata"]["name"]
    return [one for one in facts.objects[resource].values() if field(one, "spec", "clusterRef", "name") == name]


def check_serving(facts: Facts) -> Iterator[Contradiction]:
    name = facts.cluster["metadata"]["name"]
    error = facts.put_error if name in facts.objects["services"] else "the client Service is missing"
    members = [member["name"] for member in field(facts.cluster, "status", "members") or []]
    unready = [pod for pod in members if not true_condition(facts.objects["pods"].get(pod), "Ready")]
    if claim := claim_of(facts.cluster, "Ready"):
        if error:
            yield Contradiction(claim, "Service", SERVING_SECONDS_MAX, error)
        for pod in unready:
            yield Contradiction(claim, pod, SERVING_SECONDS_MAX, f"pod {pod} is missing or not ready")
    if claim := claim_of(facts.cluster, "Available"):
        # A new cluster with auth gets its Service only after its users. A full cluster still serves reads and deletes.
        is_new = field(facts.cluster, "status", "phase") == "Creating"
        if error and not is_new and "space exceeded" not in error:
            yield Contradiction(claim, "Service", SERVING_SECONDS_MAX, error)
        if unready == members:
            yield Contradiction(claim, "pods", SERVING_SECONDS_MAX, "no pod is ready")


def promised_objects(facts: Facts) -> Iterator[tuple[str, str, str]]:
    """Yields each claim with the resource and the name of an object that the claim needs."""
    name = facts.cluster["metadata"]["name"]
    if claim := claim_of(facts.cluster, "Ready"):
        yield claim, "services", f"{name}-peers"
        yield claim, "statefulsets", name
        yield claim, "poddisruptionbudgets", name
        if field(facts.cluster, "status", "quotaBytes"):
            yield claim, "configmaps", f"{name}-backend-quota"
        security = field(facts.cluster, "status", "security") or {}
        secrets = {"ca", "members"} if security.get("peerCA") else set()
        if security.get("endpoint"):
            secrets |= {"ca", "members", "root", "client"}
        for suffix in sorted(secrets):
            yield claim, "secrets", f"{name}-{suffix}"
    for user in dependents(facts, "quorateusers"):
        if claim := claim_of(user, "Ready"):
            yield f"user {user['metadata']['name']} {claim}", "secrets", user["spec"]["secretName"]
    if any(true_condition(quota, "Enforced") for quota in dependents(facts, "quoratequotas")):
        yield "a quota is Enforced", "configmaps", f"{name}-quotas"


def check_objects(facts: Facts) -> Iterator[Contradiction]:
    for claim, resource, name in promised_objects(facts):
        if name not in facts.objects[resource]:
            yield Contradiction(claim, f"{resource}/{name}", OBJECT_SECONDS_MAX, f"{resource}/{name} is missing")


def own_claims(facts: Facts) -> dict[str, Json]:
    uid = facts.cluster["metadata"]["uid"]
    claims = facts.objects["persistentvolumeclaims"]
    return {name: pvc for name, pvc in claims.items() if field(pvc, "metadata", "labels", "quorate.io/cluster-uid") == uid}


def check_derived_quota(facts: Facts) -> Iterator[Contradiction]:
    """A derived quota is at least a fifth of the smallest volume, in whole MiB. More than any volume allows needs a warning."""
    reported = field(facts.cluster, "status", "quotaBytes")
    paths = [("spec", "resources", "requests", "storage"), ("status", "capacity", "storage")]
    sizes = [size_bytes(field(pvc, *path)) or 0 for pvc in own_claims(facts).values() for path in paths]
    due_bytes = min(sizes, default=0) // QUOTAS_PER_VOLUME // 2**20 * 2**20
    largest_bytes = max([*sizes, size_bytes(field(facts.cluster, "status", "storage", "size")) or 0])
    allowed_bytes = max(largest_bytes // QUOTAS_PER_VOLUME, 2 * 2**30 if largest_bytes >= 8 * 2**30 else 16 * 2**20)
    if true_condition(facts.cluster, "StorageLimited"):
        allowed_bytes = math.inf
    if true_condition(facts.cluster, "Ready") and not due_bytes <= (size_bytes(reported) or -1) <= allowed_bytes:
        evidence = f"the quota is {reported}, but the volumes allow {due_bytes} to {allowed_bytes} bytes"
        yield Contradiction("Ready", "the derived quota", OBJECT_SECONDS_MAX, evidence)


def check_storage(facts: Facts) -> Iterator[Contradiction]:
    quota = field(facts.cluster, "spec", "config", "quotaBytes")
    if quota is None:
        yield from check_derived_quota(facts)
    quota_bytes = size_bytes(quota)
    if not quota_bytes or not true_condition(facts.cluster, "Ready") or true_condition(facts.cluster, "SmallStorage"):
        return
    for name, pvc in own_claims(facts).items():
        capacity = field(pvc, "status", "capacity", "storage")
        if (size_bytes(capacity) or math.inf) < QUOTAS_PER_VOLUME * quota_bytes:
            evidence = f"PVC {name} has {capacity} for a quota of {quota}"
            yield Contradiction("no SmallStorage", name, OBJECT_SECONDS_MAX, evidence)


def check_recoverable(facts: Facts) -> Iterator[Contradiction]:
    claim = claim_of(facts.cluster, "Recoverable")
    if not claim:
        return
    if all(schedule["spec"].get("suspend") for schedule in dependents(facts, "quoratebackupschedules")):
        yield Contradiction(claim, "schedule", OBJECT_SECONDS_MAX, "no schedule runs")
    source = field(facts.cluster, "status", "forecast", "source")
    if source and facts.bucket is not None and source.split("@")[0] not in {path.split("/")[0] for path in facts.bucket}:
        yield Contradiction(claim, source, FORECAST_SECONDS_MAX, f"the bucket lacks the forecast's source {source}")


def archive_end(paths: list[str], cluster_id: str) -> int:
    """Returns the last revision in the chunks of a cluster ID. docs/contributing/archive-format.md explains the names."""
    listing = "\n".join(paths)
    timelines = re.findall(rf"/timelines/(\w+)-{int(cluster_id, 16):016x}-", listing)
    chunks = re.findall(r"/chunks/(\w+)/(\d+)-", listing)
    return max((int(last) for timeline, last in chunks if timeline in timelines), default=0)


class Timers:
    """Measures how long the contradictions of one cluster last."""

    def __init__(self) -> None:
        self.seconds: dict[Contradiction, float] = {}
        self.awaited_revision = 0

    def advance(self, facts: Facts, elapsed_seconds: float) -> list[str]:
        """Returns the contradictions that have passed their stated time in this round."""
        checks = (check_serving, check_objects, check_storage, check_recoverable, self.check_forecast)
        before = self.seconds
        step = min(elapsed_seconds, STEP_SECONDS_MAX)
        self.seconds = {one: before[one] + step if one in before else 0 for check in checks for one in check(facts)}
        return [
            f"claims {one.claim}, but for {seconds:.0f} s (limit {one.seconds_max} s): {one.evidence}"
            for one, seconds in self.seconds.items()
            if before.get(one, 0) <= one.seconds_max < seconds
        ]

    def check_forecast(self, facts: Facts) -> Iterator[Contradiction]:
        """Times one archived revision until the forecast has it, because a forecast always lags under writes."""
        revision = field(facts.cluster, "status", "forecast", "revision")
        cluster_id = field(facts.cluster, "status", "clusterID")
        if revision is None or not cluster_id or not true_condition(facts.cluster, "Recoverable"):
            return
        end = archive_end(facts.bucket or [], cluster_id)
        if not revision < self.awaited_revision <= end:
            self.awaited_revision = end
        if revision < end:
            evidence = f"the forecast has revision {revision}, and the archive ends at {end}"
            yield Contradiction("a current forecast", str(self.awaited_revision), FORECAST_SECONDS_MAX, evidence)


def warnings_of(found: Json | None) -> dict[str, str]:
    """Returns the warnings in a status, as messages by reason. The reason of an alarming phase is that phase."""
    degraded = true_condition(found, "Degraded")
    warnings = {degraded["reason"]: f"Degraded=True: {degraded['message']}"} if degraded else {}
    phase = field(found, "status", "phase")
    if phase == "Repairing" or (phase == "Degraded" and not degraded):
        conditions = field(found, "status", "conditions") or [{}]
        warnings[phase] = f"phase {phase}: {conditions[0].get('message')}"
    return warnings


class Ledger:
    """Knows the expected warnings, and assigns findings to scenarios by the names of their clusters."""

    def __init__(self) -> None:
        self.running: dict[str, Expected] = {}
        self.ended: list[tuple[float, Expected]] = []
        self.findings: list[tuple[str, str]] = []

    def is_expected(self, cluster: str, reason: str, now: float) -> bool:
        recent = [expected for end, expected in self.ended if now < end + RECOVERY_SECONDS]
        return any(
            fnmatch.fnmatchcase(cluster, pattern) and reason in reasons
            for expected in [*self.running.values(), *recent]
            for pattern, reasons in expected.items()
        )

    def end(self, scenario: str, now: float) -> list[str]:
        """Returns the findings about the scenario's clusters, and about clusters that no running scenario names."""
        own = self.running.pop(scenario)
        self.ended.append((now, own))

        def names(expected: Expected, cluster: str) -> bool:
            return any(fnmatch.fnmatchcase(cluster, pattern) for pattern in expected)

        def is_due(cluster: str) -> bool:
            return names(own, cluster) or not any(names(other, cluster) for other in self.running.values())

        due = [text for cluster, text in self.findings if is_due(cluster)]
        self.findings = [(cluster, text) for cluster, text in self.findings if not is_due(cluster)]
        return due
