"""`ctl top` and `ctl usage` on a terminal of 80 columns."""

import contextlib
import os
import pty
import re
import select
import subprocess
import termios

import pytest
from harness.processes import kill
from store import WAIT_SECONDS_MAX

PREFIXES = ["/registry/leases/kube-node-lease/", "/registry/certificates.cert-manager.example.com/team-payments/"]
# Ends each frame of `top`.
FRAME_END = "\x1b[?7h"


class Terminal:
    def __init__(self, stack, store, command):
        self.screen, self.device = pty.openpty()
        stack.callback(os.close, self.screen)
        stack.callback(os.close, self.device)
        termios.tcsetwinsize(self.device, (24, 80))
        self.modes = termios.tcgetattr(self.device)
        self.process = subprocess.Popen(
            ["setsid", "--ctty", store.program, "ctl", f"--endpoints={store.urls[0]}", *command],
            stdin=self.device,
            stdout=self.device,
            env=store.sandbox.environment | {"TERM": "xterm"},
        )
        store.sandbox.callback(kill, self.process)

    def lines_until(self, end):
        output = b""
        while end.encode() not in output:
            assert select.select([self.screen], [], [], WAIT_SECONDS_MAX)[0], output
            output += os.read(self.screen, 4096)
        lines = re.sub(r"\x1b\[[?\d]*\w", "", output.decode().partition(end)[0]).splitlines()
        assert all(len(line) <= 80 and "…" not in line for line in lines), "\n".join(lines)
        return lines


@pytest.fixture
def start(store):
    for prefix in PREFIXES:
        store.put_all([f"{prefix}{number}" for number in range(40)], "x" * 1000)
    with contextlib.ExitStack() as stack:
        yield lambda *command: Terminal(stack, store, command)


@pytest.mark.parametrize(("key", "code"), [(b"q", 0), (b"\x03", 130)])
def test_top_shows_whole_names_and_quits(start, key, code):
    terminal = start("top", "--window=5m", "--sort=written")
    lines = terminal.lines_until(FRAME_END)
    assert len(lines) < 24
    for prefix in PREFIXES:
        assert any(line.endswith(prefix) for line in lines), "\n".join(lines)
    os.write(terminal.screen, key)
    assert terminal.process.wait(WAIT_SECONDS_MAX) == code
    assert termios.tcgetattr(terminal.device) == terminal.modes


def test_usage_fits_without_cutting_names(start):
    text = "\n".join(start("usage").lines_until(f"{PREFIXES[1]}1"))
    assert "─ kube-node-lease/\n" in text
    assert "─ certificates.cert-manager.example.com/\n" in text


def test_tools_show_a_key_alike(start, store, page):
    shown = r'"a b\xff/"'
    store.put_all([b"a b\xff/1", b"a b\xff/2"], "x" * 200_000)
    assert start("top", "--once", "--window=5m").lines_until(shown)
    assert start("usage").lines_until(shown)
    for view in ("keys", "space", "load?window=300"):
        page.goto(store.console() + view)
        assert shown in page.locator(".name").all_text_contents()
