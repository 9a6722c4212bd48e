#!/usr/bin/env python3
"""Follows docs/production.md with the files in server/systemd, and then the pages on users, restores and new members.

usage: tests/hosts/setup/run.py QUORATE MINIO

Needs root, age, iproute2 and systemd-analyze. The test runs in a network and a PID namespace of its own, so it reaches no
other machine, and leaves no process behind. Each host is a mount namespace with its own /etc, /usr/local/bin and /var.
Stand-ins for `ssh` and `scp` enter that namespace, and systemctl.py runs the units.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
import time
from pathlib import Path

from harness.processes import Failed, wait_until

HERE = Path(__file__).resolve().parent
TOP = HERE.parents[2]
MEMBERS = {"a": "10.0.0.1", "b": "10.0.0.2", "c": "10.0.0.3"}
NEW_MEMBER_IP = "10.0.0.4"
# The manual promises a secured cluster with backups in so many commands.
COMMANDS_MAX = 20
WAIT_SECONDS_MAX = 120
POLL_SECONDS = 0.2
S3_ADDRESS = "127.0.0.1:9000"
S3_USER = "test"
S3_PASSWORD = "testtest"
SYSTEM_PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# A busy machine must cause neither a timeout nor an election.
PATIENT_CLIENT = "export ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s"
PATIENT_MEMBER = "ETCD_HEARTBEAT_INTERVAL=500 ETCD_ELECTION_TIMEOUT=5000"

# `$WORK/IP.pid` names a process in the mount namespace of that host.
STAND_INS = {
    "ssh": 'exec nsenter --mount --target "$(cat "$WORK/${1#root@}.pid")" '
    f'env -i PATH="$WORK/bin:{SYSTEM_PATH}" bash -c "${{*:2}}"',
    "scp": 'to=${*: -1}; exec cp "${@:1:$#-1}" "/proc/$(cat "$WORK/$(sed "s/root@//; s/:.*//" <<< "$to").pid")/root${to#*:}"',
    "systemctl": f'exec {sys.executable} -B {HERE}/systemctl.py systemctl "$@"',
    "journalctl": f'exec {sys.executable} -B {HERE}/systemctl.py journalctl "$@"',
}
EMPTY_HOST = """
cp -a /etc "$0" && mount --bind "$0" /etc
for directory in /usr/local/bin /var/lib /var/log /var/tmp; do mount -t tmpfs -o mode=755 tmpfs $directory; done
echo ready && exec sleep infinity
"""


def blocks(page: str, heading: str) -> list[str]:
    """Returns the code blocks of a section. From a console session, it takes only the commands."""
    section = (TOP / "docs" / page).read_text().split(f"## {heading}\n")[1].split("\n##")[0]
    found = []
    for language, indented in re.findall(r"```(\w+)\n(.*?) *```", section, re.DOTALL):
        block = textwrap.dedent(indented)
        is_session = language == "console"
        found.append("".join(re.findall(r"^\$ ((?:.*\\\n)*.*\n)", block, re.MULTILINE)) if is_session else block)
    return found


def replaced(text: str, old: str, new: str) -> str:
    assert old in text, f"the manual no longer has {old!r} in: {text}"
    return text.replace(old, new)


def found(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    assert match, f"the output lacks {pattern!r}"
    return match[1]


class Shell:
    """A terminal, which keeps its variables and its directory from one script to the next."""

    def __init__(self, state: Path, launcher: list[str]) -> None:
        self.state = state
        self.launcher = launcher
        state.write_text(PATIENT_CLIENT)

    def attempt(self, script: str) -> tuple[bool, str]:
        """Runs a script up to its first failure. Returns whether it succeeded, and its output."""
        whole = f'set -aeo pipefail; . {self.state}\n{script}\n{{ export -p; echo "cd $PWD"; }} > {self.state}'
        result = subprocess.run(
            [*self.launcher, "bash", "-c", whole], check=False, text=True, timeout=WAIT_SECONDS_MAX,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )
        return result.returncode == 0, result.stdout

    def run(self, script: str, prints: str = "", succeeds: bool = True) -> str:
        has_succeeded, output = self.attempt(script)
        print(f"{self.state.stem}$ {script.strip()}\n{output}", flush=True)
        assert has_succeeded == succeeds, f"the commands must {'succeed' if succeeds else 'fail'}"
        assert prints in output, f"the output lacks {prints!r}"
        return output

    def repeat(self, script: str, prints: str = "") -> str:
        """Waits until a script succeeds and prints the text. Returns that output."""
        output = ""

        def has_succeeded() -> bool:
            nonlocal output
            is_ok, output = self.attempt(script)
            return is_ok and prints in output

        try:
            wait_until(f"the commands succeed and print {prints!r}", has_succeeded, WAIT_SECONDS_MAX, POLL_SECONDS, tolerate=())
        finally:
            print(f"{self.state.stem}$ {script.strip()}\n{output}", flush=True)
        return output


class Site:
    """A workstation, a bucket, and hosts by their addresses."""

    def __init__(self, work: Path, quorate: str, minio: str) -> None:
        self.work = work
        self.hosts: dict[str, Shell] = {}
        (work / "bin").mkdir()
        for name, script in STAND_INS.items():
            (work / "bin" / name).write_text(f"#!/bin/bash\n{script}\n")
            (work / "bin" / name).chmod(0o755)
        # The hosts must not find the workstation's binary.
        (work / "home/bin").mkdir(parents=True)
        shutil.copy(quorate, work / "home/bin/quorate")
        variables = [f"WORK={work}", f"HOME={work}/home", f"PATH={work}/home/bin:{work}/bin:{SYSTEM_PATH}"]
        self.workstation = Shell(work / "workstation.sh", ["env", "-i", f"--chdir={TOP}", *variables])

        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        for ip in [*MEMBERS.values(), NEW_MEMBER_IP]:
            subprocess.run(["ip", "address", "add", ip, "dev", "lo"], check=True)
            self.add_empty_host(ip)

        (work / "s3/bucket").mkdir(parents=True)
        settings = {"MINIO_ROOT_USER": S3_USER, "MINIO_ROOT_PASSWORD": S3_PASSWORD, "MINIO_UPDATE": "off", "HOME": str(work)}
        self.s3 = subprocess.Popen([minio, "server", "--quiet", "--address", S3_ADDRESS, work / "s3"], env=settings)
        self.workstation.repeat(f"curl -fsS http://{S3_ADDRESS}/minio/health/cluster")

    def add_empty_host(self, ip: str) -> None:
        """Replaces any earlier host at that address."""
        etc = Path(tempfile.mkdtemp(dir=self.work), "etc")
        holder = subprocess.Popen(["unshare", "--mount", "bash", "-ec", EMPTY_HOST, etc], stdout=subprocess.PIPE, text=True)
        assert holder.stdout and holder.stdout.readline() == "ready\n", f"cannot create the host {ip}"
        (self.work / f"{ip}.pid").write_text(str(holder.pid))
        launcher = ["nsenter", "--mount", "--target", str(holder.pid), "env", "-i", f"PATH={self.work}/bin:{SYSTEM_PATH}"]
        self.hosts[ip] = Shell(self.work / f"{ip}.sh", launcher)

    def install(self, name: str, ip: str) -> None:
        [install] = blocks("production.md", "2. Install each host")
        self.workstation.run(replaced(install, "NAME=a IP=10.0.0.1", f"NAME={name} IP={ip}"))

    def start_backups(self) -> None:
        [backups] = blocks("production.md", "5. Start the backups")
        *start, logs = backups.splitlines()
        self.workstation.run("\n".join(start))
        assert "archive is complete" in self.workstation.repeat(logs, "stored a base")


def edit(shell: Shell, path: str, settings: str) -> None:
    """Replaces lines of an environment file, each of which must exist."""
    for line in settings.splitlines():
        name = line.split("=")[0]
        shell.run(f"grep -q ^{name}= {path}; sed -i 's|^{name}=.*|{line}|' {path}")


def set_up(site: Site) -> None:
    """The setup gives a cluster that refuses clients without a certificate, and that has encrypted backups."""
    shell = site.workstation
    headings = re.findall(r"^## (\d\. .*)", (TOP / "docs/production.md").read_text(), re.MULTILINE)
    script = "".join(block for heading in headings for block in blocks("production.md", heading))
    commands = re.sub(r"[\\|]\n", "", script).splitlines()
    print(f"-- the setup has {len(commands)} commands")
    assert len(commands) <= COMMANDS_MAX

    copy, make_keys = blocks("production.md", "1. Make the certificates and settings")
    shell.run(replaced(copy, "cargo install --locked --profile small --path server\n", ""))
    key = found(r"(AGE-SECRET-KEY-\w+)", shell.run(make_keys))
    edit(shell, "backup.env", f"AWS_ACCESS_KEY_ID={S3_USER}\nAWS_SECRET_ACCESS_KEY={S3_PASSWORD}\nQUORATE_BACKUP_KEY={key}")
    shell.run(f"echo AWS_ENDPOINT_URL=http://{S3_ADDRESS} >> backup.env")
    shell.run(f"printf '%s\\n' {PATIENT_MEMBER} >> member.env")

    start, check = blocks("production.md", "3. Start the members")
    for name, ip in MEMBERS.items():
        site.install(name, ip)
        shell.run(f"IP={ip}\n{start}")
    assert shell.repeat(check).count("is healthy") == len(MEMBERS)
    stranger = "(unset ETCDCTL_CERT ETCDCTL_KEY ETCDCTL_{DIAL,COMMAND}_TIMEOUT; ! quorate ctl get x)"
    shell.repeat(stranger, "requires a client certificate")
    [enable] = blocks("production.md", "4. Enable authentication")
    shell.run(enable, "Authentication Enabled")
    site.start_backups()

    host = site.hosts[MEMBERS["a"]]
    assert not host.run("cd /etc/systemd/system; systemd-analyze verify quorate*.service quorate*.timer")
    assert not host.run("find /etc/quorate -name '*ca.key'"), "a host has the key of a CA"
    assert not host.run("find /etc/quorate/*.key /etc/default/quorate-backup -perm /077"), "other users can read a secret"
    host.run("grep -E 'no setting|ignoring' /var/log/quorate", succeeds=False)
    shell.run(f"curl -fsS http://{MEMBERS['a']}:2381/readyz", "ok")
    shell.run(f"curl -fsS http://{MEMBERS['a']}:2382/metrics | grep ^quorate_archive_lag_seconds")


def check_application(site: Site) -> None:
    """The application of the page on users writes its own key, and no other."""
    _, check = blocks("users.md", "Add an application")
    own, other = check.splitlines()
    site.workstation.run(own, "OK")
    site.workstation.run(other, "permission denied", succeeds=False)


def expire_snapshots(site: Site) -> None:
    """The nightly job keeps its newest snapshots, and those that a user has saved. It refuses to keep none."""
    host = site.hosts[MEMBERS["a"]]
    host.run("set -a; . /etc/default/quorate-backup; quorate snapshot save $TARGET/by-hand.db")

    def nightly() -> list[str]:
        return sorted(re.findall(r"^2\S+\.db", host.run("quorate snapshot list $TARGET", "by-hand.db"), re.MULTILINE))

    edit(host, "/etc/default/quorate-backup", "KEEP_SNAPSHOTS=2")
    saved = nightly()
    for night in range(3):
        site.workstation.run(f"quorate ctl put night {night}")
        wait_until("the next snapshot gets another name", lambda: time.strftime("%FT%H%M%S.db", time.gmtime()) > saved[-1], WAIT_SECONDS_MAX)
        host.run("systemctl start quorate-backup")
        previous, newest = nightly()
        assert previous == saved[-1]
        saved.append(newest)

    edit(host, "/etc/default/quorate-backup", "KEEP_SNAPSHOTS=0")
    host.run("systemctl start quorate-backup", succeeds=False)
    assert nightly() == saved[-2:]
    edit(host, "/etc/default/quorate-backup", "KEEP_SNAPSHOTS=14")


def restore(site: Site) -> None:
    """A restore on two old hosts and a new one has the users, and a write that only the archiver has seen.

    Restoring one host and starting the others empty works too, but the page must not teach it, because a single mistake
    then goes through. If that restore writes to another directory, the members form an empty cluster. If a second host
    is restored to another state, the empty member accepts both peers, and the cluster serves different keys.
    """
    first, second, lost = MEMBERS.values()
    revision = found(r'"revision":(\d+)', site.workstation.run("quorate ctl put archived yes -w json"))
    site.hosts[first].repeat(f"quorate snapshot status $TARGET/archive | awk '$3 == {revision}' | grep .")

    stop, settings, restore_first, restore_other = blocks("restore.md", "2. Restore each member")
    for ip in MEMBERS.values():
        site.hosts[ip].run(stop)
    site.add_empty_host(lost)
    site.install("c", lost)
    [find] = blocks("restore.md", "1. Find the backup")
    site.hosts[first].run(find, "archive, encrypted")
    for ip in MEMBERS.values():
        edit(site.hosts[ip], "/etc/default/quorate", settings)
    flags = found(r"Restore any other member with (.*)", site.hosts[first].run(restore_first))
    for ip in (second, lost):
        site.hosts[ip].run(replaced(restore_other, found(r"(--to-revision.*)", restore_other), flags))

    start, check = blocks("restore.md", "3. Start")
    for ip in MEMBERS.values():
        site.hosts[ip].run(start)
    site.hosts[first].repeat(check, "blue")
    site.workstation.run("quorate ctl get archived", "yes")
    check_application(site)

    edit(site.workstation, "backup.env", "TARGET=s3://bucket/restored-1")
    for ip in MEMBERS.values():
        edit(site.hosts[ip], "/etc/default/quorate-backup", "TARGET=s3://bucket/restored-1")
    site.hosts[first].run("rm /var/log/quorate-archiver /var/log/quorate-backup")
    site.start_backups()


def look_into_backup(site: Site) -> None:
    """A copy on localhost serves the archived keys, and a write to the copy does not reach the cluster."""
    host = site.hosts[MEMBERS["a"]]
    shell = Shell(site.work / "new-shell.sh", host.launcher)
    [block] = blocks("restore.md", "Look into a backup")
    *start, read = block.splitlines()
    shell.run("\n".join([*start, "export COPY_PID=$!"]))
    shell.repeat(read, "blue")
    shell.run("quorate ctl put shop/color green; kill $COPY_PID")
    site.workstation.run(read, "blue")


def add_member(site: Site) -> None:
    """A fourth member joins with TLS, becomes a voter, and has the keys."""
    shell = site.workstation
    announce, start, promote = blocks("clustering.md", "Add a member")
    member_id = found(r"Member +(\w+) added", shell.repeat(announce, "kept the CA certs/peer-ca.crt"))
    site.install("d", NEW_MEMBER_IP)
    shell.run(start)
    shell.repeat(replaced(promote, found(r"promote (\w+)", promote), member_id), "promoted")
    shell.repeat(f"ETCDCTL_ENDPOINTS=https://{NEW_MEMBER_IP}:2379 quorate ctl get archived --consistency s", "yes")


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    if os.getpid() != 1:
        namespaces = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        os.execvp("unshare", [*namespaces, sys.executable, "-B", *sys.argv])
    # The hosts hide /var/tmp, so the files of the test must lie elsewhere.
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as work:
        site = Site(Path(work), *sys.argv[1:])
        try:
            set_up(site)
            site.workstation.run(blocks("users.md", "Add an application")[0])
            check_application(site)
            expire_snapshots(site)
            restore(site)
            look_into_backup(site)
            add_member(site)
        except (AssertionError, Failed):
            for host in site.hosts.values():
                print(host.attempt("tail -n 20 /var/log/quorate*")[1])
            raise
        finally:
            site.s3.kill()
            site.s3.wait()
    print("-- passed")


if __name__ == "__main__":
    main()
