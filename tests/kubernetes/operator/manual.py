"""The scenario of suite.py that runs the commands of the installation page and of the pages on restores, as printed there."""

import json
import os
import pathlib
import re
import shutil
import tempfile
import textwrap
import time
from typing import Any

from backups import OLD_KEY
from continuous import keys, now
from kube import (
    CONTEXT,
    MANIFESTS,
    NAMESPACE,
    TOP,
    check,
    get,
    kubectl,
    ready,
    run,
    until,
)
from security import ctl
from successors import lose

NAME = "demo"
SITE = f"{NAMESPACE}-manual"
# A page with the headings between which this scenario runs every command. An empty heading is the start or the end.
PARTS = [
    ("install.md", "## Create a cluster", "## Before you store real data"),
    ("backups.md", "### Run a schedule now", "### Retention"),
    ("restore.md", "", ""),
    ("total-loss.md", "", ""),
]
# A doubt needs a second site. The scenario `standby` makes that choice.
LEFT_OUT = "quorate.io/start-from"
SCRIPT_SECONDS_MAX = 600


def part(page: str, start: str, end: str) -> str:
    text = (TOP / "docs" / "kubernetes" / page).read_text()
    return text[text.index(start) : text.index(end) if end else None]


def blocks(language: str) -> list[str]:
    """Returns the code blocks of all parts."""
    text = "".join(part(page, start, end) for page, start, end in PARTS)
    return [textwrap.dedent(block) for block in re.findall(rf"```{language}\n(.*?) *```", text, re.DOTALL)]


def only(texts: list[str], words: str) -> str:
    found = [text for text in texts if words in text]
    check(len(found) == 1, f"the manual has {words!r} in {len(found)} places")
    return found[0]


def adapted(text: str, changes: dict[str, str]) -> str:
    for old, new in changes.items():
        check(old in text, f"the manual no longer has {old!r} in: {text}")
        text = text.replace(old, new)
    return text


class Reader:
    """A shell with the charts and the samples, whose default namespace is the site. It answers each prompt with yes."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.directory = directory
        sessions = ["\n".join(re.findall(r"^\$ (.*)", block, re.MULTILINE)) for block in blocks("console")]
        self.scripts = blocks("sh") + sessions
        self.lines = [line for script in self.scripts if LEFT_OUT not in script for line in script.splitlines()]
        self.unused = set(self.lines)
        (directory / "charts").symlink_to(TOP / "charts")
        shutil.copytree(MANIFESTS, directory / "operator" / "manifests")
        (directory / "kubeconfig").write_text(kubectl("config", "view", "--minify", "--flatten"))
        self.shell(f"kubectl config set-context '{os.environ[CONTEXT]}' --namespace {SITE}")

    def shell(self, script: str) -> str:
        """Returns both outputs of a script."""
        setup = 'cd "$0"; export KUBECONFIG=$PWD/kubeconfig; exec 2>&1'
        if not shutil.which("age-keygen"):
            setup += f'; age-keygen() {{ echo {OLD_KEY} > "$2"; }}'
        start = time.monotonic()
        output: str = run("bash", "-ec", f"{setup}\n{script}", str(self.directory), text="y\n", timeout=SCRIPT_SECONDS_MAX)
        print(f"    {time.monotonic() - start:3.0f} s  {script.splitlines()[0]}")
        return output

    def run_block(self, words: str, changes: dict[str, str] | None = None) -> str:
        """Runs the code block with these words. `changes` fills in its placeholders."""
        script = only(self.scripts, words)
        self.unused -= set(script.splitlines())
        return self.shell(adapted(script, changes or {}))

    def run_line(self, words: str, changes: dict[str, str] | None = None) -> str:
        """Runs one command of a block that lists alternatives."""
        line = only(self.lines, words)
        self.unused.discard(line)
        return self.shell(adapted(line, changes or {}))

    def save(self, file: str, words: str, changes: dict[str, str]) -> None:
        """Saves the YAML block with these words."""
        (self.directory / file).write_text(adapted(only(blocks("yaml"), words), changes))


def put_archived(color: str) -> None:
    ctl(NAME, "put", "color", color)
    revision = keys(NAME)[1]

    def is_archived() -> bool:
        archive = get("qbs", NAME).get("status", {}).get("continuous") or {}
        return bool((archive.get("toRevision") or 0) >= revision)

    until(90, f"revision {revision} is archived", is_archived)


def expect(color: str) -> None:
    found = ctl(NAME, "get", "color", "--print-value-only")
    check(found == color, f"the color is {found!r}, not {color}")


def lose_release(reader: Reader) -> None:
    """Leaves only the bucket and the user's Secrets."""
    reader.shell(f"helm uninstall {NAME} --cascade=foreground --wait; kubectl delete qb --all")
    lose(NAME)


def follow_installation(reader: Reader, s3_url: str) -> None:
    reader.run_block("age-keygen", {"=KEY_ID ": "=test ", "=KEY\n": "=testtest\n"})
    # Each further member would lengthen every restore.
    changes = {"replicas: 3": "replicas: 1", ", storageClassName: ssd": "", "continuous: {}": "continuous: {interval: 1s}"}
    changes["prefix: demo, region: eu-central-1"] = f"prefix: manual-{time.time_ns()}, region: us-east-1, endpoint: '{s3_url}'"
    reader.save("values.yaml", "keepLast", changes)
    reader.run_block("condition=Recoverable")

    recorded = {backup["status"].get("revision") for backup in get("qb")["items"]}
    listing = json.loads(reader.shell(f"kubectl quorate backups {NAME} -o json 2> progress.txt || {{ cat progress.txt; false; }}"))
    listed = {backup["to_revision"] for backup in listing["targets"][0]["backups"] if not backup["is_archive"]}
    check(listed and listed <= recorded, f"the records have the revisions {recorded}, but the listing has {listed}")
    screen = reader.shell(f"kubectl quorate status {NAME}")
    check("a quota of 2Gi, on volumes of 10Gi" in screen, screen)

    reader.run_block("user.yaml")
    rehearsal = reader.directory / "operator" / "manifests" / "rehearsal.yaml"
    rehearsal.write_text(adapted(rehearsal.read_text(), {"replicas: 3": "replicas: 1"}))
    words = reader.run_block("rehearsal.yaml").split()
    check("color" in words and "red" in words, f"the rehearsal lacks the key: {words}")
    # The restores below need the backup's record.
    reader.run_block("delete qc/restored", {" qb/rehearsal": ""})


def restore_from_archive(reader: Reader) -> None:
    put_archived("green")
    moment = now().isoformat()
    # The archive knows when it saw a write, not when the client sent it.
    time.sleep(1)
    put_archived("blue")
    check("NEWEST" in reader.run_line("quorate backups"), "the listing names no newest state")
    reader.run_line("every archived write")
    expect("blue")
    reader.run_line("--to-time", {"2026-03-01T14:29:59Z": moment})
    expect("green")


def restore_and_go_back(reader: Reader) -> None:
    backup = {"before-upgrade": "rehearsal"}
    former = ready(NAME)["clusterID"]
    output = reader.run_block("--backup before-upgrade", backup)
    check("delete the PVC" not in output, f"a healthy restore advises a deletion: {output}")
    expect("red")
    reader.run_line("--former-cluster ID", {"ID": former})
    expect("green")

    former = ready(NAME)["clusterID"]
    reader.run_block("quorate.io/restore=", backup)
    until(120, "the annotation has replaced the cluster", lambda: ready(NAME)["clusterID"] != former)
    expect("red")
    check("deleted" in reader.run_line("former-cluster=ID", {"ID": former}), "no former PVC was deleted")
    job = reader.run_block("create job", {"nightly": NAME}).split()[0]
    record = job.split("/")[1]
    until(90, "the schedule has saved", lambda: get("qb", record).get("status", {}).get("revision"))


def return_by_from_newest(reader: Reader) -> None:
    put_archived("yellow")
    lost_id = int(ready(NAME)["clusterID"], 16)
    lose_release(reader)
    reader.shell(only(reader.scripts, "condition=Recoverable").splitlines()[0])
    check("restored " in reader.run_block("status.bootstrap.message"), "the status names no backup")
    expect("yellow")

    def lists_lost_cluster() -> bool:
        former = get("qbs", NAME).get("status", {}).get("formerClusters", [])
        return any(int(one.get("clusterID", "0"), 16) == lost_id and one["backups"] and one["archives"] for one in former)

    until(90, "the schedule lists the backups of the lost cluster", lists_lost_cluster)


def return_by_plugin(reader: Reader) -> None:
    """Helm takes the plugin's cluster over. It then changes a set field and a default, and adds `fromNewest`."""
    put_archived("white")
    lose_release(reader)
    values = reader.directory / "values.yaml"
    with_from_newest = values.read_text()
    values.write_text(with_from_newest + "bootstrap: {fromNewest: false}\n")
    reader.run_block("--take-ownership")
    expect("white")

    values.write_text(with_from_newest)
    changes = "networkPolicy.enabled=false,storage.onDelete=Delete,backup.continuous=null"
    reader.shell(f"helm upgrade {NAME} charts/quorate -f values.yaml --set {changes}")
    bootstrap = get("qc", NAME)["spec"]["bootstrap"]
    check(list(bootstrap) == ["fromNewest"], f"the cluster has {bootstrap}")
    check("continuous" not in get("qbs", NAME)["spec"], "null has not removed the archive from the schedule")
    ready(NAME)
    expect("white")


class ManualScenarios:
    def manual(self: Any) -> None:
        """The commands of the installation page and of the pages on restores work as printed."""
        check(self.s3, "this scenario needs --s3")
        with self.site(SITE), tempfile.TemporaryDirectory() as directory:
            reader = Reader(pathlib.Path(directory))
            follow_installation(reader, self.s3)
            restore_from_archive(reader)
            restore_and_go_back(reader)
            return_by_from_newest(reader)
            return_by_plugin(reader)
            check(not reader.unused, f"this scenario does not run {sorted(reader.unused)}")
