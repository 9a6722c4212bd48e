"""Changes objects of one kind at random, and compares the API server's lists and watches with a model."""

import contextlib
import http.client
import json
import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from harness.processes import Failed, require
from loopback import WAIT_SECONDS_MAX, ControlPlane

Json = dict[str, Any]
PAGE = 400
# A full page exceeds the 512 KiB of one message of a `RangeStream`.
VALUE_BYTES = 2000


class Version(NamedTuple):
    name: str
    value: str
    revision: int


def version_of(found: Json) -> Version:
    metadata = found["metadata"]
    return Version(metadata["name"], metadata["annotations"]["value"], int(metadata["resourceVersion"]))


Event = tuple[str, Version]


def event(kind: str, version: Version) -> Event:
    # The response to a deletion has no revision to compare with.
    return kind, version._replace(revision=0) if kind == "DELETED" else version


def require_equal(what: str, expected: list[Any], found: list[Any]) -> None:
    for index, (one, other) in enumerate(zip(expected, found, strict=False)):
        require(one == other, f"{what}: item {index} is {other}, not {one}")
    require(len(found) == len(expected), f"{what}: {len(found)} items, not {len(expected)}")


class Collection:
    """The only writer of the objects at `path`, which therefore knows the exact order of their events."""

    def __init__(self, plane: ControlPlane, path: str, template: Json) -> None:
        self.plane = plane
        self.path = path
        self.template = template
        self.connection = plane.api.connect()
        self.headers = plane.api.headers | {"Content-Type": "application/json"}
        self.random = random.Random(path)
        self.objects: dict[str, Version] = {}
        self.events: list[Event] = []

    def request(self, method: str, suffix: str, body: Json | None = None, status: int = 200) -> Json:
        self.connection.request(method, self.path + suffix, json.dumps(body) if body else None, self.headers)
        response = self.connection.getresponse()
        text = response.read().decode()
        require(response.status == status, f"{method} {self.path}{suffix}: {response.status}, not {status}: {text[:300]}")
        return dict(json.loads(text))

    def manifest(self, version: Version) -> Json:
        revision = str(version.revision or "")
        metadata = {"name": version.name, "annotations": {"value": version.value}, "resourceVersion": revision}
        return self.template | {"metadata": metadata}

    def change(self, kind: str) -> None:
        """Causes one event of this type."""
        value = self.random.randbytes(VALUE_BYTES // 2).hex()
        name = f"o{value[:12]}" if kind == "ADDED" else self.random.choice(list(self.objects))
        if kind == "DELETED":
            self.request("DELETE", f"/{name}")
            self.events.append(event(kind, self.objects.pop(name)))
            return
        if kind == "ADDED":
            written = self.request("POST", "", self.manifest(Version(name, value, 0)), 201)
        else:
            written = self.request("PUT", f"/{name}", self.manifest(self.objects[name]._replace(value=value)))
        self.objects[name] = Version(name, value, version_of(written).revision)
        self.events.append(event(kind, self.objects[name]))

    def first_page(self) -> Json:
        return self.request("GET", f"?limit={PAGE}")

    def check_pages(self, page: Json, expected: list[Version]) -> None:
        """Continues a list. All pages must show the state at the first page."""
        found = [version_of(item) for item in page["items"]]
        while token := page["metadata"].get("continue"):
            remaining = page["metadata"]["remainingItemCount"]
            require(len(page["items"]) == PAGE, f"{self.path}: a page has {len(page['items'])} items")
            require(len(found) + remaining == len(expected), f"{self.path}: {remaining} items remain after {len(found)}")
            page = self.request("GET", f"?limit={PAGE}&continue={token}")
            found += map(version_of, page["items"])
        require_equal(f"the pages of {self.path}", expected, found)

    def state(self) -> list[Version]:
        return sorted(self.objects.values())

    def check_lists(self) -> None:
        self.check_pages(self.first_page(), self.state())
        found = [version_of(item) for item in self.request("GET", "")["items"]]
        require_equal(f"the list of {self.path}", self.state(), found)

    def watch(self, listed: Json, count: int) -> list[Event]:
        """Returns the first `count` events after a list."""
        query = f"?watch=1&timeoutSeconds={3 * WAIT_SECONDS_MAX}&resourceVersion={listed['metadata']['resourceVersion']}"
        with contextlib.closing(self.plane.api.connect()) as connection:
            connection.request("GET", self.path + query, headers=self.headers)
            response = connection.getresponse()
            return [self.read_event(response) for _ in range(count)]

    def read_event(self, response: http.client.HTTPResponse) -> Event:
        found = json.loads(response.readline() or "{}")
        if found.get("type") not in ("ADDED", "MODIFIED", "DELETED"):
            raise Failed(f"the watch of {self.path} ended early: {found}")
        return event(found["type"], version_of(found["object"]))

    def check_changes(self, kinds: list[str]) -> None:
        """Causes these events in random order, during a watch and between two pages of a list."""
        before = self.state()
        page = self.first_page()
        with ThreadPoolExecutor(1) as pool:
            watched = pool.submit(self.watch, page, len(kinds))
            for kind in self.random.sample(kinds, len(kinds)):
                self.change(kind)
            require_equal(f"the watch of {self.path}", self.events[-len(kinds) :], watched.result())
        self.check_pages(page, before)
        self.check_lists()

        # A second creation and an outdated update are conflicts.
        current = self.state()[0]
        self.request("POST", "", self.manifest(current._replace(revision=0)), 409)
        self.request("PUT", f"/{current.name}", self.manifest(Version(current.name, "late", current.revision - 1)), 409)
