"""Types the first command of a story, and then follows only the advice that the tool prints."""

import json
import re
import shlex
from typing import NamedTuple

from harness.processes import Failed
from incident import Incident

UNDOS_MAX = 10
ADVICE = re.compile(r"^  ((?:quorate|kubectl|helm) .*)$", re.MULTILINE)
Command = tuple[str, ...]


class Outcome(NamedTuple):
    command: Command
    code: int
    stdout: str
    stderr: str


def is_undo(command: Command) -> bool:
    return command[:2] == ("quorate", "ctl") and ("undelete" in command or "revert" in command)


def is_save(command: Command) -> bool:
    return command[0] == "quorate" and "save" in command


def scope_arguments(incident: Incident) -> list[str]:
    match incident.story.scope:
        case "key":
            return [incident.targets[-1].key]
        case "kind":
            return ["--prefix", f"{incident.targets[-1].collection.key}/"]
        case "registry":
            return ["--prefix", "/registry/"]
    return [word for name in incident.world.namespaces for word in ("--namespace", name)]


def revert_arguments(incident: Incident) -> list[str]:
    arguments = ["--to-revision", str(incident.last_good_revision)]
    if incident.story.source == "snapshot":
        status = json.loads(incident.plane.check("quorate", "snapshot", "status", incident.source, "--write-out=json"))
        arguments = ["--to-revision", str(status["revision"])]
    elif incident.story.scope == "registry":
        # Without an end, the administrator would ask for the loss of all later writes.
        return [*scope_arguments(incident), *arguments, "--from-revision", str(incident.ended.revision)]
    if incident.story.scope == "kind":
        return scope_arguments(incident) + arguments
    return [target.key for target in incident.lost if target.plural != "persistentvolumes" or target in incident.targets] + arguments


def burst_revision(incident: Incident) -> int:
    history = incident.plane.check("quorate", "snapshot", "history", incident.source, "--bursts", "--min-deletes=1", "--write-out=json")
    bursts = [each for each in json.loads(history)["bursts"] if each["to_revision"] > incident.last_good_revision]
    return int(bursts[0]["from_revision"]) if bursts else incident.ended.revision


def first_command(incident: Incident) -> Command:
    story = incident.story
    words = ["revert", *revert_arguments(incident)] if story.form == "revert" else ["undelete", *scope_arguments(incident)]
    if story.form == "burst":
        words += ["--revision", str(burst_revision(incident))]
    elif story.form.startswith("since"):
        bounds = {"--since": incident.all_well} | ({"--until": incident.ended} if story.later_deletion else {})
        for flag, moment in bounds.items():
            words += [flag, moment.time if story.form == "since-time" else str(moment.revision)]
    if story.source != "history":
        words += ["--source", story.source]
    return ("quorate", "ctl", *words, "--endpoints", incident.plane.endpoint)


class Administrator:
    def __init__(self, incident: Incident) -> None:
        self.incident = incident
        self.plane = incident.plane
        self.outcomes: list[Outcome] = []
        self.transcript: list[Outcome | str] = []
        # The number of undos that had run before each command last ran, and before the cluster last changed.
        self.ran_at: dict[Command, int] = {}
        self.changed_at = -1

    def undos(self) -> list[Outcome]:
        return [outcome for outcome in self.outcomes if is_undo(outcome.command)]

    def execute(self, command: Command, *flags: str) -> Outcome:
        connects = command[:2] == ("quorate", "ctl") or is_save(command)
        if connects and self.plane.endpoint.removeprefix("http://") not in " ".join(command):
            raise Failed(f"the printed command lacks --endpoints: {shlex.join(command)}")
        ended = self.plane.run(*command, *flags, cwd=self.incident.directory)
        return Outcome(command, ended.returncode, ended.stdout, ended.stderr)

    def follow(self, command: Command) -> None:
        """Runs a command and its advice. Repeats an undo only if the cluster has changed since that undo."""
        count = len(self.undos())
        if command in self.ran_at and (not is_undo(command) or self.ran_at[command] >= self.changed_at):
            return
        if count == UNDOS_MAX:
            raise Failed(f"the advice has not ended after {UNDOS_MAX} commands")
        self.ran_at[command] = count
        writes = self.plane.store.writes()
        outcome = self.execute(command, "--yes") if is_undo(command) else self.execute(command)
        self.outcomes.append(outcome)
        self.transcript.append(outcome)
        if self.plane.store.writes() != writes:
            self.changed_at = count
        if is_undo(command):
            self.take_advice(outcome)

    def take_advice(self, outcome: Outcome) -> None:
        advice = [tuple(shlex.split(line)) for line in ADVICE.findall(outcome.stderr)]
        prose = " ".join(outcome.stderr.lower().split())
        if any("--force" in command or "--yes" in command for command in advice):
            raise Failed("a printed command has --force or --yes")
        repeated = outcome.command
        if advice and is_save(advice[0]):
            save = advice.pop(0)
            self.follow(save)
            if self.incident.story.compaction_after_save:
                self.compact()
                if "the snapshot as --source" in prose and not any(word.startswith("--source") for word in repeated):
                    repeated += ("--source", save[save.index("save") + 1])

        if "when it is gone" in prose and self.incident.world.holds_finalizers:
            self.note("the finalizers finish")
            self.incident.world.release_finalizers()
            self.compact()
        if "restart kube-controller-manager" in prose:
            self.note("kube-controller-manager restarts")
            self.plane.restart_controllers()
            if not any(map(is_undo, advice)):
                advice.append(repeated)
        for command in advice:
            self.follow(command)

    def compact(self) -> None:
        revision = self.plane.store.revision()
        self.transcript.append(f"Kubernetes compacts at revision {revision}")
        self.incident.wait_for_archive()
        self.plane.store.compact(revision)

    def note(self, change: str) -> None:
        self.transcript.append(change)
        self.changed_at = len(self.undos())
