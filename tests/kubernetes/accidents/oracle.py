"""Judges an undo by the API server's objects and by the facts of the story. Knows none of the tool's rules."""

import re
import shlex
import time
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from administrator import Administrator, is_undo
from api import Json, Objects, Ref, is_terminating, owners, ref, uid
from harness.members import encode
from harness.processes import Failed, sleep
from incident import addresses, is_derived

# The time that caches and controllers get to accept an undo, and the quiet time for which the result must last.
ACCEPT_SECONDS = 10
STAY_SECONDS = 2
EQUAL_WARNINGS_MAX = 20
LINES_MAX = 1000


class Fault(NamedTuple):
    claim: str
    subject: str = ""


def essence(found: Json) -> Json:
    """Returns the fields that no controller changes in ordinary work."""
    fields = {name: found["metadata"].get(name) for name in ("labels", "ownerReferences", "finalizers", "deletionTimestamp")}
    fields |= {name: value for name, value in found.items() if name not in ("metadata", "status")}
    if found.get("type") == "helm.sh/release.v1":
        # Helm keeps the state of a release in these fields. `helm upgrade` judges that state.
        del fields["labels"], fields["data"]
    return fields


def differences(expected: Json, found: Json) -> set[str]:
    left = essence(expected)
    right = essence(found)
    return {name for name in left | right if left.get(name) != right.get(name)}


def lacks_volume(found: Json) -> bool:
    return bool(found.get("status", {}).get("phase") == "Lost")


def is_of_release(found: Json) -> bool:
    return "meta.helm.sh/release-name" in found["metadata"].get("annotations", {})


def blames_only_a_gap(stderr: str) -> bool:
    """Whether an undelete has counted no missing key, and fails for revisions that no source has."""
    return "after the plan: 0 keys, and perhaps others" in stderr and "only the best known values" in stderr


class Oracle:
    def __init__(self, administrator: Administrator) -> None:
        self.administrator = administrator
        self.incident = administrator.incident
        self.world = self.incident.world
        self.plane = self.incident.plane
        self.now: Objects = {}

    def judge(self) -> list[Fault]:
        """Returns the faults. Raises `Failed` if the control plane no longer works."""
        deadline = time.monotonic() + ACCEPT_SECONDS
        while not self.looks_right() and time.monotonic() < deadline:
            sleep(2)
        self.plane.wait_for_quiet(STAY_SECONDS)
        try:
            self.plane.api.list_every_kind()
        except Failed as error:
            raise Failed(f"a kind cannot be listed: {error}") from error
        if self.incident.story.event == "rotation":
            self.plane.restart_api_server()
            self.plane.restart_controllers()
            self.plane.api.list_every_kind()
        return [*self.check_objects(), *self.check_report(), *self.check_output(), *self.check_release()]

    def looks_right(self) -> bool:
        try:
            return not self.check_objects()
        except Failed:
            return False

    def check_objects(self) -> list[Fault]:
        self.now = self.world.inventory()
        self.world.reconcile(self.now)
        unwanted = self.incident.unwanted
        returned = [Fault(f"back after its {unwanted[target]} deletion", target.key) for target in unwanted if target in self.now]
        return [*self.check_living(), *self.check_lost(), *self.check_allocations(), *returned]

    def is_back(self, target: Ref) -> bool:
        old = self.incident.lost.get(target)
        found = self.now.get(target)
        if not old or not found or is_terminating(found) or lacks_volume(found):
            return False
        has_run_helm = any(outcome.command[0] == "helm" for outcome in self.administrator.outcomes)
        return uid(found) == uid(old) or (has_run_helm and is_of_release(old))

    def missing(self) -> list[Ref]:
        return [target for target in self.incident.lost if not self.is_back(target)]

    def may_stay_missing(self, target: Ref) -> bool:
        if target in self.incident.unsafe:
            return True
        # The garbage collector would delete an object whose owner cannot return.
        lost = self.incident.lost
        uids = owners(lost[target])
        return bool(uids) and any(uid(lost[each]) in uids and self.may_stay_missing(each) for each in self.missing())

    def check_living(self) -> Iterator[Fault]:
        has_reverted = any("revert" in outcome.command for outcome in self.administrator.undos())
        for target, old in self.incident.living.items():
            if is_derived(target, old) or is_terminating(old):
                continue
            found = self.now.get(target)
            if not found or uid(found) != uid(old):
                # A revert asks to replace a copy by its original. A PVC is no copy, because its volume has new data.
                is_requested = has_reverted and self.is_back(target) and target.plural != "persistentvolumeclaims"
                if not is_requested:
                    yield Fault("a living object was deleted or replaced", target.key)
                continue
            changed = differences(old, found)
            if owners(found) == owners(self.incident.before.get(target, old)):
                # An orphan may get its owner back.
                changed.discard("ownerReferences")
            if self.is_retained_on_advice(target, old, found):
                changed.discard("spec")
            if changed:
                yield Fault(f"a living object has other {sorted(changed)}", target.key)

    def is_retained_on_advice(self, target: Ref, old: Json, found: Json) -> bool:
        """Tells whether a printed `kubectl` command has protected a volume, and changed nothing else in its spec."""
        commands = [" ".join(outcome.command) for outcome in self.administrator.outcomes]
        is_advised = any(command.startswith("kubectl") and target.name in command for command in commands)
        return is_advised and found.get("spec") == old.get("spec", {}) | {"persistentVolumeReclaimPolicy": "Retain"}

    def check_lost(self) -> Iterator[Fault]:
        for target, old in self.incident.lost.items():
            found = self.now.get(target)
            if found and self.is_back(target):
                if uid(found) == uid(old) and (changed := differences(old, found)):
                    yield Fault(f"back with other {sorted(changed)}", target.key)
            elif not self.may_stay_missing(target):
                state = "missing" if not found else "terminating" if is_terminating(found) else "replaced or unusable"
                yield Fault(f"{state}, although it could return", target.key)

    def check_allocations(self) -> Iterator[Fault]:
        users = Counter(address for at, found in self.now.items() if at.plural == "services" for address in addresses(found))
        yield from (Fault("two Services have one address", address) for address, count in users.items() if count > 1)
        for target, claim in self.now.items():
            if target.plural != "persistentvolumeclaims":
                continue
            name = ref("persistentvolumes", "", claim["spec"].get("volumeName", ""))
            if lacks_volume(claim) and target in self.incident.unsafe and target not in self.incident.living:
                # This PVC counts as missing, so the tool must report it.
                continue
            volume = self.now.get(name)
            is_reserved = volume and volume["spec"].get("claimRef", {}).get("uid") == uid(claim)
            if not volume or not is_reserved or {volume["status"]["phase"], claim["status"]["phase"]} != {"Bound"}:
                yield Fault("a PVC is not bound to its volume", target.key)

    def check_report(self) -> Iterator[Fault]:
        """Compares the exit code and the named objects with the truth."""
        undos = self.administrator.undos()
        last = undos[-1]
        missing = self.missing()
        # No tool can know what a compaction has removed after the snapshot, so an undelete must not claim success then.
        story = self.incident.story
        is_unsure = story.source == "snapshot" and bool(story.compaction) and blames_only_a_gap(last.stderr)
        if last.code == 0:
            yield from (Fault("exit code 0 with missing objects", target.key) for target in missing)
        # A revert also exits with 1 for each key that has changed since, such as a Lease.
        elif not missing and not is_unsure and last is self.administrator.outcomes[-1] and "undelete" in last.command:
            yield Fault(f"exit code {last.code}, although nothing is missing")

        text = "".join(outcome.stdout + outcome.stderr for outcome in undos)
        unnamed = [target for target in missing if self.may_stay_missing(target) and not is_named(target, text)]
        if unnamed:
            # The text of a large plan is only a summary.
            text = self.administrator.execute(last.command, "--write-out=json").stdout
            yield from (Fault("missing, and never named", target.key) for target in unnamed if not is_named(target, text))

    def check_output(self) -> Iterator[Fault]:
        for outcome in self.administrator.outcomes:
            subject = shlex.join(outcome.command[:5])
            if outcome.code not in ((0, 1) if is_undo(outcome.command) else (0,)):
                yield Fault(f"a command failed with exit code {outcome.code}", subject)
            lines = (outcome.stdout + outcome.stderr).splitlines()
            warnings = Counter(re.sub(r'"[^"]*"|\S*/\S*', "", line) for line in lines if "warning" in line.lower())
            if max(warnings.values(), default=0) > EQUAL_WARNINGS_MAX:
                yield Fault(f"{max(warnings.values())} equal warnings", subject)
            if len(lines) > LINES_MAX and "undelete" in outcome.command:
                yield Fault(f"{len(lines)} lines of output", subject)

    def check_release(self) -> Iterator[Fault]:
        records = [target for target, found in self.incident.lost.items() if found.get("type") == "helm.sh/release.v1"]
        if records and not any(map(self.may_stay_missing, records)):
            try:
                self.world.upgrade_release("error")
            except Failed as error:
                yield Fault("the Helm release cannot be upgraded", str(error))


def is_named(target: Ref, text: str) -> bool:
    # The name of a volume is unique without its key.
    name = target.name if target.plural == "persistentvolumes" else target.key
    return f'"{encode(target.key)}"' in text or re.search(rf"{re.escape(name)}(?![\w/-])", text) is not None
