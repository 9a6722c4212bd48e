"""Reads the output of a Go test, and decides whether the test passed."""

import re
import tomllib
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from suites import HERE, Test

EXCEPTIONS_FILE = HERE / "left-out.toml"
# Output of the server can precede the mark on its line.
GO_RESULT = re.compile(r"--- (PASS|FAIL|SKIP): (\S+) \([0-9.]+s\)$", re.MULTILINE)
# `testserver/launcher.go` logs this line.
STARTED_SERVER = "started the server under test"
# `robustness` logs this line. It reads the members' WAL for that check, and passes without it if it finds no request there.
VALIDATED_WATCHES = "Watch validation success"


class Outcome(Enum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"
    # The test passed without starting the server, so it is no evidence about the server.
    SERVERLESS = "serverless"


GO_OUTCOMES = {"PASS": Outcome.PASSED, "FAIL": Outcome.FAILED, "SKIP": Outcome.SKIPPED}


@dataclass(frozen=True)
class Verdict:
    outcome: Outcome
    # The outcomes of the subtests that have no subtests of their own, by their full names.
    cases: dict[str, Outcome]
    # Why the test failed.
    reason: str = ""


class Exceptions:
    """The tests that `left-out.toml` allows not to run."""

    def __init__(self, path: Path = EXCEPTIONS_FILE) -> None:
        tables = tomllib.loads(path.read_text())
        self.left_out: list[str] = [name for entry in tables["left-out"] for name in entry["tests"]]
        self.skips: list[str] = [pattern for entry in tables["skips-itself"] for pattern in entry["patterns"]]

    def may_skip(self, name: str) -> bool:
        return any(re.fullmatch(pattern, name) for pattern in self.skips)


def read_verdict(test: Test, output: str, exit_code: int, exceptions: Exceptions) -> Verdict:
    results = {f"{test.package}/{name}": GO_OUTCOMES[word] for word, name in GO_RESULT.findall(output)}
    parents = {name[:slash.start()] for name in results for slash in re.finditer("/", name)}
    cases = {name: outcome for name, outcome in results.items() if name not in parents}

    # A check for leaked goroutines can fail the process after Go has reported the test as passed.
    if exit_code != 0:
        return Verdict(Outcome.FAILED, cases, f"the test exited with {exit_code}")
    # Go exits with 0 if no test has the given name.
    if test.name not in results:
        return Verdict(Outcome.FAILED, cases, "Go reported no result for the test")
    # Some tests skip themselves if the server lacks a feature, which must not look like a success.
    for name, outcome in cases.items():
        if outcome is Outcome.SKIPPED and not exceptions.may_skip(name):
            return Verdict(Outcome.FAILED, cases, f"{name} was skipped, and {EXCEPTIONS_FILE.name} gives no reason")

    # Go reports a test as passed even if all its subtests were skipped.
    if Outcome.PASSED not in cases.values():
        return Verdict(Outcome.SKIPPED, cases)
    if test.suite == "robustness" and VALIDATED_WATCHES not in output:
        return Verdict(Outcome.FAILED, cases, "the suite did not validate the watches")
    if test.suite == "kubernetes" and STARTED_SERVER not in output:
        return Verdict(Outcome.SERVERLESS, {})
    return Verdict(Outcome.PASSED, cases)
