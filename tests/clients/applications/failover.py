"""Patroni with two PostgreSQL servers. Patroni keeps its leader lock through the JSON gateway, with a password."""

import glob
import json
import os
import pathlib
import shutil
import signal
import sys
import time

import patroni
import psycopg
from cluster import eventually, ok
from harness.members import fetch
from harness.processes import free_port, kill

# The shortest lease that Patroni allows.
TTL_SECONDS = 20
LOGIN = {"username": "patroni", "password": "secret"}


class Database:
    """A Patroni and its PostgreSQL."""

    def __init__(self, cluster, name, packages):
        self.api_port = free_port()
        self.port = free_port()
        home = cluster.sandbox.directory / name
        home.mkdir()
        api, address = f"127.0.0.1:{self.api_port}", f"127.0.0.1:{self.port}"
        settings = {
            "scope": "shop",
            "name": name,
            "etcd3": {"hosts": cluster.endpoints} | LOGIN,
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"ttl": TTL_SECONDS, "loop_wait": 2, "retry_timeout": 9}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(home / "data"),
                "bin_dir": max(glob.glob("/usr/lib/postgresql/*/bin"), default=""),
                "pgpass": str(home / "pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "copier"}},
                "parameters": {"unix_socket_directories": "", "shared_buffers": "16MB", "fsync": "off"},
                "basebackup": {"checkpoint": "fast"},
            },
        }
        (home / "patroni.yml").write_text(json.dumps(settings))
        user = {}
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root.
            shutil.chown(home, "postgres")
            user = {"user": "postgres", "group": "postgres", "extra_groups": []}
        env = {"PATH": "/usr/local/bin:/usr/bin:/bin", "HOME": str(home), "PYTHONPATH": str(packages)}
        self.process = cluster.sandbox.spawn(name, [sys.executable, "-m", "patroni", home / "patroni.yml"], env=env, **user)
        self.data = home / "data"
        cluster.sandbox.callback(self.crash)

    def status(self):
        return json.loads(fetch(f"http://127.0.0.1:{self.api_port}/patroni"))

    def connect(self):
        return psycopg.connect(host="127.0.0.1", port=self.port, user="postgres", autocommit=True)

    def value(self, query):
        with self.connect() as connection:
            return connection.execute(query).fetchone()[0]

    def crash(self):
        kill(self.process)
        # Patroni detaches PostgreSQL. SIGQUIT ends it without a checkpoint; SIGKILL would leak its shared memory.
        pid_file = self.data / "postmaster.pid"
        if pid_file.exists():
            os.kill(int(pid_file.read_text().split()[0]), signal.SIGQUIT)
            eventually("PostgreSQL has exited", lambda: not pid_file.exists())


def test(cluster):
    cluster.require_password(LOGIN["username"], LOGIN["password"], "/service/")
    # The user `postgres` may be unable to read the cache.
    cluster.sandbox.directory.chmod(0o755)
    packages = shutil.copytree(pathlib.Path(patroni.__file__).parents[1], cluster.sandbox.directory / "packages")
    first = Database(cluster, "first", packages)
    eventually("the first server is the primary", lambda: fetch(f"http://127.0.0.1:{first.api_port}/primary"))
    second = Database(cluster, "second", packages)
    eventually("the second server replicates", lambda: second.status()["replication_state"] == "streaming")
    ok("Patroni starts a primary and a replica")

    # A demotion would end this connection.
    with first.connect() as session:
        session.execute("create table orders (id serial)")
        # Each member dies once, so Patroni loses its own endpoint too.
        for at in range(3):
            cluster.kill_as_leader(at)
            until = time.monotonic() + TTL_SECONDS + 5
            while time.monotonic() < until:
                orders = session.execute("insert into orders default values returning id").fetchone()[0]
                time.sleep(0.2)
            is_replica = second.value("select pg_is_in_recovery()")
            ok(f"no failover after leader {at} of the store is killed", is_replica and first.status()["timeline"] == 1)
            cluster.restart(at)

    eventually("the replica has all rows", lambda: second.value("select count(*) from orders") == orders)
    first.crash()
    began = time.monotonic()
    eventually("the replica takes writes", lambda: second.value("insert into orders default values returning id"))
    has_rows = second.value("select count(*) from orders") == orders + 1
    ok(f"the replica takes over {time.monotonic() - began:.0f} s after the primary is killed", has_rows)
