"""Creates the objects of a story, and stands in for a volume driver, an operator and a kubelet."""

from pathlib import Path

import manifests
from api import (
    GROUP,
    GROUPS,
    Json,
    Objects,
    Ref,
    is_terminating,
    owners,
    ref,
    uid,
    until,
)
from harness.processes import Failed
from manifests import FINALIZER, owned_by
from plane import Plane
from story import Story

CHART = str(Path(__file__).resolve().with_name("chart"))
# Skips the built-in roles, which are most of the bytes of an inventory.
NOT_BUILT_IN = "?labelSelector=!kubernetes.io/bootstrapping"


class World:
    def __init__(self, plane: Plane, story: Story) -> None:
        self.plane = plane
        self.api = plane.api
        self.story = story
        tag = f"s{story.seed}"
        self.namespaces = [f"{tag}-{letter}" for letter in "abcde"[: story.namespaces]]
        self.home = self.namespaces[0]
        # The victim's name is a prefix of this name, which exposes a careless selection.
        self.bystander = f"{self.home}-other"
        self.release = f"{tag}-agent"
        self.tenant = ref("tenants", "", tag)
        self.widgets = Ref(f"{tag}.{GROUP}", "widgets")
        self.crd = ref("customresourcedefinitions", "", f"widgets.{self.widgets.group}")
        # The objects that a Git repository would hold, in the order of their creation.
        self.manifest: Objects = {}
        # While this is set, the operator is down and the pods keep their PVCs.
        self.holds_finalizers = False
        self.counter = 0

    def at_home(self, plural: str, name: str = "") -> Ref:
        return ref(plural, self.home, name)

    def apply(self, target: Ref, body: Json) -> Json:
        self.manifest[target] = body
        return self.api.create(target, body)

    def helm(self, *arguments: str) -> None:
        self.plane.check("helm", "--namespace", self.home, *arguments)

    def build(self) -> None:
        self.add_namespaces()
        for number in range(self.story.secrets):
            self.apply(self.at_home("secrets", f"token-{number}"), manifests.secret(str(number)))
        for part in self.story.parts:
            getattr(self, f"add_{part}")()
        # A controller would create this account again, but without the change.
        change = {"imagePullSecrets": [{"name": "token-0"}]}
        until("the account exists", lambda: self.api.patch(self.at_home("serviceaccounts", "default"), change))

    def add_namespaces(self) -> None:
        owner = owned_by(self.apply(self.tenant, manifests.custom(GROUP, "Tenant"))) if "tenant" in self.story.parts else {}
        for name in [*self.namespaces, self.bystander]:
            self.apply(ref("namespaces", "", name), owner if name == self.home else {})
            self.apply(ref("configmaps", name, "settings"), {"data": {"name": name}})
            # GitOps does not know this Secret.
            self.api.create(ref("secrets", name, "manual"), manifests.secret(name))
            if name != self.home:
                self.apply(ref("services", name, "cache"), {"spec": {"ports": [{"port": 80}]}})

    def add_tenant(self) -> None:
        self.api.create(ref("clusterroles", "", self.tenant.name), manifests.RULES | owned_by(self.api.get(self.tenant)))

    def add_web(self) -> None:
        self.apply(self.at_home("deployments", "web"), manifests.workload("web", manifests.pod()))
        spec = {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80}]}
        self.apply(self.at_home("services", "web"), {"spec": spec})
        if self.story.rollout:
            # The old ReplicaSet remains for `kubectl rollout undo`, and no controller can create it again.
            self.converge()
            change = {"strategy": {"type": "Recreate", "rollingUpdate": None}, "template": manifests.pod(hostname="second")}
            self.api.patch(self.at_home("deployments", "web"), {"spec": change})

    def add_database(self) -> None:
        metadata = {"finalizers": [FINALIZER]} if "finalizer" in self.story.parts else {}
        body = manifests.custom(GROUP, "Database") | {"metadata": metadata}
        self.add_dependents(self.apply(self.at_home("databases", "orders"), body))

    def add_dependents(self, owner: Json) -> None:
        name = owner["metadata"]["name"]
        self.api.create(self.at_home("secrets", name), manifests.secret(uid(owner)) | owned_by(owner))
        self.api.create(self.at_home("statefulsets", name), manifests.stateful_set(name, self.story.replicas) | owned_by(owner))

    def add_files(self) -> None:
        self.apply(self.at_home("persistentvolumeclaims", "files"), manifests.claim())
        if self.story.accident != "claim":
            self.use_files()

    def use_files(self) -> None:
        template = manifests.pod(volumes=[{"name": "files", "persistentVolumeClaim": {"claimName": "files"}}])
        self.apply(self.at_home("deployments", "files"), manifests.workload("files", template))

    def add_access(self) -> None:
        self.apply(self.at_home("serviceaccounts", "reader"), {})
        self.apply(self.at_home("roles", "reader"), manifests.RULES)
        self.apply(self.at_home("rolebindings", "reader"), manifests.binding("alice"))

    def add_widgets(self) -> None:
        self.apply(self.crd, manifests.crd(self.widgets.group, "Widget", "Namespaced", ("v1beta1", "v1")))
        self.wait_for_widgets()
        body = manifests.custom(self.widgets.group, "Widget")
        first = self.apply(self.widgets._replace(namespace=self.home, name="first"), body)
        for namespace in (self.home, self.bystander):
            self.api.create(self.widgets._replace(namespace=namespace, name="manual"), body)
        if self.story.widget_owns:
            # The garbage collector would need 30 s to notice the kind.
            self.plane.restart_controllers()
            self.add_dependents(first)

    def wait_for_widgets(self) -> None:
        until("widgets are served", lambda: self.api.get(self.widgets))

    def add_helm(self) -> None:
        self.helm("install", self.release, CHART, "--disable-openapi-validation")
        if self.story.replicas == 3:
            self.upgrade_release("debug")

    def upgrade_release(self, level: str) -> None:
        self.helm("upgrade", self.release, CHART, "--disable-openapi-validation", f"--set=level={level}")

    def add_finalizer(self) -> None:
        self.apply(self.at_home("configmaps", "guarded"), {"metadata": {"finalizers": [FINALIZER]}, "data": {"a": "b"}})

    def add_job(self) -> None:
        """Adds an unfinished Job, whose deletion is no routine in spite of its TTL."""
        self.apply(self.at_home("jobs", "migration"), manifests.job(ttlSecondsAfterFinished=3600))

    def add_pod(self) -> None:
        self.apply(self.at_home("pods", "standalone"), manifests.pod())

    def start_routine_jobs(self, namespace: str) -> list[Ref]:
        cron_job = self.apply(ref("cronjobs", namespace, "report"), manifests.cron_job())
        jobs = {
            ref("jobs", namespace, "report-29000000"): manifests.job() | owned_by(cron_job),
            ref("jobs", namespace, "expiring"): manifests.job(ttlSecondsAfterFinished=0),
        }
        for target, body in jobs.items():
            self.api.create(target, body)
        return list(jobs)

    def finish_jobs(self, jobs: list[Ref]) -> None:
        for job in jobs:
            for pod in self.api.items(ref("pods", job.namespace), f"?labelSelector=job-name={job.name}"):
                self.api.patch(pod, {"status": {"phase": "Succeeded"}}, "/status")
        until("the controllers have deleted the finished Jobs", lambda: not any(map(self.api.get, jobs)))

    def write(self, namespace: str, count: int) -> None:
        for _ in range(count):
            self.counter += 1
            self.api.patch(ref("configmaps", namespace, "settings"), {"data": {"counter": str(self.counter)}})

    def inventory(self) -> Objects:
        objects: Objects = {}
        for collection in [*map(ref, GROUPS), self.widgets]:
            objects |= self.api.items(collection, NOT_BUILT_IN)
        return objects

    def reconcile(self, objects: Objects) -> None:
        """Does the work of the operator and of the volume driver."""
        for target, found in objects.items():
            finalizers = found["metadata"].get("finalizers", [])
            if is_terminating(found):
                if FINALIZER in finalizers and not self.holds_finalizers:
                    self.api.patch(target, {"metadata": {"finalizers": [each for each in finalizers if each != FINALIZER]}})
            elif target.plural == "persistentvolumeclaims" and "volumeName" not in found["spec"]:
                volume = ref("persistentvolumes", "", f"pvc-{uid(found)}")
                if volume not in objects:
                    self.api.create(volume, manifests.volume(found, self.story.reclaim))
            elif target.plural == "persistentvolumes" and is_to_erase(found):
                self.api.delete(target)

    def is_in_flux(self, target: Ref, found: Json, uids: set[str]) -> bool:
        """Tells whether a controller has yet to act on an object."""
        status = found.get("status", {})
        if is_terminating(found):
            # A namespace gets its conditions once its controller has deleted the contents.
            is_emptied = target.name == self.home and "conditions" in status
            is_guarded = FINALIZER in found["metadata"].get("finalizers", []) or self.story.accident.endswith("-in-use")
            return not (self.holds_finalizers and (is_emptied or is_guarded))
        if owners(found) and not owners(found) & uids:
            return True
        match target.plural:
            case "persistentvolumeclaims":
                return bool(status["phase"] == "Pending")
            case "persistentvolumes":
                return is_to_erase(found) or (status["phase"] == "Bound") != (found["spec"]["claimRef"].get("uid") in uids)
            case "deployments" | "statefulsets":
                return bool(status.get("replicas", 0) != found["spec"]["replicas"])
            case "jobs":
                return not status.get("active")
        return False

    def converge(self) -> Objects:
        """Waits until the controllers have done their work, and returns all objects."""
        objects: Objects = {}
        seen_writes = 0

        def has_converged() -> bool:
            nonlocal objects, seen_writes
            # An inventory is costly, and is consistent only if no write came between its lists.
            if self.plane.store.writes() != seen_writes:
                self.plane.wait_for_quiet(0.3)
                writes = self.plane.store.writes()
                objects = self.inventory()
                self.reconcile(objects)
                seen_writes = writes
            uids = set(map(uid, objects.values()))
            if busy := [target.key for target, found in objects.items() if self.is_in_flux(target, found, uids)]:
                raise Failed(", ".join(busy[:5]))
            return self.plane.store.writes() == seen_writes

        until("the controllers have converged", has_converged)
        return objects

    def release_finalizers(self) -> None:
        self.holds_finalizers = False
        if self.story.accident == "claim-in-use":
            self.api.request("DELETE", f"{self.at_home('pods').path}?labelSelector=app=files")
        self.converge()


def is_to_erase(volume: Json) -> bool:
    return bool(volume["status"]["phase"] == "Released" and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete")
