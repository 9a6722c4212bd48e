"""Shows that the checker accepts a correct run, and rejects each single mistake in it."""

import unittest

from checker import History, measure, misses, parse, violations

HISTORY: History = {1: {}, 2: {"shop/count": "1"}, 3: {"shop/count": "2"}}
GO = "10 holding\n11 counted 1\n20 releasing\n"
JAVA = """1 mirror 1 {}
12 mirror 2 {"shop/count": "1"}
21 holding
22 counted 2
23 mirror 3 {"shop/count": "2"}
"""


def check(old: str = "", new: str = "", history: History = HISTORY) -> list[str]:
    return violations(parse({"go": GO, "java": JAVA.replace(old, new)}), history)


def check_roll(more: str) -> list[str]:
    figures = measure(parse({"go": GO + more, "java": JAVA}), "go", range(60_000))
    return list(misses(figures, seconds_max=10, is_planned=True, is_shared=True))


class Checker(unittest.TestCase):
    def test_correct_run_passes(self) -> None:
        self.assertEqual(check(), [])

    def test_two_holders_fail(self) -> None:
        self.assertEqual(check("21 holding", "19 holding"), ["go and java both hold the lock at 19"])

    def test_lost_count_fails(self) -> None:
        self.assertEqual(check("counted 2", "counted 1"), ["1 was counted 2 times"])
        self.assertEqual(check("counted 2", "counted 2\n22 counted 3"), ["the programs counted to 3, but the store has 2"])
        self.assertIn("the counter went from 2 to 1", check(history={**HISTORY, 4: HISTORY[2], 5: HISTORY[3]}))

    def test_wrong_mirror_fails(self) -> None:
        self.assertEqual(check('{"shop/count": "2"}', "{}"), ["java mirrors {} at revision 3"])

    def test_skipped_event_fails(self) -> None:
        self.assertEqual(check('12 mirror 2 {"shop/count": "1"}\n'), ["java mirrors revision 3 instead of 2"])

    def test_slow_operation_fails(self) -> None:
        self.assertEqual(check_roll("20000 ok write 10001\n"), ["write took 10001 ms"])
        self.assertEqual(check_roll("10002 mirror 1 {}\n"), ["mirror took 10001 ms"])

    def test_stall_of_all_mirrors_fails(self) -> None:
        self.assertEqual(check_roll('30 counted 3\n10031 mirror 4 {"shop/count": "3"}\n'), ["mirror took 10001 ms"])

    def test_shared_address_may_refuse_no_connection(self) -> None:
        self.assertEqual(check_roll("30 failed read tcp connect error\n32 ok read 2\n"), ["failed read tcp connect error"])

    def test_stop_may_end_locks_but_no_write(self) -> None:
        output = "30 failed lock this member is stopping\n31 failed write this member is stopping\n32 ok write 2\n"
        self.assertEqual(check_roll(output), ["failed write this member is stopping"])


if __name__ == "__main__":
    unittest.main()
