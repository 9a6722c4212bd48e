#!/usr/bin/env python3
"""Runs all backup commands against real object stores. `.ci/full stores` installs them."""

import argparse
import concurrent.futures
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import servers
from harness.members import Member
from harness.processes import Failed, Sandbox, require
from servers import BUCKET, DEADLINE_S, Store, eventually, run

STORES = {"minio": servers.minio, "seaweedfs": servers.seaweedfs, "azurite": servers.azurite}


class Cycle:
    """A lone member, and its backups in one store."""

    def __init__(self, binary: str, sandbox: Sandbox, store: Store) -> None:
        self.binary = binary
        self.sandbox = sandbox
        self.store = store
        self.variables = store.variables | {"SNAPSHOT_OWNER": "shop/demo"}
        self.target = f"{store.url}/shop"
        self.archive = f"{self.target}/archive"
        self.endpoints = ""

    def snapshot(self, *words: str, code: int = 0) -> str:
        output = run([self.binary, "snapshot", *words], self.variables, code)
        require("warning" not in output, f"{words} warns: {output}")
        return output

    def read(self, *words: str) -> Any:
        return json.loads(self.snapshot(*words, "--write-out=json"))

    def ctl(self, *words: str, stdin: str = "") -> str:
        return run([self.binary, "ctl", self.endpoints, *words], {}, stdin=stdin)

    def start(self, keys: str, *words: str, owner: str = "shop/demo") -> None:
        """Goes on with the member that a command creates, and checks its keys."""
        member = Member(self.sandbox, self.binary, data_dir=tempfile.mkdtemp(dir=self.sandbox.directory))
        run([self.binary, "snapshot", *words, *member.bootstrap_flags()], self.variables | {"SNAPSHOT_OWNER": owner})
        member.start()
        self.endpoints = f"--endpoints={member.url}"
        found = "".join(eventually(lambda: self.ctl("get", "--from-key", "--keys-only", "a")).split())
        require(found == keys, f"{words} gives the keys {found!r} instead of {keys!r}")

    def put_archived(self, key: str) -> int:
        revision: int = json.loads(self.ctl("put", key, "v", "--write-out=json"))["header"]["revision"]
        eventually(lambda: self.check_archived(revision))
        return revision

    def check_archived(self, revision: int) -> None:
        ranges = self.read("status", self.archive)["ranges"]
        require(ranges and ranges[-1]["to_revision"] == revision, f"the archive lacks {revision}: {ranges}")

    def check_listed(self, *names: str) -> None:
        listing = self.read("list", self.target)
        owned = sorted(backup["name"] for backup in listing["backups"] if backup.get("owner"))
        require(owned == list(names) and not listing.get("defects"), f"expected {names}: {listing}")

    def all_commands(self) -> None:
        # Write an archive and two snapshots.
        self.start("", "resume", self.target)
        follow = [self.binary, "snapshot", "follow", self.archive, "--interval=100ms", self.endpoints]
        archiver = self.sandbox.spawn("archiver", follow, env=self.sandbox.environment | self.variables)
        eventually(lambda: self.check_archived(1))
        for key in "ab":
            self.put_archived(key)
            self.snapshot("save", f"{self.target}/{key}.db", "--archive", self.archive, self.endpoints)
        revisions = [self.put_archived(key) for key in "cde"]
        archiver.terminate()
        require(archiver.wait(DEADLINE_S) == 0, "the archiver has failed")
        refusal = self.snapshot("save", f"{self.target}/a.db", self.endpoints, code=1)
        require("exists already" in refusal, refusal)

        # Read, merge and prune them.
        self.check_listed("a.db", "archive", "b.db")
        require(self.read("status", f"{self.target}/b.db")["totalKey"] == 2, "b.db lacks a key")
        require("Replaced 0" not in self.snapshot("merge", self.archive, "--older-than=0s"), "no chunk was merged")
        self.snapshot("delete", f"{self.target}/a.db", "--archive", self.archive)
        self.check_listed("archive", "b.db")
        history = {entry["revision"] for entry in self.read("history", self.archive)["revisions"]}
        require(history >= set(revisions), f"the history has only {history}")
        for backup in (self.archive, f"{self.target}/b.db"):
            self.snapshot("verify", backup)

        # Restore two copies, and then the cluster itself.
        self.start("ab", "restore", f"{self.target}/b.db", owner="")
        self.start("abc", "restore", self.archive, f"--to-revision={revisions[0]}", owner="")
        self.start("abcde", "resume", self.target)

        # This snapshot has two parts.
        for _ in range(9):
            self.ctl("put", "f", stdin="v" * 1_000_000)
        self.snapshot("save", f"{self.target}/f.db", self.endpoints)
        self.snapshot("verify", f"{self.target}/f.db")

    def missing_bucket_fails_a_deletion(self) -> None:
        self.snapshot("delete", f"{self.target}/absent.db")
        for flags in ([], [f"--archive={self.store.url}-typo/archive"]):
            refusal = self.snapshot("delete", f"{self.store.url}-typo/a.db", *flags, code=1)
            require("does not exist" in refusal, refusal)

    def denied_deletion_fails_at_once(self) -> None:
        variables = self.variables | servers.credentials_without_delete(self.store)
        before = servers.s3_request(self.store, "GET", "?list-type=2")
        refusal = run([self.binary, "snapshot", "delete", f"{self.target}/b.db", "--archive", self.archive], variables, 1)
        require("may not delete" in refusal, refusal)
        require(servers.s3_request(self.store, "GET", "?list-type=2") == before, "the refused deletion has left objects")

    def emptied_archive_is_ignored(self) -> None:
        names = re.findall("<Key>(shop/archive/.*?)</Key>", servers.s3_request(self.store, "GET", "?list-type=2"))
        for name in names:
            servers.s3_request(self.store, "DELETE", f"/{name}")
        self.check_listed("b.db", "f.db")
        self.start("abcdef", "resume", self.target)

    def bucket_in_endpoint_is_reported(self) -> None:
        variables = self.variables | {"AWS_ENDPOINT_URL": f"{self.variables['AWS_ENDPOINT_URL']}/{BUCKET}"}
        output = run([self.binary, "snapshot", "save", f"{self.target}/g.db", self.endpoints], variables)
        require("remove the bucket's name from the endpoint" in output, output)

    def offline_blob_names_its_remedy(self) -> None:
        servers.azure_put(self.store, "/shop/f.db", "comp=tier", {"x-ms-access-tier": "Archive"})
        refusal = self.snapshot("verify", f"{self.target}/f.db", code=1)
        require("az storage blob set-tier" in refusal, refusal)


def passes(binary: str, name: str) -> bool:
    try:
        with Sandbox(DEADLINE_S) as sandbox:
            cycle = Cycle(binary, sandbox, STORES[name](sandbox))
            cycle.all_commands()
            cycle.missing_bucket_fails_a_deletion()
            if name == "minio":
                cycle.denied_deletion_fails_at_once()
            if name == "azurite":
                cycle.offline_blob_names_its_remedy()
            else:
                cycle.emptied_archive_is_ignored()
                cycle.bucket_in_endpoint_is_reported()
    except (Failed, subprocess.TimeoutExpired) as error:
        print(f"{name}: FAILED: {error}")
        return False
    print(f"{name}: passed")
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the path of `quorate`")
    parser.add_argument("--only", choices=STORES)
    args = parser.parse_args()
    names = [args.only] if args.only else list(STORES)
    with concurrent.futures.ThreadPoolExecutor() as threads:
        results = list(threads.map(lambda name: passes(str(args.binary.resolve()), name), names))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
