"""Checks two promises of docs/capacity.md with real gRPC libraries, while responses wait for memory.

A program gets its role and the member's address as its last arguments:

    readers   Opens a watcher of `stopped/` that reads nothing, and slow readers of `list/` and `events/` that consume
              32 KB a second. Prints `ready`, and keeps taking small events and gets. Prints `closed` once the member
              has closed the stopped watcher, and exits half a minute later.
              Fails if the member closes a slow reader, or if a small response is late.
    flood     Lists `list/` slowly on 400 connections, and exits only if the member closes one of them.
"""

import argparse
import os
import shlex
import signal
import sys
import time
from pathlib import Path

from harness.members import Member, encode
from harness.processes import Failed, Sandbox, require, wait_until

BUDGET_BYTES = 32 << 20
VALUE_BYTES = 100_000
LISTED_VALUES = 80
EVENTS = 30
# Each of these is more than stopped clients may keep, and together they exceed each library's window.
STOPPED_VALUE_BYTES = 1_000_000
STOPPED_VALUES = 8
# The promised minute, and some time for the flood to begin on a busy machine.
CLOSING_SECONDS_MAX = 80
WAIT_SECONDS_MAX = 180
IS_ISOLATED = "QUORATE_SLOW_ISOLATED"


def put_values(member: Member, prefix: str, count: int, value_bytes: int) -> None:
    for number in range(count):
        member.call("kv/put", key=encode(f"{prefix}{number:03}"), value=encode(b"v" * value_bytes))


def has_printed(sandbox: Sandbox, language: str, line: str) -> bool:
    return line in sandbox.log(language).read_text().splitlines()


def start_readers(sandbox: Sandbox, language: str, command: list[str]) -> None:
    sandbox.spawn(language, command)
    sandbox.wait_ready(language, lambda: has_printed(sandbox, language, "ready"))


def wait_for_closing(sandbox: Sandbox, language: str, flooded_at: float) -> None:
    seconds_left = round(flooded_at + CLOSING_SECONDS_MAX - time.monotonic())
    claim = f"the stopped watcher of {language} is closed"
    wait_until(claim, lambda: has_printed(sandbox, language, "closed"), seconds_left)
    print(f"{claim} within {time.monotonic() - flooded_at:.0f} s of the flood", flush=True)


def wait_for_success(sandbox: Sandbox, language: str) -> None:
    readers = sandbox.processes[language]
    wait_until(f"the readers of {language} have ended", lambda: readers.poll() is not None, WAIT_SECONDS_MAX)
    require(readers.returncode == 0, f"the readers of {language} have failed")


def run(sandbox: Sandbox, server: Path, flood: str, commands: dict[str, str]) -> None:
    sandbox.check("ip", "link", "set", "lo", "up")
    member = Member(sandbox, str(server), extra_flags=[f"--quorate-client-bytes={BUDGET_BYTES}"])
    member.start()
    put_values(member, "list/", LISTED_VALUES, VALUE_BYTES)
    for language, command in commands.items():
        start_readers(sandbox, language, [*shlex.split(command), "readers", member.address])
    # Live events fill the windows with many messages. History could arrive as one message, which a library takes whole.
    put_values(member, "stopped/", STOPPED_VALUES, STOPPED_VALUE_BYTES)
    put_values(member, "events/", EVENTS, VALUE_BYTES)
    listers = sandbox.spawn("flood", [*shlex.split(flood), "flood", member.address])
    flooded_at = time.monotonic()

    for language in commands:
        wait_for_closing(sandbox, language, flooded_at)
    for language in commands:
        wait_for_success(sandbox, language)
    require(listers.poll() is None, "the flood has failed")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server", type=Path, help="a `quorate`")
    parser.add_argument("--flood", required=True, metavar="COMMAND")
    parser.add_argument("--program", action="append", required=True, metavar="LANGUAGE=COMMAND")
    options = parser.parse_args()
    commands = dict(program.split("=", 1) for program in options.program)
    # On SIGTERM the sandbox ends all processes of the test.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        with Sandbox(WAIT_SECONDS_MAX) as sandbox:
            run(sandbox, options.server.absolute(), options.flood, commands)
    except (Failed, OSError) as error:
        print(f"slow: FAILED: {error}", flush=True)
        return 1
    print("slow: passed")
    return 0


if __name__ == "__main__":
    if IS_ISOLATED not in os.environ:
        # The flood gets a network of its own, in which only the member listens.
        os.environ[IS_ISOLATED] = "1"
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", *sys.orig_argv])
    sys.exit(main())
