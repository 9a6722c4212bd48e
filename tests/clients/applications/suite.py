"""Runs applications that keep their state in etcd. Each gets three members, and outlives their leader.

usage: suite.py SERVER NAME...
"""

import http.server
import json
import sys
import threading
import time

import dns.message
import dns.query
import failover
from cluster import Cluster, eventually, ok, run_tests
from harness.members import fetch
from harness.processes import free_port
from tooz import coordination

LOCK_SECONDS = 10


def tooz(cluster):
    """OpenStack's locks and groups, through the JSON gateway. A coordinator knows only one endpoint."""
    one, other = (
        coordination.get_coordinator(f"etcd3+http://{cluster.endpoints[at]}?lock_timeout={LOCK_SECONDS}", name)
        for at, name in [(1, b"one"), (2, b"other")]
    )
    for coordinator in (one, other):
        coordinator.start()
        cluster.sandbox.callback(coordinator.stop)
    one.create_group(b"workers").get()
    one.join_group(b"workers").get()
    ok("a group has its member", other.get_members(b"workers").get() == {b"one"})

    held, wanted = one.get_lock(b"volume"), other.get_lock(b"volume")
    ok("a lock has one holder", held.acquire(blocking=False) and not wanted.acquire(blocking=False))
    cluster.kill_as_leader(0)
    cluster.wait_healthy()
    until = time.monotonic() + 2 * LOCK_SECONDS
    while time.monotonic() < until:
        one.heartbeat()
        time.sleep(1)
    ok("the holder keeps the lock after the leader is killed", held.acquired and not wanted.acquire(blocking=False))
    ok("a released lock passes on", held.release() and wanted.acquire(blocking=False))
    eventually("the lock expires", lambda: held.acquire(blocking=False))
    ok("a lock without heartbeats passes on")


def traefik(cluster):
    """Routes from the provider `etcd`, which watches a prefix over gRPC."""
    port = free_port()
    backend_port = free_port()

    class Backend(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(self.headers["Host"].encode())

        def log_message(self, *_):
            pass

    backend = http.server.HTTPServer(("127.0.0.1", backend_port), Backend)
    threading.Thread(target=backend.serve_forever, daemon=True).start()
    cluster.sandbox.callback(backend.shutdown)
    cluster.put("traefik/http/services/shop/loadbalancer/servers/0/url", f"http://127.0.0.1:{backend_port}")
    flags = ["--global.checknewversion=false", "--global.sendanonymoususage=false"]
    flags += [f"--entrypoints.web.address=127.0.0.1:{port}", f"--providers.etcd.endpoints={','.join(cluster.endpoints)}"]
    cluster.sandbox.spawn("traefik", ["traefik", *flags])

    def route(name):
        host = f"{name}.test"
        cluster.put(f"traefik/http/routers/{name}/service", "shop")
        cluster.put(f"traefik/http/routers/{name}/rule", f"Host(`{host}`)")
        eventually(f"{host} is routed", lambda: fetch(f"http://127.0.0.1:{port}/", headers={"Host": host}) == host)

    follow_changes(cluster, "Traefik applies a new route", route)


def coredns(cluster):
    """Records from the plugin `etcd`, which reads them over gRPC."""
    port = free_port()
    urls = " ".join(f"http://{endpoint}" for endpoint in cluster.endpoints)
    (cluster.sandbox.directory / "Corefile").write_text(f"test:{port} {{\n bind 127.0.0.1\n etcd {{\n endpoint {urls}\n }}\n}}\n")
    cluster.sandbox.spawn("coredns", ["coredns"])

    def resolve(name):
        cluster.put(f"/skydns/test/{name}", json.dumps({"text": name}))
        query = dns.message.make_query(f"{name}.test", "TXT")
        records = eventually(f"{name} resolves", lambda: dns.query.udp(query, "127.0.0.1", 5, port).answer)
        assert records[0][0].strings == (name.encode(),), records

    follow_changes(cluster, "CoreDNS serves a new record", resolve)


def follow_changes(cluster, claim, change):
    change("start")
    ok(claim)
    for at in range(3):
        cluster.kill_as_leader(at)
        change(f"without{at}")
        ok(f"{claim} after leader {at} is killed")
        cluster.restart(at)


if __name__ == "__main__":
    tests = {"patroni": failover.test, "tooz": tooz, "traefik": traefik, "coredns": coredns}
    sys.exit(run_tests("applications", tests, Cluster))
