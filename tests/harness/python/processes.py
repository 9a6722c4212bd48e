"""The directory and the processes of one test, free ports, and waiting."""

import contextlib
import http.client
import os
import shlex
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
Command = Sequence[str | Path]

LOOPBACK = "127.0.0.1"
# Below the ports that Linux gives to outgoing connections. The Rust tests reserve the same blocks.
PORT_BLOCKS = range(20_000, 32_000, 100)
TAIL_LINES = 20
TAIL_COLUMNS = 400
# Interrupts the waits of all threads. A signal reaches only the main thread.
ENDING = threading.Event()


class Failed(Exception):
    """A check, a request, a command or a wait has failed."""


def require(holds: object, text: str) -> None:
    if not holds:
        raise Failed(text)


def sleep(seconds: float) -> None:
    if ENDING.wait(seconds):
        raise KeyboardInterrupt


def wait_until(
    claim: str,
    probe: Callable[[], T],
    seconds_max: float,
    poll_seconds: float = 0.1,
    tolerate: tuple[type[Exception], ...] = (Failed, OSError, http.client.HTTPException),
) -> T:
    """Returns the first true result of `probe`. A tolerated exception counts as false."""
    deadline = time.monotonic() + seconds_max
    reason = ""
    while True:
        try:
            if result := probe():
                return result
        except tolerate as error:
            reason = f": {error!r}"
        require(time.monotonic() < deadline, f"waited {seconds_max} s in vain until {claim}{reason}")
        sleep(poll_seconds)


def _reserve_ports() -> Iterator[int]:
    """Reserves one block after the other, by binding UDP on its first port until this process exits."""
    with contextlib.ExitStack() as reservations:
        for first in PORT_BLOCKS:
            with contextlib.suppress(OSError):
                reservations.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind((LOOPBACK, first))
                yield from range(first + 1, first + PORT_BLOCKS.step)


_ports = _reserve_ports()
_ports_lock = threading.Lock()


def free_port() -> int:
    """Returns an unused port that no other test gets, even while its server restarts."""
    with _ports_lock:
        for port in _ports:
            with contextlib.suppress(OSError), socket.create_server((LOOPBACK, port)):
                return port
    raise Failed(f"no port from {PORT_BLOCKS.start} to {PORT_BLOCKS.stop} is free")


def kill(process: subprocess.Popen[Any]) -> None:
    process.kill()
    process.wait()


def _resolve(command: Command) -> list[str]:
    """Makes the path of the binary absolute, because the command runs in another directory."""
    binary, *arguments = map(str, command)
    return [os.path.abspath(binary) if "/" in binary else binary, *arguments]


class Sandbox(contextlib.ExitStack):
    """The processes of one test, in a directory that is temporary by default. `seconds_max` limits commands and starts.

    Leaving the `with` block kills the processes. After an exception, it also prints the end of their logs.
    """

    def __init__(self, seconds_max: float = 180, directory: Path | None = None) -> None:
        super().__init__()
        self.seconds_max = seconds_max
        self.directory = directory or Path(self.enter_context(tempfile.TemporaryDirectory(prefix="quorate-test-")))
        # The settings of the developer must not lead to another cluster, nor through a proxy.
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(self.directory), "TMPDIR": str(self.directory)}
        # The latest process of each name.
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.push(self._print_logs)

    def _print_logs(self, failure: object, *_: object) -> None:
        for name in self.processes if failure else ():
            lines = self.log(name).read_text(errors="replace").splitlines()[-TAIL_LINES:]
            print(f"--- the end of {name}.log", *(line[:TAIL_COLUMNS] for line in lines), sep="\n", flush=True)

    def log(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def spawn(self, name: str, command: Command, **options: Any) -> subprocess.Popen[bytes]:
        """Starts a process that appends its output to `log(name)`. The options are those of `subprocess.Popen`."""
        with self.log(name).open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            options = {"cwd": self.directory, "env": self.environment, **streams, **options}
            self.processes[name] = subprocess.Popen(_resolve(command), **options)
        self.callback(kill, self.processes[name])
        return self.processes[name]

    def wait_ready(self, name: str, probe: Callable[[], object]) -> None:
        """Waits until `probe` is true. Fails at once if the process exits."""
        process = self.processes[name]
        wait_until(f"{name} is ready", lambda: process.poll() is not None or probe(), self.seconds_max)
        require(process.poll() is None, f"{name} has exited with code {process.returncode}")

    def run(self, *command: str | Path, **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail. The options are those of `subprocess.run`."""
        options = {"cwd": self.directory, "env": self.environment, "input": "", "timeout": self.seconds_max, **options}
        try:
            return subprocess.run(_resolve(command), capture_output=True, text=True, check=False, **options)
        except subprocess.TimeoutExpired as error:
            raise Failed(str(error)) from error

    def check(self, *command: str | Path, **options: Any) -> str:
        """Returns the stdout of a command that must succeed."""
        return output(self.run(*command, **options))


def output(ended: subprocess.CompletedProcess[str]) -> str:
    """Returns the stdout of a command, or fails if the command has failed."""
    require(ended.returncode == 0, f"`{shlex.join(map(str, ended.args))}` failed: {ended.stdout}{ended.stderr}")
    return ended.stdout
