#!/usr/bin/env python3
"""Raises the alerts for hosts with real members, an archiver and Prometheus. `.ci/full alerts` installs Prometheus.

Prometheus loads the files in `server/monitoring` with the addresses of this test and with shorter times. It also loads
rules with the thresholds of etcd's mixin, because people keep those after a migration. The scenario `commits` needs strace.
"""

import argparse
import json
import random
import re
import sys
import time
import urllib.error
import urllib.parse
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.members import Member, encode, fetch, local_url, spawn_cluster
from harness.processes import (
    LOOPBACK,
    Failed,
    Sandbox,
    free_port,
    kill,
    require,
    sleep,
    wait_until,
)

HERE = Path(__file__).resolve().parent
MONITORING = HERE.parents[2] / "server/monitoring"
RULE_FILES = [MONITORING / "alerts.yaml", HERE / "etcd-thresholds.yaml", HERE / "strict-commits.yaml"]

SCRAPE_SECONDS = 1
# A scrape delays the requests that arrive meanwhile, so latencies are judged at the interval of prometheus.yaml.
USUAL_SCRAPE_SECONDS = 15
# Replaces the `for` of every rule.
PENDING_SECONDS = 5
WAIT_SECONDS_MAX = 120
# Long enough for several scrapes, flushes of the state store, and uploads of the archiver.
LOAD_SECONDS = 75
ROUNDS_PER_SECOND = 10
SMALL_QUOTA_BYTES = 4_000_000
LARGE_VALUE_BYTES = 100_000
# The metrics of a limit exist only while a quota has that limit.
PREFIX_QUOTAS = "quotas:\n  - prefix: load/\n    keys: 100000\n    bytes: 1Gi\n    writtenBytesPerSecond: 100MB\n"
# This metric has a series only while an alarm is raised.
ALARM_METRIC = "etcd_debugging_server_alarms"

# The alerts at a 99th percentile of 100 ms and of 250 ms.
COMMIT_ALERTS = ("EtcdCommitsAbove100ms", "EtcdCommitsSlow")
HEAVY_BYTES_PER_SECOND = 1_000_000
HEAVY_VALUE_BYTES = 1000
HEAVY_KEYS = 20_000
# A member commits about every 5 s. Without commits, the alerts would be silent for lack of data.
COMMITS_MIN = 10
SLOW_SYNC_MS = 300


def replace_once(text: str, old: str, new: str) -> str:
    require(text.count(old) == 1, f"prometheus.yaml must contain {old!r} once")
    return text.replace(old, new)


class Site:
    """Three members with peer TLS, an archiver that writes to a directory, and a Prometheus that scrapes all four."""

    def __init__(self, sandbox: Sandbox, binary: str, *flags: str, scrape_seconds: int = SCRAPE_SECONDS) -> None:
        self.sandbox = sandbox
        self.binary = binary
        self.metrics_addresses: list[str] = []
        self.archiver_address = f"{LOOPBACK}:{free_port()}"
        self.prometheus_address = f"{LOOPBACK}:{free_port()}"
        (sandbox.directory / "quotas.yaml").write_text(PREFIX_QUOTAS)
        self.members = [self.make_member(name, *flags) for name in "abc"]
        spawn_cluster(self.members)
        for member in self.members:
            member.wait_healthy()
        self.start_archiver()
        self.start_prometheus(scrape_seconds)

    def make_member(self, name: str, *flags: str) -> Member:
        self.issue_certificates(name, days=365)
        metrics_address = f"{LOOPBACK}:{free_port()}"
        self.metrics_addresses.append(metrics_address)
        own_flags = [
            f"--listen-metrics-urls=http://{metrics_address}",
            "--metrics=extensive",
            "--quorate-quota-file=quotas.yaml",
            f"--peer-cert-file=certs/{name}-peer.crt",
            f"--peer-key-file=certs/{name}-peer.key",
            "--peer-trusted-ca-file=certs/peer-ca.crt",
            "--peer-client-cert-auth",
        ]
        return Member(self.sandbox, self.binary, name, [*own_flags, *flags], peer_url=local_url("https"))

    def issue_certificates(self, name: str, days: int) -> None:
        self.sandbox.check(self.binary, "certs", f"--member={name}={LOOPBACK}", f"--days={days}")

    def start_archiver(self) -> None:
        endpoints = ",".join(member.url for member in self.members)
        flags = [f"--endpoints={endpoints}", f"--listen={self.archiver_address}"]
        self.sandbox.spawn("archiver", [self.binary, "snapshot", "follow", self.sandbox.directory / "archive", *flags])
        self.sandbox.wait_ready("archiver", lambda: json.loads(fetch(f"http://{self.archiver_address}/status"))["ranges"])

    def start_prometheus(self, scrape_seconds: int) -> None:
        directory = self.sandbox.directory
        for file in RULE_FILES:
            shortened = re.sub(r"(?m)^( +for:) \w+$", rf"\1 {PENDING_SECONDS}s", file.read_text())
            (directory / file.name).write_text(shortened)

        config = (MONITORING / "prometheus.yaml").read_text()
        config = replace_once(config, "10.0.0.1:2381, 10.0.0.2:2381, 10.0.0.3:2381", ", ".join(self.metrics_addresses))
        config = replace_once(config, "10.0.0.1:2382", self.archiver_address)
        config = replace_once(config, "  - alerts.yaml\n", "".join(f"  - {file.name}\n" for file in RULE_FILES))
        config = re.sub(r"scrape_interval: \w+", f"scrape_interval: {scrape_seconds}s", config)
        # The sample's addresses belong to other machines, so Prometheus must never get one of them.
        hosts = set(re.findall(r"([\w.]+):\d+", config))
        require(hosts == {LOOPBACK}, f"prometheus.yaml has targets that this test does not replace: {hosts}")
        (directory / "prometheus.yml").write_text(f"global: {{evaluation_interval: {SCRAPE_SECONDS}s}}\n{config}")

        self.sandbox.spawn("prometheus", ["prometheus", f"--web.listen-address={self.prometheus_address}"])
        self.sandbox.wait_ready("prometheus", lambda: len(self.query("up == 1")) == len(self.members) + 1)
        self.wait_for_alerts()

    def api(self, path: str, **parameters: str) -> Any:
        url = f"http://{self.prometheus_address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        return json.loads(fetch(url))["data"]

    def query(self, expression: str) -> list[Any]:
        return list(self.api("query", query=expression)["result"])

    def wait_for_alerts(self, *names: str, etcd_names: tuple[str, ...] = ()) -> None:
        """Waits until exactly these alerts of Quorate fire, no other one is pending, and at least these of etcd fire."""

        def check() -> bool:
            alerts = self.api("alerts")["alerts"]
            active = {alert["labels"]["alertname"] for alert in alerts}
            firing = {alert["labels"]["alertname"] for alert in alerts if alert["state"] == "firing"}
            unexpected = {name for name in active if name.startswith("Quorate")} - set(names)
            require(not unexpected and firing >= {*names, *etcd_names}, f"active: {active}; firing: {firing}")
            return True

        wait_until(f"the alerts are {names + etcd_names}", check, WAIT_SECONDS_MAX, poll_seconds=SCRAPE_SECONDS)

    def ctl(self, member: Member, *words: str) -> str:
        return self.sandbox.check(self.binary, "ctl", f"--endpoints={member.url}", *words)


def apply_light_load(site: Site) -> None:
    """Puts and reads small keys through all members."""
    deadline = time.monotonic() + LOAD_SECONDS
    for number in range(LOAD_SECONDS * ROUNDS_PER_SECOND):
        member = site.members[number % len(site.members)]
        key = encode(f"load/{number % 100}")
        member.call("kv/put", key=key, value=encode("v" * 1000))
        member.call("kv/range", key=key)
        if time.monotonic() > deadline:
            break
        sleep(1 / ROUNDS_PER_SECOND)


def healthy_cluster_raises_no_alert(sandbox: Sandbox, binary: str) -> None:
    site = Site(sandbox, binary, scrape_seconds=USUAL_SCRAPE_SECONDS)
    # Earlier alerts do not count, because Prometheus evaluates its rules for some seconds before its first scrape.
    started = time.monotonic()
    apply_light_load(site)

    # A rule is also silent if it fails, or if it names a metric that does not exist.
    for group in site.api("rules")["groups"]:
        for rule in group["rules"]:
            require(rule["health"] == "ok", f"{rule['name']} is not evaluated: {rule.get('lastError')}")
            metrics = set(re.findall(r"\b(?:quorate|etcd|grpc_server)_\w+", rule["query"]))
            for metric in metrics - {"quorate_role", ALARM_METRIC}:
                require(site.query(metric), f"{rule['name']} needs {metric}, which no target exports")

    seconds = int(time.monotonic() - started)
    fired = site.query(f'max_over_time(ALERTS{{alertstate="firing"}}[{seconds}s])')
    require(not fired, f"these alerts have fired: {[series['metric'] for series in fired]}")


def apply_heavy_load(member: Member, seconds: int) -> None:
    """Puts 1 MB of incompressible values for each of these seconds. After a delay, it catches up."""
    puts_per_round = HEAVY_BYTES_PER_SECOND // HEAVY_VALUE_BYTES // ROUNDS_PER_SECOND
    started = time.monotonic()
    for number in range(seconds * ROUNDS_PER_SECOND):
        keys = [f"heavy/{key}" for key in random.sample(range(HEAVY_KEYS), puts_per_round)]
        puts = [{"request_put": {"key": encode(key), "value": encode(random.randbytes(HEAVY_VALUE_BYTES))}} for key in keys]
        member.call("kv/txn", success=puts)
        sleep(max(0, started + (number + 1) / ROUNDS_PER_SECOND - time.monotonic()))


def only_slow_disk_raises_commit_alerts(sandbox: Sandbox, binary: str) -> None:
    site = Site(sandbox, binary)
    healthy, _, slow = site.members
    commit_alerts = f'ALERTS{{alertname=~"{"|".join(COMMIT_ALERTS)}"}}'

    started = time.monotonic()
    apply_heavy_load(healthy, LOAD_SECONDS)
    seconds = time.monotonic() - started
    require(seconds < 1.1 * LOAD_SECONDS, f"the load of {LOAD_SECONDS} s has taken {seconds:.0f} s")
    committing = site.query(f"etcd_disk_backend_commit_duration_seconds_count >= {COMMITS_MIN}")
    require(len(committing) == len(site.members), f"only {len(committing)} members have made {COMMITS_MIN} commits")
    raised = site.query(f"max_over_time({commit_alerts}[1h])")
    require(not raised, f"these alerts were pending or firing on healthy disks: {[series['metric'] for series in raised]}")

    # With -D, the member keeps the process ID of the command, so the sandbox can kill it.
    slow.kill()
    slow.wrapper = ["strace", "-D", "-f", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=fdatasync,fsync"]
    slow.wrapper += ["-e", f"inject=fdatasync,fsync:delay_enter={SLOW_SYNC_MS}ms"]
    slow.start()
    expected = {(name, site.metrics_addresses[-1]) for name in COMMIT_ALERTS}

    def fire_under_load() -> bool:
        apply_heavy_load(healthy, SCRAPE_SECONDS)
        alerts = [series["metric"] for series in site.query(commit_alerts)]
        firing = {(alert["alertname"], alert["instance"]) for alert in alerts if alert["alertstate"] == "firing"}
        require(firing == expected, f"firing: {firing}")
        return True

    wait_until("both alerts fire, and only for the slow member", fire_under_load, WAIT_SECONDS_MAX, poll_seconds=0)


def lost_quorum_raises_its_alert(sandbox: Sandbox, binary: str) -> None:
    site = Site(sandbox, binary)
    first, second, third = site.members

    first.kill()
    site.wait_for_alerts("QuorateMembersMissing", etcd_names=("EtcdMemberUnreachable",))

    # The archiver cannot confirm that it is current without a quorum, so its alert follows after a minute.
    outage = ("QuorateNoQuorum", "QuorateMembersMissing", "QuorateArchiveLagging")
    second.kill()
    site.wait_for_alerts(*outage, etcd_names=("EtcdMajorityDown", "EtcdLeaderless"))

    # Now no member is left to report that it has no leader.
    third.kill()
    wait_until("no member exports metrics", lambda: not site.query("etcd_server_has_leader"), WAIT_SECONDS_MAX)
    sleep(2 * SCRAPE_SECONDS)
    site.wait_for_alerts(*outage)

    spawn_cluster(site.members)
    site.wait_for_alerts()


def fill_store(member: Member) -> None:
    for number in range(2 * SMALL_QUOTA_BYTES // LARGE_VALUE_BYTES):
        try:
            member.call("kv/put", key=encode(f"large/{number}"), value=encode("v" * LARGE_VALUE_BYTES))
        except urllib.error.HTTPError as error:
            message = error.read().decode()
            require("database space exceeded" in message, f"a put has failed: {message}")
            return
    raise Failed("the store has taken twice its quota")


def full_store_raises_its_alerts(sandbox: Sandbox, binary: str) -> None:
    site = Site(sandbox, binary, f"--quota-backend-bytes={SMALL_QUOTA_BYTES}")
    member = site.members[0]

    fill_store(member)
    site.wait_for_alerts("QuorateQuotaAlmostUsed", "QuorateAlarmRaised", etcd_names=("EtcdQuotaNearlyReached",))

    # The store has space again, so the alarm ends by itself.
    deletion = json.loads(site.ctl(member, "del", "--prefix", "large/", "--write-out=json"))
    site.ctl(member, "compaction", "--physical", str(deletion["header"]["revision"]))
    site.wait_for_alerts()


def stopped_archiver_raises_its_alert(sandbox: Sandbox, binary: str) -> None:
    site = Site(sandbox, binary)

    kill(sandbox.processes["archiver"])
    site.wait_for_alerts("QuorateArchiveLagging")
    require(not site.query('ALERTS{alertname=~"Etcd(Member|Majority).*"}'), "etcd's rules take the archiver for a member")

    site.start_archiver()
    site.wait_for_alerts()


def expiring_certificate_raises_its_alert(sandbox: Sandbox, binary: str) -> None:
    site = Site(sandbox, binary)

    site.issue_certificates("a", days=3)
    site.wait_for_alerts("QuorateCertificateExpiring")

    site.issue_certificates("a", days=365)
    site.wait_for_alerts()


def foreign_ca_raises_its_alert(sandbox: Sandbox, binary: str) -> None:
    site = Site(sandbox, binary)
    sandbox.check(binary, "certs", "--dir=foreign", f"--member=a={LOOPBACK}")
    member = site.members[0]
    call = [binary, "ctl", f"--endpoints={member.peer_url}", "--command-timeout=1s", "endpoint", "status"]

    # This caller trusts another CA than the member's, as every caller does after a renewal with new CAs.
    sandbox.run(*call, "--cacert=foreign/peer-ca.crt")
    site.wait_for_alerts("QuorateHandshakesFailing")

    sandbox.run(*call, "--cacert=certs/peer-ca.crt", "--cert=certs/b-peer.crt", "--key=certs/b-peer.key")
    site.wait_for_alerts()


SCENARIOS: dict[str, Callable[[Sandbox, str], None]] = {
    "healthy": healthy_cluster_raises_no_alert,
    "commits": only_slow_disk_raises_commit_alerts,
    "quorum": lost_quorum_raises_its_alert,
    "full": full_store_raises_its_alerts,
    "archiver": stopped_archiver_raises_its_alert,
    "certificate": expiring_certificate_raises_its_alert,
    "handshakes": foreign_ca_raises_its_alert,
}


def passes(name: str, binary: str) -> bool:
    started = time.monotonic()
    try:
        with Sandbox() as sandbox:
            SCENARIOS[name](sandbox, binary)
    except (Failed, OSError) as error:
        print(f"{name}: FAILED: {error}", flush=True)
        return False
    print(f"{name}: passed in {time.monotonic() - started:.0f} s", flush=True)
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="the path of `quorate`")
    parser.add_argument("--only", choices=SCENARIOS)
    args = parser.parse_args()
    names = [args.only] if args.only else list(SCENARIOS)
    results = [passes(name, str(args.binary.resolve())) for name in names]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
