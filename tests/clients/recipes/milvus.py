"""Runs a real standalone Milvus, from the binary in its makers' Python package."""

import importlib.resources
import json
import lzma
import re

import yaml
from cluster import eventually, ok
from harness.members import fetch
from harness.processes import Failed, kill

from . import manual
from .network import ADDRESSES
from .store import Store

API = "http://127.0.0.1:19530/v1/vector"
PACKAGE = importlib.resources.files("milvus") / "data"
COMPONENTS = ["rootCoord", "proxy", "queryCoord", "queryNode", "indexNode", "dataCoord", "dataNode"]
DIMENSION = 32
SESSIONS = "by-dev/meta/session/"


def unpack(directory):
    directory.mkdir()
    for packed in (PACKAGE / "bin").glob("*.lzma"):
        file = directory / packed.stem
        file.write_bytes(lzma.decompress(packed.read_bytes()))
        file.chmod(0o755)


def etcd_settings(network, values):
    """Returns the section `etcd` that the chart's values lead to, with the paths of the mounted Secrets."""
    user = values.get("extraConfigFiles", {}).get("user.yaml", "etcd: {}")
    secrets = {volume["name"]: volume["secret"]["secretName"] for volume in values.get("volumes", [])}
    for mount in values.get("volumeMounts", []):
        user = user.replace(mount["mountPath"], str(network.secret(secrets[mount["name"]])))
    return {"endpoints": values["externalEtcd"]["endpoints"]} | yaml.safe_load(user)["etcd"]


class Milvus:
    """A Milvus with the chart's `values`."""

    def __init__(self, network, values):
        self.network = network
        self.home = network.sandbox.directory / "milvus"
        configs = self.home / "configs"
        configs.mkdir(parents=True)
        self.binaries = self.home / "bin"
        unpack(self.binaries)
        (configs / "glog.conf").write_text("--logtostderr=true\n")
        # The chart adds `default.yaml` and `user.yaml`. This build reads only `milvus.yaml`.
        config = self.base_config()
        config["etcd"] |= etcd_settings(network, values)
        (configs / "milvus.yaml").write_text(yaml.safe_dump(config))
        self.start()

    def base_config(self):
        """Returns the package's configuration, with local files and without its embedded etcd."""
        template = (PACKAGE / "config.yaml.template").read_text()
        with_defaults = re.sub(r"\{\{[^}:]*: (.*?) \}\}", r"\1", template)
        config = yaml.safe_load(re.sub(r"\{\{ (\w+) \}\}", rf"{self.home}/\1", with_defaults))
        config["etcd"]["use"]["embed"] = False
        config["log"] = {"level": "info"}
        for component in COMPONENTS:
            config[component]["ip"] = ADDRESSES[0]
        return config

    def start(self):
        env = {
            "DEPLOY_MODE": "STANDALONE",
            "LD_LIBRARY_PATH": str(self.binaries),
            "MILVUSCONF": str(self.home / "configs"),
        }
        self.process = self.network.sandbox.spawn("milvus", [self.binaries / "milvus", "run", "standalone"], env=env)
        eventually("Milvus is healthy", lambda: fetch("http://127.0.0.1:9091/healthz") == "OK")

    def call(self, route, **request):
        body = json.dumps(request).encode()
        response = json.loads(fetch(f"{API}/{route}", body, {"Content-Type": "application/json"}))
        if response["code"] != 200:
            raise Failed(f"{route}: {response}")
        return response["data"]

    def fill(self, collection):
        """Creates a collection with its index, and inserts a row. Milvus records both in the store."""
        request = {"collectionName": collection, "dimension": DIMENSION}
        eventually("Milvus creates a collection", lambda: self.call("collections/create", **request) == {})
        self.call("insert", collectionName=collection, data=[{"vector": [1.0] * DIMENSION, "label": collection}])

    def find(self, collection):
        def labels():
            rows = self.call("search", collectionName=collection, vector=[1.0] * DIMENSION, outputFields=["label"])
            return [row["label"] for row in rows]

        eventually(f"a search finds the row of {collection}", lambda: labels() == [collection])


def sessions(store):
    return {kv["key"]: kv["lease"] for kv in store.get(SESSIONS, "--prefix")["kvs"] if "lease" in kv}


def test_plaintext(network):
    (manifest,) = manual.manifests("milvus", "QuorateCluster")
    manifest["spec"]["tls"] = {"mode": "Disabled"}
    Store(network, manifest, "milvus")
    values = manual.values("milvus", "externalEtcd")
    milvus = Milvus(network, {key: values[key] for key in ("etcd", "externalEtcd")})
    milvus.fill("plain")
    milvus.find("plain")
    ok("Milvus stores and finds a vector")


def test_tls(network):
    (manifest,) = manual.manifests("milvus", "QuorateCluster")
    store = Store(network, manifest, "milvus")
    milvus = Milvus(network, manual.values("milvus", "externalEtcd"))
    registered = sessions(store)
    ok(f"Milvus registers {len(registered)} sessions with a client certificate", len(registered) >= len(COMPONENTS))

    collections = []
    for at in store.lose_each_leader():
        collections.append(f"without{at}")
        milvus.fill(collections[-1])
        milvus.find(collections[-1])
        ok(f"Milvus keeps its sessions and takes writes after leader {at} is killed", sessions(store) == registered)

    kill(milvus.process)
    eventually("the sessions expire", lambda: not sessions(store))
    milvus.start()
    for collection in collections:
        milvus.find(collection)
    ok("after a crash of Milvus its sessions expire, and a new process finds every collection")
