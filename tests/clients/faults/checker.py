"""Checks the output of the examples against the history of the store. It does no I/O.

Each line of a program starts with the Unix time in milliseconds:

    ok OPERATION MS          an operation succeeded, MS after its first attempt began
    failed OPERATION ERROR   an attempt failed, and will be repeated
    holding                  the program has the lock
    counted N                the program has raised the counter to N
    releasing                the program is about to release the lock
    mirror REVISION JSON     the content of the mirror after an event

A program exits if it loses its lease, or its lock before the count, which fails the test. So all holders have live leases.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

# The keys and values of the prefix at each revision.
History = dict[int, dict[str, str]]

COUNT_KEY = "shop/count"
# A stopping member ends its streams and its waiting locks on purpose.
ENDED_BY_STOP = re.compile(r"(lock|watch|renew) .*this member is stopping")
# etcd-client reports a refused or closing connection, where the other libraries choose another. No server can prevent
# that, and no request was sent. These attempts appear in the figures, but do not fail a roll.
CLOSING_IN_RUST = 'hyper::Error(Canceled, "connection closed")'
REFUSED_IN_RUST = "tcp connect error"


@dataclass(frozen=True)
class Line:
    program: str
    time_ms: int
    kind: str
    text: str


@dataclass(frozen=True)
class Operation:
    program: str
    name: str
    ended_ms: int
    duration_ms: int


@dataclass(frozen=True)
class Figures:
    """The experience of one program in one fault."""

    slowest: Operation
    failed_attempts: list[str]


def parse(outputs: dict[str, str]) -> list[Line]:
    """Returns the complete lines of all programs, in the order of time."""
    lines = [
        Line(program, int(time_ms), kind, text)
        for program, output in outputs.items()
        for time_ms, kind, text in re.findall(r"^(\d+) (\w+) ?(.*)\n", output, re.MULTILINE)
    ]
    return sorted(lines, key=lambda line: (line.time_ms, line.kind == "holding"))


def violations(lines: list[Line], history: History) -> list[str]:
    """Returns the breaches of the rules that hold in every fault."""
    return [*second_holders(lines), *lost_counts(lines, history), *wrong_mirrors(lines, history)]


def second_holders(lines: list[Line]) -> Iterator[str]:
    holders: set[str] = set()
    for line in lines:
        if line.kind == "holding":
            yield from (f"{holder} and {line.program} both hold the lock at {line.time_ms}" for holder in holders)
            holders.add(line.program)
        elif line.kind == "releasing":
            holders.remove(line.program)


def lost_counts(lines: list[Line], history: History) -> Iterator[str]:
    claims = Counter(int(line.text) for line in lines if line.kind == "counted")
    highest = max(claims, default=0)
    yield from (f"{count} was counted {claims[count]} times" for count in range(1, highest + 1) if claims[count] != 1)
    stored = [int(history[revision].get(COUNT_KEY, 0)) for revision in sorted(history)]
    yield from (f"the counter went from {old} to {new}" for old, new in pairwise(stored) if new - old not in (0, 1))
    # The end of the test may freeze the last holder before its report.
    if stored[-1] - highest not in (0, 1):
        yield f"the programs counted to {highest}, but the store has {stored[-1]}"


def wrong_mirrors(lines: list[Line], history: History) -> Iterator[str]:
    """Relies on each revision having exactly one event in the prefix."""
    expected: dict[str, int] = {}
    for line in lines:
        if line.kind == "mirror":
            number, _, content = line.text.partition(" ")
            revision = int(number)
            if revision != expected.get(line.program, revision):
                yield f"{line.program} mirrors revision {revision} instead of {expected[line.program]}"
            if json.loads(content) != history.get(revision):
                yield f"{line.program} mirrors {content} at revision {revision}"
            expected[line.program] = revision + 1


def operations(lines: list[Line]) -> Iterator[Operation]:
    """Yields each operation with all its attempts. A lock includes the turns of the other programs.

    The update of a mirror counts from the moment at which the first program had that revision, or had written its count.
    """
    first_seen_ms: dict[str, int] = {}
    unmirrored_ms = {line.text: line.time_ms for line in lines if line.kind == "counted"}
    for line in lines:
        word, _, rest = line.text.partition(" ")
        if line.kind == "mirror":
            written_ms = unmirrored_ms.pop(json.loads(rest).get(COUNT_KEY), line.time_ms)
            began_ms = first_seen_ms.setdefault(word, min(written_ms, line.time_ms))
            yield Operation(line.program, "mirror", line.time_ms, line.time_ms - began_ms)
        elif line.kind == "ok":
            yield Operation(line.program, word, line.time_ms, int(rest))


def measure(lines: list[Line], program: str, period_ms: range) -> Figures:
    """Returns the figures of the operations and attempts that ended in a period."""
    own = (operation for operation in operations(lines) if operation.program == program)
    ended = (operation for operation in own if operation.ended_ms in period_ms)
    failed = [line for line in lines if (line.program, line.kind) == (program, "failed") and line.time_ms in period_ms]
    return Figures(
        slowest=max(ended, key=lambda operation: operation.duration_ms),
        failed_attempts=[line.text for line in failed if not ENDED_BY_STOP.match(line.text)],
    )


def misses(figures: Figures, seconds_max: int, is_planned: bool, is_shared: bool) -> Iterator[str]:
    """Yields the breaches of one fault's limits."""
    if figures.slowest.duration_ms > 1000 * seconds_max:
        yield f"{figures.slowest.name} took {figures.slowest.duration_ms} ms"
    if is_planned:
        # A member leaves the shared address before it stops, so that address refuses no connection.
        unsent = [CLOSING_IN_RUST] if is_shared else [CLOSING_IN_RUST, REFUSED_IN_RUST]
        yield from (f"failed {attempt}" for attempt in figures.failed_attempts if not any(text in attempt for text in unsent))
