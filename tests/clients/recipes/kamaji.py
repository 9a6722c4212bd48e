"""Replays the requests of Kamaji 26.8, and runs a real API server for each of two tenants.

Kamaji and `etcdctl` send their requests through the same Go client.
"""

import base64
import json
import uuid

import yaml
from cluster import eventually, ok
from harness.kubernetes import ApiServer
from harness.processes import Failed, kill, output

from . import manual
from .network import ADDRESSES, attempt
from .store import CLIENT_USAGE, Store, tls_flags

NAMESPACE = "kamaji-system"
OBJECTS = "/api/v1/namespaces/kube-system"
TENANT_EXTENSIONS = [
    "keyUsage=critical,digitalSignature",
    "extendedKeyUsage=clientAuth,serverAuth,codeSigning",
    "subjectKeyIdentifier=0102030406",
]


def play_cert_manager(network):
    """Issues the Certificates of the manual. Returns the Secret of each CA issuer."""
    issuers = {}
    for issuer in manual.manifests("kamaji", "Issuer"):
        ca = issuer["spec"].get("ca")
        issuers[issuer["metadata"]["name"]] = ca and network.secret(ca["secretName"])
    for certificate in manual.manifests("kamaji", "Certificate"):
        spec = certificate["spec"]
        network.issue(spec["secretName"], f"/CN={spec['commonName']}", issuers[spec["issuerRef"]["name"]], CLIENT_USAGE)
    return issuers


class Kamaji:
    """Kamaji's connection to a DataStore."""

    def __init__(self, network, spec):
        def file(pair, part):
            reference = spec["tlsConfig"][pair][part]["secretReference"]
            return network.secret(reference["name"]) / reference["keyPath"]

        self.endpoints = ",".join(f"https://{endpoint}" for endpoint in spec["endpoints"])
        self.issuer = file("certificateAuthority", "privateKey").parent
        self.root = [
            f"--cacert={file('certificateAuthority', 'certificate')}",
            f"--cert={file('clientCertificate', 'certificate')}",
            f"--key={file('clientCertificate', 'privateKey')}",
        ]

    def attempt(self, credentials, *arguments):
        return attempt("etcdctl", f"--endpoints={self.endpoints}", "--command-timeout=60s", *credentials, *arguments)

    def ctl(self, *arguments):
        return output(self.attempt(self.root, *arguments))

    def lacks(self, kind, name):
        """Kamaji compares the client's error with a constant. `etcdctl` prints this text only for that constant."""
        return f"Error: etcdserver: {kind} name not found" in self.attempt(self.root, kind, "get", name).stderr

    def add_tenant(self, name):
        self.ctl("auth", "status")
        ok("a new tenant has no user and no role", self.lacks("user", name) and self.lacks("role", name))
        self.ctl("user", "add", name, "--no-password")
        self.ctl("role", "add", name)
        self.ctl("role", "grant-permission", name, "readwrite", f"/{name}/", "--prefix")
        self.ctl("user", "grant-role", name, name)
        ok("its user has its role", json.loads(self.ctl("user", "get", name, "--write-out=json"))["roles"] == [name])

    def delete_tenant(self, name):
        self.ctl("role", "delete", name)
        self.ctl("del", f"/{name}/", "--prefix")
        self.ctl("user", "delete", name)


class Tenant:
    """A TenantControlPlane. Kamaji names its user, its role and its prefix after its UID."""

    def __init__(self, network, kamaji, address):
        self.kamaji = kamaji
        self.name = str(uuid.uuid4())
        self.prefix = f"/{self.name}/"
        kamaji.add_tenant(self.name)
        self.secret = network.issue(self.name, f"/O=system:masters/CN={self.name}", kamaji.issuer, TENANT_EXTENSIONS)
        self.api = ApiServer(network.sandbox, kamaji.endpoints.split(","), f"api-{address}", address)
        self.process = self.api.start(
            f"--etcd-prefix=/{self.name}",
            "--etcd-compaction-interval=0",
            f"--etcd-cafile={self.secret}/ca.crt",
            f"--etcd-certfile={self.secret}/tls.crt",
            f"--etcd-keyfile={self.secret}/tls.key",
        )
        self.api.call("POST", f"{OBJECTS}/secrets", {"metadata": {"name": "owner"}, "stringData": {"name": self.name}})
        # The API server attaches an Event to a lease.
        subject = {"kind": "Secret", "namespace": "kube-system", "name": "owner"}
        self.api.call("POST", f"{OBJECTS}/events", {"metadata": {"name": "created"}, "involvedObject": subject})

    def owner(self):
        return base64.b64decode(self.api.call("GET", f"{OBJECTS}/secrets/owner")["data"]["name"]).decode()

    def attempt(self, *arguments):
        return self.kamaji.attempt(tls_flags(self.secret), *arguments)

    def is_denied(self, *arguments):
        done = self.attempt(*arguments)
        return done.returncode != 0 and "permission denied" in done.stdout + done.stderr

    def watch(self):
        since = self.api.call("GET", f"{OBJECTS}/secrets")["metadata"]["resourceVersion"]
        return self.api.open("GET", f"{OBJECTS}/secrets?watch=true&resourceVersion={since}")

    def sees_new_secret(self, watch):
        created = self.api.call("POST", f"{OBJECTS}/secrets", {"metadata": {"generateName": "watched-"}})
        return json.loads(watch.readline()) == {"type": "ADDED", "object": created}


def check_isolation(store, tenant, other):
    key = f"{other.prefix}secrets/kube-system/owner"
    (event,) = store.get(f"{other.prefix}events/kube-system/created")["kvs"]
    ok("an API server reads its own object of a shared name", tenant.owner() == tenant.name)
    ok("the other's object is under the other's prefix", store.get(key)["count"] == 1)
    own_keys = output(tenant.attempt("get", tenant.prefix, "--prefix", "--keys-only"))
    ok("a tenant may read its own keys", f"{tenant.prefix}secrets/kube-system/owner" in own_keys)
    requests = {
        "read the other's key": ["get", key],
        "list all keys": ["get", "/", "--prefix", "--keys-only"],
        "watch the other's keys": ["watch", other.prefix, "--prefix"],
        "overwrite the other's key": ["put", key, "taken"],
        "delete the other's keys": ["del", other.prefix, "--prefix"],
        "revoke the other's lease": ["lease", "revoke", f"{event['lease']:x}"],
        "take the other's role": ["user", "grant-role", tenant.name, other.name],
        "save a snapshot": ["snapshot", "save", tenant.secret / "all.db"],
    }
    for claim, request in requests.items():
        ok(f"a tenant may not {claim}", tenant.is_denied(*request))


def check_manifests(api):
    """Validates the QuorateCluster of every recipe, since this test has an API server."""
    crd = manual.CHECKOUT / "crds" / "quorateclusters.yaml"
    api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", yaml.safe_load(crd.read_text()))
    clusters = "/apis/quorate.io/v1alpha1/namespaces/default/quorateclusters"
    eventually("the CRD is served", lambda: api.call("GET", clusters))
    for page in ("apisix", "kamaji", "milvus"):
        (manifest,) = manual.manifests(page, "QuorateCluster")
        try:
            api.call("POST", f"{clusters}?fieldValidation=Strict", manifest)
        except Failed as error:
            raise Failed(f"the CRD refuses the cluster for {page}: {error}") from error
    ok("the CRD accepts the cluster of every recipe")


def test(network):
    issuers = play_cert_manager(network)
    (manifest,) = manual.manifests("kamaji", "QuorateCluster")
    store = Store(network, manifest, NAMESPACE, issuers[manifest["spec"]["tls"]["certManager"]["issuerRef"]["name"]])
    (data_store,) = manual.manifests("kamaji", "DataStore")
    kamaji = Kamaji(network, data_store["spec"])
    first = Tenant(network, kamaji, ADDRESSES[0])
    second = Tenant(network, kamaji, ADDRESSES[1])
    check_isolation(store, first, second)
    check_isolation(store, second, first)

    with first.watch() as first_watch, second.watch() as second_watch:
        for at in store.lose_each_leader():
            seen = [first.sees_new_secret(first_watch), second.sees_new_secret(second_watch)]
            ok(f"both tenants' watches continue after leader {at} is killed", all(seen))
        kill(first.process)
        kamaji.delete_tenant(first.name)
        store.compact()
        ok("a watch outlasts a compaction and another tenant's deletion", second.sees_new_secret(second_watch))
    ok("the deleted tenant has no keys", "kvs" not in store.get(first.prefix, "--prefix"))
    ok("its certificate opens nothing", first.is_denied("put", f"{first.prefix}key", "value"))
    ok("the other tenant keeps its objects", second.owner() == second.name)
    check_manifests(second.api)
