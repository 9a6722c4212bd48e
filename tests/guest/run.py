#!/usr/bin/env python3
"""Follows `docs/install.md`, `docs/migration.md` and `docs/back-to-etcd.md` in a Debian guest, with their commands.

usage: tests/guest/run.py GUEST QUORATE [SCENARIO...]

GUEST is the directory of `tests/guest/build`. Each scenario begins on a new guest.
"""
import json
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import textwrap
import time
import traceback
from contextlib import closing
from pathlib import Path

from harness.processes import Failed
from machine import Guest

TOP = Path(__file__).resolve().parents[2]
CLUSTER = "a=https://10.0.0.1:2380"
PATIENT = "export ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s"
# The keys are readable by their owner, by etcd's group, and by a further group. One key is in etcd's home.
CERTIFICATES = """
quorate certs --member a=10.0.0.1 --client root --client stranger
cd certs
install -D -m 644 -t /etc/etcd *.crt
install -m 600 -o etcd a-peer.key '/var/lib/etcd/peer key'
install -m 640 -g etcd a-server.key /etc/etcd
groupadd --users etcd pki && chgrp pki /etc/etcd && chmod 750 /etc/etcd
"""
VARIABLES = f"""
ETCD_NAME=a
ETCD_INITIAL_CLUSTER={CLUSTER}
ETCD_LISTEN_CLIENT_URLS=https://10.0.0.1:2379
ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.1:2379
ETCD_LISTEN_PEER_URLS=https://10.0.0.1:2380
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://10.0.0.1:2380
ETCD_CERT_FILE=/etc/etcd/a-server.crt
ETCD_KEY_FILE=/etc/etcd/a-server.key
ETCD_TRUSTED_CA_FILE=/etc/etcd/ca.crt
ETCD_PEER_CERT_FILE=/etc/etcd/a-peer.crt
ETCD_WAL_DIR=/var/lib/etcd-wal/a
ETCD_LOG_ROTATION_CONFIG_JSON='{{"maxsize": 1}}'
DAEMON_ARGS="--client-cert-auth --peer-key-file '/var/lib/etcd/peer key' --peer-trusted-ca-file=/etc/etcd/peer-ca.crt"
"""
CONFIG_FILE = """
name: a
data-dir: /var/lib/etcd/disk/a
listen-client-urls: https://10.0.0.1:2379
advertise-client-urls: https://10.0.0.1:2379
client-transport-security:
  cert-file: /etc/etcd/a-server.crt
  key-file: /etc/etcd/a-server.key
  trusted-ca-file: /etc/etcd/ca.crt
  client-cert-auth: true
"""


def commands(page: str, heading: str) -> list[str]:
    """Returns the code blocks of a section, and each `command` after the word "run", in their order."""
    section = (TOP / "docs" / page).read_text().split(f"## {heading}\n")[1].split("\n##")[0]
    found = re.findall(r"```(?:ba)?sh\n(.*?)```|\b[Rr]un `(.*?)`", section, re.DOTALL)
    return [textwrap.dedent(block) or inline for block, inline in found]


def write(guest: Guest, path: str, content: str) -> None:
    guest.run(f"install -D -m 644 /dev/stdin {path} << 'END'\n{content.strip()}\nEND")


def etcdctl(user: str = "root") -> str:
    """Returns the command of Debian's client."""
    files = f"--cacert ~/certs/ca.crt --cert ~/certs/{user}-client.crt --key ~/certs/{user}-client.key"
    return f"/usr/bin/etcdctl --endpoints https://10.0.0.1:2379 {files}"


def start_etcd(guest: Guest, variables: str) -> None:
    """Starts Debian's etcd with TLS, users and one key."""
    guest.run("install /host/quorate /usr/local/bin")
    guest.run("systemctl mask etcd && dpkg --install packages/*.deb && install -d -o etcd /var/lib/etcd-wal")
    guest.run(CERTIFICATES)
    write(guest, "/etc/default/etcd", variables)
    guest.run("chown -R etcd /var/lib/etcd && systemctl unmask etcd && systemctl enable --now etcd")
    for words in ("put color blue", "user add root --no-password", "user grant-role root root", "auth enable"):
        guest.run(f"{etcdctl()} {words}")


def state(guest: Guest, unit: str) -> dict[str, object]:
    """Checks that the unit's own binary and user serve, and refuse a stranger. Returns the IDs and the keys."""
    # This command joins a running start, and must not begin one.
    guest.run(f"{{ systemctl list-jobs | grep {unit} || systemctl is-active {unit}; }} && systemctl start {unit}")
    guest.run(f"{PATIENT}; process=/proc/$(systemctl show -P MainPID {unit})")
    assert guest.run("basename $(readlink $process/exe); stat -c %U $process").split() == [unit, unit]
    guest.run(f"{etcdctl('stranger')} get color", "permission denied", succeeds=False)
    response = json.loads(guest.run(f"{etcdctl()} get '' --prefix -w json"))
    return {"keys": response["kvs"]} | {name: response["header"][name] for name in ("cluster_id", "member_id")}


def define_migrate(guest: Guest) -> None:
    block = next(block for block in commands("migration.md", "Prepare the hosts") if "MainPID" in block)
    guest.run(block)
    guest.run("cd /host")


def migrate(guest: Guest) -> None:
    define_migrate(guest)
    for step in commands("migration.md", "With systemd"):
        guest.run(step)


def restore_for_etcd(guest: Guest) -> tuple[str, str]:
    """Goes back up to the start of etcd. Returns the remaining steps: the start and the check."""
    unlink, save, stop, reinstall, rename, restore, start, check = commands("back-to-etcd.md", "Go back by snapshot")
    # The guest has no network, one member, and a WAL directory.
    reinstall = re.sub(r"etcd-\w+", r"~/packages/\g<0>_*.deb", reinstall)
    restore = re.sub("CLUSTER=.*", f"CLUSTER={CLUSTER}", restore).replace("WAL_DIR=", "WAL_DIR=/var/lib/etcd-wal/a")
    for step in ("cd ~/certs", unlink, save, stop, reinstall, rename):
        guest.run(step)
    # A host without the snapshot keeps its files, and starts no empty etcd.
    guest.run(restore.replace("back.db", "absent.db"), succeeds=False)
    guest.run(start, "still has the files of Quorate", succeeds=False)
    guest.run(restore)
    return start, check


def purge(guest: Guest) -> None:
    """A migrated member survives the purge of etcd and a reboot, and goes back with its writes."""
    start_etcd(guest, VARIABLES)
    before = state(guest, "etcd")
    migrate(guest)
    assert state(guest, "quorate") == before
    guest.run("grep -z ROTATION $process/environ | tr -d '\\0'", '={"maxsize": 1}')
    guest.run("systemctl start etcd", "masked", succeeds=False)
    [link] = commands("migration.md", "Afterwards")
    guest.run(link)
    guest.run(f"{etcdctl()} put shape round")
    written = state(guest, "quorate")

    guest.run("apt-get purge -y etcd-server")
    guest.reboot()
    assert state(guest, "quorate") == written
    guest.run("ls /var/lib/quorate/default/etcd-backup/member/snap/db /var/lib/etcd-wal/a/etcd-backup/*.wal")

    start, check = restore_for_etcd(guest)
    guest.run(start)
    assert state(guest, "etcd")["keys"] == written["keys"]
    guest.run(check, "Go Version: go")
    guest.reboot()
    assert state(guest, "etcd")["keys"] == written["keys"]
    guest.run("systemctl cat quorate || id quorate || ls /var/lib/quorate", succeeds=False)


def former_unit(guest: Guest) -> None:
    """A member that runs in etcd's unit moves to its own. On the way back, that unit does not start Quorate."""
    override = "/etc/systemd/system/etcd.service.d/override.conf"
    start_etcd(guest, VARIABLES)
    before = state(guest, "etcd")
    define_migrate(guest)
    write(guest, override, "[Service]\nExecStart=\nExecStart=/usr/local/bin/quorate $DAEMON_ARGS")
    guest.run("systemctl daemon-reload && systemctl stop etcd && migrate && systemctl start etcd")
    guest.run("for name in etcd etcdutl; do ln -sf /usr/local/bin/quorate /usr/bin/$name; done")

    migrate(guest)
    assert state(guest, "quorate") == before

    start, check = restore_for_etcd(guest)
    guest.run(start, "is not etcd", succeeds=False)
    guest.run(f"rm {override}")
    guest.run(start)
    assert state(guest, "etcd")["keys"] == before["keys"]
    guest.run(check, "Go Version: go")


def own_disk(guest: Guest) -> None:
    """A member with a disk and a configuration file never starts without its data, and returns to etcd's files."""
    write(guest, "/etc/etcd.yaml", CONFIG_FILE)
    guest.run("mkdir -p /srv/disk /var/lib/etcd/disk && mount --bind /srv/disk /var/lib/etcd/disk")
    start_etcd(guest, "ETCD_CONFIG_FILE=/etc/etcd.yaml")
    before = state(guest, "etcd")

    define_migrate(guest)
    guest.run("variables=() flags=(etcd --config-file /etc/etcd.yaml)")
    *conversion, rename, start = commands("migration.md", "With systemd")
    for step in conversion:
        guest.run(step)
    guest.run(rename, "is still mounted", succeeds=False)
    guest.run("umount /var/lib/etcd/disk")
    guest.run(rename)
    guest.run(start, "/var/lib/etcd/disk/a", succeeds=False)
    guest.run("sed -i s#lib/etcd#lib/quorate# /etc/etcd.yaml")
    guest.run(start, "/var/lib/quorate/disk/a", succeeds=False)
    guest.run("mount --bind /srv/disk /var/lib/quorate/disk")
    guest.run(start)
    assert state(guest, "quorate") == before

    unlink, _, stop, _, rename, _, start, _ = commands("back-to-etcd.md", "Go back by snapshot")
    move_files, _ = commands("back-to-etcd.md", "Back before Quorate has served")
    remount = "sed -i s#lib/quorate#lib/etcd# /etc/etcd.yaml && mount --bind /srv/disk /var/lib/etcd/disk"
    guest.run("DIR=/var/lib/etcd/disk/a")
    for step in (unlink, stop, "umount /var/lib/quorate/disk", rename, remount, move_files, start):
        guest.run(step)
    assert state(guest, "etcd") == before


def service(guest: Guest) -> None:
    """The boot ends while a peer is down, and the member waits for that peer. The journal has priorities."""
    for name, host in (("quorate", "127.0.0.1"), ("peer", "127.0.0.2")):
        write(guest, f"/etc/default/{name}", textwrap.dedent(f"""
            ETCD_NAME={name}
            ETCD_INITIAL_CLUSTER=quorate=http://127.0.0.1:2380,peer=http://127.0.0.2:2380
            ETCD_LISTEN_CLIENT_URLS=http://{host}:2379
            ETCD_ADVERTISE_CLIENT_URLS=http://{host}:2379
            ETCD_LISTEN_PEER_URLS=http://{host}:2380
            ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{host}:2380
            ETCD_HEARTBEAT_INTERVAL=500
            ETCD_ELECTION_TIMEOUT=5000
            ETCD_LOG_OUTPUTS=systemd/journal
            ETCD_ENABLE_PPROF=true"""))
    start_peer = "systemd-run --property EnvironmentFile=/etc/default/peer quorate --data-dir /srv/peer"
    [install] = commands("install.md", "As a systemd service")
    guest.run(f"cd /host\n{install}{start_peer}")
    guest.wait_until("systemctl is-active quorate")
    guest.run("quorate ctl put color blue")

    guest.reboot()
    guest.wait_until("systemctl is-active multi-user.target")
    guest.wait_until("quorate ctl endpoint status | grep 'no leader'")
    guest.run("systemctl is-active quorate", "activating", succeeds=False)
    guest.run("journalctl -u quorate --boot -1 -n 3", "Stopped quorate.service")
    guest.run(start_peer)
    guest.run("systemctl is-system-running --wait")
    assert guest.run("systemctl is-active quorate; systemctl show -P NRestarts quorate").split() == ["active", "0"]
    guest.run(f"{PATIENT}; quorate ctl get color", "blue")

    for priority, level in (("warning", "WARN"), ("info", "INFO")):
        lines = guest.run(f"journalctl -t quorate -u quorate -p {priority}..{priority} -o cat").splitlines()
        assert {json.loads(line)["level"] for line in lines} == {level}
    guest.run("echo ETCD_MAX_WALS=many >> /etc/default/quorate; systemctl restart quorate", succeeds=False)
    guest.run("journalctl --sync; journalctl -t quorate -p err", "ETCD_MAX_WALS")


def docker(guest: Guest) -> None:
    """The image runs its own command line and etcd's, without root."""
    own, etcds = commands("install.md", "In a container")
    *start, put = own.splitlines()
    guest.run("systemctl start containerd && systemctl start docker && cd /host/context")
    guest.run("\n".join(start))
    guest.wait_until("docker logs quorate 2>&1 | grep 'ready to serve'")
    guest.run(put, "OK")

    # A second container finds the key in the volume.
    for words, output in (("put color green", "OK"), ("get color", "green")):
        guest.run(etcds)
        guest.wait_until("docker logs etcd 2>&1 | grep 'ready to serve'")
        guest.run(f"/host/quorate ctl --endpoints 10.0.0.1:2379 {words}", output)
        assert guest.run("stat -c %u /proc/$(docker inspect -f '{{.State.Pid}}' etcd)") == "65532"
        guest.run("docker exec etcd /usr/local/bin/etcd --version", "quorate Version")
        guest.run("docker stop etcd && docker rm etcd")

    guest.run("mkdir /srv/data")
    guest.run(etcds.replace("-v etcd-data:", "-v /srv/data:"))
    assert guest.run("docker wait etcd") == "17"
    guest.run("chown -R 65532 /srv/data && docker start etcd")
    guest.wait_until("docker logs etcd 2>&1 | grep 'ready to serve'")


def share(binary: str, shared: Path) -> None:
    """Writes the files of a release archive, and the context of `docker build`."""
    shared.chmod(0o755)
    subprocess.run(["strip", "-o", shared / "quorate", binary], check=True)
    shutil.copy(TOP / "server/quorate.service", shared)

    # The guest cannot pull the compiler's image, so the host does the work of the first stage, without the operator.
    programs = ["--server", str(shared / "quorate"), "--operator", "/bin/true"]
    subprocess.run([TOP / "operator/build-image", "quorate:files", shared / "image.tar", *programs], check=True)
    with tarfile.open(shared / "image.tar") as image:
        [layer] = [member for member in image if member.name.endswith("/layer.tar")]
        layer.name = "layer.tar"
        image.extract(layer, shared / "context")
    last_stage = (TOP / "Dockerfile").read_text().rsplit("\nFROM ", 1)[1]
    (shared / "context/Dockerfile").write_text(f"FROM scratch AS build\nADD layer.tar /image/\nFROM {last_stage}")


def main() -> None:
    scenarios = {scenario.__name__: scenario for scenario in (service, purge, former_unit, own_disk, docker)}
    if len(sys.argv) < 3 or not set(sys.argv[3:]) <= set(scenarios):
        sys.exit(f"{__doc__}The scenarios are: {', '.join(scenarios)}")
    image, binary, *names = sys.argv[1:]
    failed = []
    with tempfile.TemporaryDirectory() as shared:
        share(binary, Path(shared))
        for name in names or scenarios:
            began = time.monotonic()
            with closing(Guest(Path(image), Path(shared))) as guest:
                guest.wait_for_shell()
                try:
                    guest.run(f"cd; {PATIENT}")
                    scenarios[name](guest)
                    print(f"-- {name}: passed in {time.monotonic() - began:.0f} s", flush=True)
                except (AssertionError, Failed):
                    print(guest.attempt("journalctl -n 30")[1])
                    print(f"{traceback.format_exc()}-- {name}: FAILED", flush=True)
                    failed.append(name)
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
