"""Acts out a story up to the administrator's first command, and records the facts that the oracle needs."""

import datetime
import json
from pathlib import Path
from typing import NamedTuple

import manifests
from api import Json, Objects, Ref, is_terminating, owners, ref, uid, until
from harness.processes import sleep
from world import World

# Both exceed the pause that ends a deletion, according to docs/undo.md.
PAUSE_REVISIONS = 55
PAUSE_SECONDS = 6


class Moment(NamedTuple):
    revision: int
    time: str


def is_derived(target: Ref, found: Json) -> bool:
    """Tells whether a controller replaces the object without a loss."""
    # The name and the contents of a workload's current revision follow from its template. No StatefulSet here has another.
    if target.plural == "controllerrevisions" or (target.plural == "replicasets" and found["spec"]["replicas"] > 0):
        return True
    return target.name == "kube-root-ca.crt" or (target.plural == "pods" and bool(owners(found)))


class Incident:
    def __init__(self, world: World, directory: Path) -> None:
        self.world = world
        self.story = world.story
        self.plane = world.plane
        self.api = world.api
        self.directory = directory
        self.source = str(directory / self.story.source)
        self.all_well = self.ended = Moment(0, "")
        self.last_good_revision = 0
        self.archived_revision = 0
        self.targets: list[Ref] = []
        # All objects just before the accident, and the part that the accident has deleted or left terminating.
        self.before: Objects = {}
        self.lost: Objects = {}
        # All objects just before the first command.
        self.living: Objects = {}
        # The objects that must stay deleted, and the objects that may stay missing, each with the reason.
        self.unwanted: dict[Ref, str] = {}
        self.unsafe: dict[Ref, str] = {}

    def play(self) -> None:
        story = self.story
        world = self.world

        # All is well.
        if story.source == "archive":
            follow = ("snapshot", "follow", self.source, f"--endpoints={self.plane.endpoint}", "--interval=1s")
            self.plane.spawn("archiver", [self.plane.tool, *follow])
        world.build()
        jobs = world.start_routine_jobs(world.home if story.routine == "before" else world.bystander) if story.routine else []
        self.unwanted |= dict.fromkeys(jobs, "routine")
        if story.earlier_deletion:
            self.delete_earlier()
        self.before = world.converge()
        if story.source == "snapshot":
            self.plane.check("quorate", "snapshot", "save", self.source, f"--endpoints={self.plane.endpoint}")
        self.all_well = self.moment()
        if story.routine == "before":
            world.finish_jobs(jobs)
            self.before = world.converge()

        # The accident happens.
        self.last_good_revision = self.plane.store.revision()
        self.cause_accident()
        left = {uid(found) for found in world.converge().values() if not is_terminating(found)}
        self.lost = {at: found for at, found in self.before.items() if uid(found) not in left and not is_derived(at, found)}
        self.ended = self.moment()

        # The cluster goes on.
        if story.later_writes:
            world.write(world.bystander, PAUSE_REVISIONS)
        if story.routine == "after":
            world.finish_jobs(jobs)
        if story.later_deletion:
            has_home = ref("namespaces", "", world.home) not in self.lost
            self.delete_on_purpose(world.home if has_home else world.bystander, "later")
        self.cause_event()
        self.living = world.converge()
        self.find_unsafe()
        self.compact()

    def moment(self) -> Moment:
        # An archive knows only when a revision reached the archiver, so a time needs a margin on both sides.
        margin_seconds = 1.5 if self.story.form == "since-time" else 0
        self.wait_for_archive()
        sleep(margin_seconds)
        now = Moment(self.plane.store.revision(), datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ"))
        sleep(margin_seconds)
        return now

    def wait_for_archive(self) -> None:
        if "archiver" not in self.plane.processes:
            return
        revision = self.plane.store.revision()

        def is_archived() -> bool:
            sleep(0.6)
            ranges = json.loads(self.plane.check("quorate", "snapshot", "status", self.source, "--write-out=json"))["ranges"]
            return any(each["to_revision"] >= revision for each in ranges)

        until(f"revision {revision} is archived", is_archived)
        self.archived_revision = revision

    def delete_on_purpose(self, namespace: str, when: str) -> None:
        objects = {
            ref("secrets", namespace, f"leaked-{when}"): manifests.secret("leaked"),
            ref("rolebindings", namespace, f"revoked-{when}"): manifests.binding("mallory"),
        }
        for target, body in objects.items():
            self.api.create(target, body)
        for target in objects:
            self.api.delete(target)
            self.unwanted[target] = f"{when} deliberate"

    def delete_earlier(self) -> None:
        self.wait_for_archive()
        self.delete_on_purpose(self.world.home, "earlier")
        if self.story.form in ("guess", "burst"):
            self.pause(self.world.home)
        else:
            self.world.write(self.world.bystander, 1)

    def pause(self, namespace: str) -> None:
        self.world.write(namespace, PAUSE_REVISIONS)
        if self.story.source == "archive":
            sleep(PAUSE_SECONDS)

    def volume_of(self, claim: Ref) -> Ref:
        return ref("persistentvolumes", "", self.before[claim]["spec"]["volumeName"])

    def choose_targets(self) -> list[Ref]:
        world = self.world
        namespaces = [ref("namespaces", "", name) for name in world.namespaces]
        manifest = [target for target in world.manifest if target.namespace == world.home]
        claim = world.at_home("persistentvolumeclaims", "files")
        if self.story.accident == "volume-in-use":
            return [self.volume_of(claim)]
        if self.story.accident in ("secrets", "widgets"):
            return [each for each in self.before if each.plural == self.story.accident and each.namespace == world.home]
        return {
            "namespace": namespaces,
            "namespaces": namespaces,
            "manifest": manifest,
            "manifest-namespace-last": manifest + namespaces,
            "crd": [world.crd],
            "database": [world.at_home("databases", "orders")],
            "deployment": [world.at_home("deployments", "web")],
            "service": [world.at_home("services", "web")],
            "tenant": [world.tenant],
            "claim": [claim],
            "claim-in-use": [claim],
            "helm-uninstall": [],
        }[self.story.accident]

    def cause_accident(self) -> None:
        story = self.story
        self.world.holds_finalizers = story.event == "terminating" or story.accident.endswith("-in-use")
        self.targets = self.choose_targets()
        split = max(1, len(self.targets) * 2 // 3)
        if story.accident == "helm-uninstall":
            self.world.helm("uninstall", self.world.release)
        for target in self.targets[:split]:
            self.api.delete(target, story.cascade)
        if story.compaction == "amid":
            self.wait_for_archive()
            self.plane.stop("archiver")
        if story.pause and self.targets[split:]:
            self.pause(self.world.bystander)
        for target in self.targets[split:]:
            self.api.delete(target, story.cascade)

    def cause_event(self) -> None:
        match self.story.event:
            case "gitops":
                self.recreate([target for target in self.world.manifest if target in self.lost])
            case "gitops-namespace":
                self.recreate([ref("namespaces", "", self.world.home)])
            case "rotation" | "new-key":
                self.rotate_key()
            case "upgrade":
                self.drop_stored_version()
            case "address-taken" | "port-taken":
                self.take_address()
            case "volume-taken":
                self.take_volume()

    def recreate(self, targets: list[Ref]) -> None:
        for target in targets:
            created = self.api.create(target, self.world.manifest[target])
            if target == self.world.crd:
                self.world.wait_for_widgets()
            elif target.plural == "databases":
                self.world.add_dependents(created)
        if self.story.accident == "claim":
            self.world.use_files()

    def rewrite(self, collection: Ref) -> None:
        """Stores each object again, as a storage migration does."""
        for target in self.api.items(collection):
            self.api.patch(target, {"metadata": {"annotations": {"migrated": "true"}}})

    def rotate_key(self) -> None:
        self.plane.add_key()
        self.plane.restart_api_server()
        self.api.create(ref("secrets", self.world.bystander, "newer"), manifests.secret("newer"))
        if self.story.event == "rotation":
            self.rewrite(ref("secrets"))
            del self.plane.keys[1:]
            self.plane.restart_api_server()
            self.unsafe |= {target: "its key is gone" for target in self.lost if target.plural == "secrets"}
        self.plane.restart_controllers()

    def drop_stored_version(self) -> None:
        world = self.world
        self.api.patch(world.crd, {"spec": {"versions": manifests.versions("v1", "v1beta1")}})
        self.plane.wait_for_quiet(1)
        world.wait_for_widgets()
        self.rewrite(world.widgets)
        self.api.patch(world.crd, {"status": {"storedVersions": ["v1"]}}, "/status")
        self.api.patch(world.crd, {"spec": {"versions": manifests.versions("v1")}})
        self.unsafe |= {target: "its stored version is gone" for target in self.lost if target.plural == "widgets"}

    def take_address(self) -> None:
        service = self.world.at_home("services", "web")
        old = self.lost[service]["spec"]
        if self.story.event == "port-taken":
            spec = {"type": "NodePort", "ports": old["ports"]}
        else:
            spec = {"clusterIP": old["clusterIP"], "ports": [{"port": 80}]}
        self.api.create(ref("services", self.world.bystander, "rival"), {"spec": spec})

    def take_volume(self) -> None:
        claim = self.world.at_home("persistentvolumeclaims", "files")
        volume = self.volume_of(claim)
        rival = self.api.create(claim._replace(namespace=self.world.bystander), manifests.claim(volumeName=volume.name))
        self.api.patch(volume, {"spec": {"claimRef": manifests.claim_ref(rival)}})
        self.unsafe[claim] = "another PVC has its volume"

    def find_unsafe(self) -> None:
        taken = {address for at, found in self.living.items() if at.plural == "services" for address in addresses(found)}
        for target, found in self.lost.items():
            if target in self.living:
                if uid(self.living[target]) != uid(found):
                    self.unsafe[target] = "a new object has its name"
            elif target.plural == "services" and taken & addresses(found):
                self.unsafe[target] = "another Service has its address"
            elif target.plural == "persistentvolumes":
                self.unsafe[target] = "the driver has erased it"
            elif target.plural == "persistentvolumeclaims" and self.volume_of(target) not in self.living:
                self.unsafe[target] = "the driver has erased its volume"

    def compact(self) -> None:
        revision = self.plane.store.revision()
        self.wait_for_archive()
        if self.story.compaction == "amid":
            revision = (self.last_good_revision + self.archived_revision + 1) // 2
        if self.story.compaction:
            self.plane.store.compact(revision)


def addresses(service: Json) -> set[str]:
    spec = service["spec"]
    return {spec["clusterIP"], *(f"node port {port['nodePort']}" for port in spec["ports"] if "nodePort" in port)}
