"""Replays the requests that APISIX 3.16 sends to the JSON gateway, and judges the responses as APISIX does."""

import base64
import concurrent.futures
import contextlib
import http.client
import json
import ssl
import urllib.parse

from cluster import eventually, ok
from harness.members import encode, prefix_range
from harness.processes import Failed

from . import manual
from .store import Store

PREFIX = "/apisix"
VERSION_MIN = (3, 4, 0)
ROUTES = 50  # in one burst
# APISIX sends every option of a range request.
RANGE_OPTIONS = {
    **dict.fromkeys(["limit", "revision", "sort_order", "sort_target"], 0),
    **dict.fromkeys(["min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"], 0),
    **dict.fromkeys(["serializable", "keys_only", "count_only"], False),
}


def decode(text):
    return base64.b64decode(text).decode()


class Gateway:
    """APISIX's client. It uses HTTP/1.1 without a client certificate, and sends no Content-Type."""

    def __init__(self, network, values):
        store, tls = values["externalEtcd"], values["apisix"]["ssl"]
        self.address = urllib.parse.urlsplit(store["host"][0]).netloc
        self.tls = ssl.create_default_context(cafile=network.secret(tls["existingCASecret"]) / tls["certCAFilename"])
        password = (network.secret(store["existingSecret"]) / store["secretPasswordKey"]).read_text()
        self.login = {"name": store["user"], "password": password}
        self.log_in()

    def log_in(self):
        """APISIX keeps a token for at least three minutes, and does not log in again after a refusal."""
        self.headers = {}
        self.headers["Authorization"] = self.post("auth/authenticate", **self.login)["token"]

    @contextlib.contextmanager
    def request(self, method, path, body=None):
        with contextlib.closing(http.client.HTTPSConnection(self.address, context=self.tls, timeout=60)) as connection:
            connection.request(method, path, body and json.dumps(body), self.headers)
            with connection.getresponse() as response:
                if response.status != 200:
                    raise Failed(f"{path}: status {response.status}: {response.read()}")
                yield response

    def post(self, route, **body):
        with self.request("POST", f"/v3/{route}", body) as response:
            return json.load(response)

    def read(self, prefix):
        return self.post("kv/range", **prefix_range(prefix), **RANGE_OPTIONS)

    def put_route(self, name, uri="/", **options):
        route = encode(json.dumps({"id": name, "uri": uri}))
        return self.post("kv/put", key=encode(f"{PREFIX}/routes/{name}"), value=route, prev_kv=True, **options)


def contents(page):
    return {decode(kv["key"]): decode(kv["value"]) for kv in page.get("kvs", [])}


class Worker:
    """The configuration of a worker, which follows one watch on the whole prefix."""

    def __init__(self, gateway):
        self.gateway = gateway
        page = gateway.read(PREFIX)
        self.config = contents(page)
        self.next_revision = int(page["header"]["revision"]) + 1

    @contextlib.contextmanager
    def watch(self):
        """Yields the responses that follow the creation of the watcher."""
        request = {"create_request": prefix_range(f"{PREFIX}/") | {"start_revision": self.next_revision}}
        with self.gateway.request("POST", "/v3/watch", request) as response:
            results = (json.loads(line)["result"] for line in response)
            if not (response.chunked and next(results)["created"]):
                raise Failed("the watch is not a chunked stream that begins with `created`")
            yield results

    def catch_up(self, results):
        """Applies responses until the configuration equals that in the store."""
        stored = contents(self.gateway.read(PREFIX))
        while self.config != stored:
            self.apply(next(results))

    def apply(self, result):
        # APISIX resumes from the revision in the header, not from those of the events.
        revision = int(result["header"]["revision"])
        if revision < self.next_revision:
            raise Failed(
                f"APISIX would assume a reset and reload all: revision {revision} after {self.next_revision - 1}"
            )
        if revision > self.next_revision:
            self.next_revision = revision + 1
        for event in result["events"]:
            key = decode(event["kv"]["key"])
            if event.get("type") == "DELETE":
                self.config.pop(key, None)
            else:
                self.config[key] = decode(event["kv"]["value"])


def start(gateway):
    with gateway.request("GET", "/version") as response:
        version = json.load(response)["etcdcluster"]
    numbers = tuple(map(int, version.split(".")))
    ok(f"the version check accepts {version}", len(numbers) == 3 and numbers >= VERSION_MIN)
    directories = {f"{PREFIX}/{name}/": "init_dir" for name in ("routes", "upstreams", "consumers")}
    for key, value in directories.items():
        gateway.post("kv/put", key=encode(key), value=encode(value))
    ok("the start logs in and creates its directories", contents(gateway.read(PREFIX)) == directories)


def administer(gateway):
    """Sends the requests of the Admin API's PUT, PATCH and DELETE."""
    created = gateway.put_route("shop")
    updated = gateway.put_route("shop", "/shop")
    ok("PUT tells a new route from a changed route", "prev_kv" not in created and "prev_kv" in updated)

    key = encode(f"{PREFIX}/routes/shop")
    unchanged = {"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": updated["header"]["revision"]}
    patch = {"compare": [unchanged], "success": [{"requestPut": {"key": key, "value": encode("{}")}}]}
    outcomes = [gateway.post("kv/txn", **patch).get("succeeded") for _ in range(2)]
    ok("PATCH fails if the route has changed meanwhile", outcomes == [True, None])
    outcomes = [gateway.post("kv/deleterange", key=key).get("deleted") for _ in range(2)]
    ok("DELETE tells whether the route existed", outcomes == ["1", None])

    lease = gateway.post("lease/grant", TTL=5, ID=0)["ID"]
    gateway.put_route("brief", lease=lease)
    ok("a lease is renewed", gateway.post("lease/keepalive", ID=lease)["result"]["TTL"] == "5")
    eventually("a route with a TTL expires", lambda: not contents(gateway.read(f"{PREFIX}/routes/brief")))


def put_burst(gateway, name):
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: gateway.put_route(f"{name}-{number}", "/" * 2000), range(ROUTES)))


def test(network):
    (manifest,) = manual.manifests("apisix", "QuorateCluster")
    (network.secret(manifest["spec"]["auth"]["rootSecretRef"]["name"]) / "password").write_text("secret")
    store = Store(network, manifest, "apisix")
    gateway = Gateway(network, manual.values("apisix", "externalEtcd"))
    start(gateway)

    worker = Worker(gateway)
    with worker.watch() as results:
        administer(gateway)
        put_burst(gateway, "live")
        worker.catch_up(results)
    ok("an open watch delivers every change")

    put_burst(gateway, "compacted")
    store.compact()
    with worker.watch() as results:
        result = next(results)
    ok("a compacted watch names the revision to reload", result["canceled"] and int(result["compact_revision"]) > 0)
    worker = Worker(gateway)

    for at in store.lose_each_leader():
        if network.is_etcd:  # A restarted etcd has lost its tokens.
            gateway.log_in()
        put_burst(gateway, f"without{at}")
        with worker.watch() as results:
            worker.catch_up(results)
        ok(f"the token works and the watch resumes after leader {at} is killed")
