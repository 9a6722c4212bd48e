"""Stands in for the operator: runs a QuorateCluster as three processes, and writes its Secrets."""

import json
import shutil

from cluster import eventually
from harness.members import Member, fetch, spawn_cluster
from harness.processes import output

from .network import ADDRESSES, attempt

CLIENT_USAGE = ["extendedKeyUsage=clientAuth"]


def tls_flags(secret):
    """Returns the flags with which `etcdctl` uses a Secret."""
    return [f"--cacert={secret}/ca.crt", f"--cert={secret}/tls.crt", f"--key={secret}/tls.key"]


class Store:
    """A cluster with the client port that its manifest asks for. The members talk to each other in plaintext."""

    def __init__(self, network, manifest, namespace, issuer=None):
        self.network = network
        self.name = manifest["metadata"]["name"]
        spec = manifest["spec"]
        names = [self.name, f"{self.name}.{namespace}.svc"]
        network.add_service(names)

        tls = spec.get("tls", {})
        has_tls = tls.get("mode") != "Disabled"
        self.scheme = "https" if has_tls else "http"
        self.root = []  # the flags with which `etcdctl` has full access
        self.flags = []
        if has_tls:
            self.add_tls(tls, names, issuer)
        self.members = [self.new_member(at) for at in range(3)]
        spawn_cluster(self.members)
        self.wait_ready()
        if spec.get("auth", {}).get("enabled"):
            self.enable_auth(spec["auth"])

    def add_tls(self, tls, names, issuer):
        network = self.network
        own_ca = network.issue(f"{self.name}-ca", f"/CN={self.name}-ca")
        hosts = [f"DNS:{name}" for name in names] + [f"IP:{address}" for address in ADDRESSES]
        usage = ["extendedKeyUsage=serverAuth", f"subjectAltName={','.join(hosts)}"]
        server = network.issue(f"{self.name}-server", f"/CN={self.name}", issuer or own_ca, usage)
        for user in ("root", "client"):
            secret = network.issue(f"{self.name}-{user}", f"/CN={user}", own_ca, CLIENT_USAGE)
            shutil.copy(server / "ca.crt", secret)
        self.root = tls_flags(network.secret(f"{self.name}-root"))

        client_cas = [own_ca, *([network.secret(tls["secrets"]["clientCA"])] if "secrets" in tls else [])]
        bundle = server / "client-ca.crt"
        bundle.write_text("".join((ca / "ca.crt").read_text() for ca in client_cas))
        self.flags = [f"--cert-file={server}/tls.crt", f"--key-file={server}/tls.key"]
        verify = [f"--trusted-ca-file={bundle}", "--client-cert-auth"]
        if tls.get("clientAuth") != "Optional":
            self.flags += verify
        elif not network.is_etcd:  # etcd cannot make client certificates optional.
            self.flags += [*verify, "--quorate-client-cert-optional"]

    def enable_auth(self, auth):
        if "rootSecretRef" in auth:
            password = (self.network.secret(auth["rootSecretRef"]["name"]) / "password").read_text()
            self.ctl("user", "add", f"root:{password}")
            self.root.append(f"--user=root:{password}")
        else:
            self.ctl("user", "add", "root", "--no-password")
        self.ctl("user", "grant-role", "root", "root")
        self.ctl("auth", "enable")

    def new_member(self, at):
        return Member(
            self.network.sandbox,
            self.network.program,
            f"{self.name}-{at}",
            [f"--listen-metrics-urls=http://{ADDRESSES[at]}:2381", *self.flags],
            url=f"{self.scheme}://{ADDRESSES[at]}:2379",
            peer_url=f"http://{ADDRESSES[at]}:2380",
        )

    def running(self):
        return [at for at, member in enumerate(self.members) if member.exit_code() is None]

    def wait_ready(self):
        pages = [f"http://{ADDRESSES[at]}:2381/readyz" for at in self.running()]
        eventually("the members are ready", lambda: all(fetch(page) for page in pages))

    def ctl(self, *arguments):
        """Runs `etcdctl` with full access on the running members."""
        endpoints = ",".join(self.members[at].url for at in self.running())
        return output(attempt("etcdctl", f"--endpoints={endpoints}", "--command-timeout=60s", *self.root, *arguments))

    def get(self, *arguments):
        return json.loads(self.ctl("get", "--write-out=json", *arguments))

    def compact(self):
        self.ctl("compact", "--physical", str(self.get("any")["header"]["revision"]))

    def lose_each_leader(self):
        """Kills each member in turn as the leader. Yields its index once the others are ready, then restarts it."""
        for at in range(3):
            eventually(f"member {at} leads", lambda at=at: self.make_leader(at))
            self.members[at].kill()
            self.wait_ready()
            yield at
            self.members[at].spawn()
            self.wait_ready()

    def make_leader(self, at):
        statuses = json.loads(self.ctl("endpoint", "status", "--write-out=json"))
        (status,) = (each["Status"] for each in statuses if each["Endpoint"] == self.members[at].url)
        member = status["header"]["member_id"]
        if status["leader"] != member:
            self.ctl("move-leader", f"{member:x}")
        return status["leader"] == member
