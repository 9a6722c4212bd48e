"""Checks that the runner reports no success for a test that has not checked the server."""

import unittest
from pathlib import Path

from suites import Test
from verdicts import (
    STARTED_SERVER,
    VALIDATED_WATCHES,
    Exceptions,
    Outcome,
    read_verdict,
)


def outcome(name: str, *lines: str, exit_code: int = 0) -> Outcome:
    package, go_name = name.split("/", 1)
    suite = package if package in ("common", "robustness") else "kubernetes"
    test = Test(suite, package, go_name, command=(), source=Path())
    return read_verdict(test, "\n".join(lines), exit_code, Exceptions()).outcome


class Verdicts(unittest.TestCase):
    def test_pass_needs_a_result_and_the_exit_code_0(self) -> None:
        passed = "--- PASS: TestA (0.10s)"
        self.assertEqual(outcome("common/TestA", passed), Outcome.PASSED)
        self.assertEqual(outcome("common/TestA", passed, exit_code=1), Outcome.FAILED)
        self.assertEqual(outcome("common/TestA", "testing: warning: no tests to run", "PASS"), Outcome.FAILED)

    def test_skip_without_a_reason_fails(self) -> None:
        # The test skips this subtest if the server lacks RangeStream.
        lines = ("--- PASS: TestKVGetStream (1.00s)", "    --- SKIP: TestKVGetStream/NoTLS (0.00s)")
        self.assertEqual(outcome("common/TestKVGetStream", *lines), Outcome.FAILED)

    def test_parent_of_only_skipped_subtests_is_skipped(self) -> None:
        name = "TestVerifyHashKVAfterCompact"
        lines = (f"--- PASS: {name} (0.00s)", f"    --- SKIP: {name}/NoTLS (0.00s)")
        self.assertEqual(outcome(f"common/{name}", *lines), Outcome.SKIPPED)

    def test_kubernetes_test_counts_only_if_it_starts_the_server(self) -> None:
        passed = "--- PASS: TestA (0.10s)"
        self.assertEqual(outcome("cacher/TestA", passed), Outcome.SERVERLESS)
        self.assertEqual(outcome("cacher/TestA", STARTED_SERVER, passed), Outcome.PASSED)

    def test_scenario_that_has_not_validated_its_watches_fails(self) -> None:
        passed = "--- PASS: TestA (0.10s)"
        self.assertEqual(outcome("robustness/TestA", passed), Outcome.FAILED)
        self.assertEqual(outcome("robustness/TestA", VALIDATED_WATCHES, passed), Outcome.PASSED)
