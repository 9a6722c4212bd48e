#!/usr/bin/env python3
"""Runs test programs that use other people's etcd clients. Each gets its own server, and may have it killed.

    driver.py --server PATH NAME=COMMAND...

PATH is a `quorate` or an `etcd`, because both have the same flags. The driver runs COMMAND with the address of the
server (HOST:PORT) as its last argument. The server also listens on the Unix socket `socket:0` in the program's working
directory. The program prints and flushes these lines:

    ok CLAIM    the test of a claim passed
    RESTART     the driver kills the server, restarts it on the same data and ports, and answers RESTARTED on stdin
    DONE        all claims passed, and the program exits with code 0

The driver prints all other lines. A program fails without DONE, without a restart, after 150 seconds, or if the server
exits by itself.
The exit code is 0 if all programs passed.
"""

import argparse
import os
import queue
import shlex
import signal
import subprocess
import sys
import threading
import time

from harness.members import Member
from harness.processes import Failed, Sandbox

SUITE_SECONDS_MAX = 150
START_SECONDS_MAX = 60
UNIX_SOCKET = "socket:0"


class Server(Member):
    """A member that counts its restarts."""

    restarts = 0

    def restart(self):
        """Kills the server, starts it again, and waits until it serves."""
        ended = self.exit_code()
        if ended is not None:
            raise Failed(f"the server had ended by itself with {ended}")
        self.kill()
        self.start()
        self.restarts += 1


class Suite:
    """A running test program. A queue receives its lines, and None at the end."""

    def __init__(self, command, endpoint, sandbox):
        self.process = sandbox.spawn(
            "suite",
            [*command, endpoint],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            errors="replace",
            env=os.environ,
        )
        self.lines = queue.Queue()
        threading.Thread(target=self.read, daemon=True).start()

    def read(self):
        for line in self.process.stdout:
            self.lines.put(line.rstrip("\n"))
        self.lines.put(None)

    def answer(self, word):
        try:
            self.process.stdin.write(word + "\n")
            self.process.stdin.flush()
        except BrokenPipeError:
            pass  # the program has ended, which `follow` reports


def follow(suite, server, claims):
    """Reads the lines of a program until its end, and restarts the server on request."""
    deadline = time.monotonic() + SUITE_SECONDS_MAX
    done = False
    while True:
        try:
            line = suite.lines.get(timeout=max(deadline - time.monotonic(), 0.001))
        except queue.Empty:
            raise Failed(f"the suite was not done within {SUITE_SECONDS_MAX} s") from None
        if line is None:
            break
        if line.startswith("ok "):
            claims.append(line[3:])
            print(f"   {line}", flush=True)
        elif line == "RESTART":
            server.restart()
            suite.answer("RESTARTED")
        elif line == "DONE":
            done = True
        else:
            print(f"   | {line}", flush=True)
    code = suite.process.wait(timeout=max(deadline - time.monotonic(), 1))
    if code != 0:
        raise Failed(f"the suite ended with {code}")
    if not done or not claims:
        raise Failed("the suite ended before it was done")
    if server.restarts == 0:
        raise Failed("the suite never had the server restarted")
    if server.process.poll() is not None:
        raise Failed(f"the server ended by itself with {server.process.returncode}")


def run(name, command, options):
    """Runs a program in a temporary folder, and returns its row of the table."""
    print(f"== {name}", flush=True)
    server = None
    claims, result = [], "passed"
    began = time.monotonic()
    try:
        with Sandbox(START_SECONDS_MAX) as sandbox:
            server = Server(sandbox, options.server)
            server.listen_url = f"{server.url},unix://{UNIX_SOCKET}"
            server.start()
            follow(Suite(command, server.address, sandbox), server, claims)
    except (Failed, OSError, subprocess.TimeoutExpired) as failure:
        result = "FAILED"
        print(f"   {name}: {failure}", flush=True)
    seconds = time.monotonic() - began
    return name, len(claims), server.restarts if server else 0, seconds, result


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--server", required=True, help="path of the server binary")
    parser.add_argument("suites", nargs="+", metavar="NAME=COMMAND")
    options = parser.parse_args()
    # On SIGTERM the sandbox ends all processes that the driver started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))

    rows = []
    for suite in options.suites:
        name, _, command = suite.partition("=")
        rows.append(run(name, shlex.split(command), options))
    print(f"{'suite':<10} {'checks':>6} {'restarts':>8} {'seconds':>8}  result")
    for name, claims, restarts, seconds, result in rows:
        print(f"{name:<10} {claims:>6} {restarts:>8} {seconds:>8.1f}  {result}")
    passed = sum(row[1] for row in rows)
    failed = sum(row[-1] != "passed" for row in rows)
    print(f"clients: {passed} passed, {failed} failed")
    return 0 if failed == 0 else 1


if __name__ == "__main__":
    sys.exit(main())
