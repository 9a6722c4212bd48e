"""HTTP clients of the API server and of its store, and the names of objects."""

import base64
import http.client
import json
import select
from collections.abc import Callable
from typing import Any, NamedTuple

from harness.members import encode
from harness.processes import Failed, wait_until

Json = dict[str, Any]
WAIT_SECONDS_MAX = 120
TXN_OPS_MAX = 128

RBAC = "rbac.authorization.k8s.io"
GROUP = "example.com"
# The API group of each kind that a world can contain. Each story adds a group of its own for widgets.
GROUPS = {
    plural: group
    for group, plurals in {
        "": "namespaces configmaps secrets services serviceaccounts pods persistentvolumes persistentvolumeclaims",
        "apps": "deployments replicasets statefulsets controllerrevisions",
        "batch": "jobs cronjobs",
        "apiextensions.k8s.io": "customresourcedefinitions",
        RBAC: "roles rolebindings clusterroles clusterrolebindings",
        GROUP: "databases tenants",
    }.items()
    for plural in plurals.split()
}


def until(claim: str, holds: Callable[[], object]) -> None:
    """Waits for a condition. A failed request counts as false."""
    wait_until(claim, holds, WAIT_SECONDS_MAX, poll_seconds=0.4, tolerate=(Failed,))


class Ref(NamedTuple):
    """Names an object, or without `name` a collection."""

    group: str
    plural: str
    namespace: str = ""
    name: str = ""

    @property
    def path(self) -> str:
        root = f"/apis/{self.group}/v1" if self.group else "/api/v1"
        return "/".join(filter(None, [root, self.namespace and f"namespaces/{self.namespace}", self.plural, self.name]))

    @property
    def key(self) -> str:
        group = "" if self.group in ("apps", "batch", RBAC) else self.group
        plural = "services/specs" if self.plural == "services" else self.plural
        return "/".join(filter(None, ["/registry", group, plural, self.namespace, self.name]))

    @property
    def collection(self) -> "Ref":
        return self._replace(name="")


Objects = dict[Ref, Json]


def ref(plural: str, namespace: str = "", name: str = "") -> Ref:
    return Ref(GROUPS[plural], plural, namespace, name)


def uid(found: Json) -> str:
    return str(found["metadata"]["uid"])


def owners(found: Json) -> set[str]:
    return {owner["uid"] for owner in found["metadata"].get("ownerReferences", [])}


def is_terminating(found: Json) -> bool:
    return "deletionTimestamp" in found["metadata"]


class Client:
    """A connection for one thread."""

    def __init__(self, connection: http.client.HTTPConnection, headers: dict[str, str]) -> None:
        self.connection = connection
        self.headers = headers

    def request(self, method: str, path: str, body: Json | None = None, tolerate: tuple[int, ...] = ()) -> Json:
        """Returns the response, which is empty if it is plain text or has a tolerated status."""
        # An idle connection is readable only if the server has closed it.
        if self.connection.sock and select.select([self.connection.sock], [], [], 0)[0]:
            self.connection.close()
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        payload = None if body is None else json.dumps(body).encode()
        try:
            self.connection.request(method, path, payload, self.headers | {"Content-Type": kind})
            response = self.connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            raise Failed(f"{method} {path}: {error!r}") from error
        if response.status in tolerate:
            return {}
        if response.status >= 300:
            raise Failed(f"{method} {path}: {response.status} {text.strip()[:400]}")
        return dict(json.loads(text)) if text.startswith("{") else {}


class Api(Client):
    def get(self, target: Ref) -> Json:
        return self.request("GET", target.path, tolerate=(404,))

    def create(self, target: Ref, body: Json) -> Json:
        metadata = body.get("metadata", {}) | {"name": target.name}
        return self.request("POST", target.collection.path, body | {"metadata": metadata})

    def patch(self, target: Ref, body: Json, subresource: str = "") -> Json:
        return self.request("PATCH", target.path + subresource, body, tolerate=(404,))

    def delete(self, target: Ref, cascade: str = "Background") -> None:
        self.request("DELETE", f"{target.path}?propagationPolicy={cascade}", tolerate=(404,))

    def items(self, collection: Ref, query: str = "") -> Objects:
        listed = self.request("GET", collection.path + query, tolerate=(404,)).get("items", [])
        return {
            collection._replace(namespace=each["metadata"].get("namespace", ""), name=each["metadata"]["name"]): each
            for each in listed
        }

    def list_every_kind(self) -> None:
        groups = self.request("GET", "/apis")["groups"]
        for root in ["/api/v1", *(f"/apis/{group['preferredVersion']['groupVersion']}" for group in groups)]:
            for kind in self.request("GET", root)["resources"]:
                # Component statuses are not stored. Listing them would probe the default ports of this machine.
                if "list" in kind["verbs"] and kind["name"] != "componentstatuses":
                    self.request("GET", f"{root}/{kind['name']}")


class Store(Client):
    """Uses the JSON gateway of Quorate or etcd."""

    compacted = 0

    def range(self, prefix: str) -> Json:
        bounds = {"key": encode(f"{prefix}/"), "range_end": encode(f"{prefix}0")}
        return self.request("POST", "/v3/kv/range", bounds | {"keys_only": True})

    def revision(self) -> int:
        return int(self.range("/none")["header"]["revision"])

    def writes(self) -> int:
        """Counts all writes but the renewals of Leases."""
        leases = self.range("/registry/leases")
        return int(leases["header"]["revision"]) - sum(int(kv["version"]) for kv in leases.get("kvs", []))

    def keys(self) -> set[str]:
        return {base64.b64decode(kv["key"]).decode() for kv in self.range("/registry")["kvs"]}

    def delete(self, keys: list[str]) -> None:
        for start in range(0, len(keys), TXN_OPS_MAX):
            deletes = [{"request_delete_range": {"key": encode(key)}} for key in keys[start : start + TXN_OPS_MAX]]
            self.request("POST", "/v3/kv/txn", {"success": deletes})

    def compact(self, revision: int) -> None:
        if revision > self.compacted:
            self.request("POST", "/v3/kv/compaction", {"revision": revision, "physical": True})
            self.compacted = revision
