"""A stand-in for `systemctl` and `journalctl` on a host of run.py, which has no systemd.

It runs the real unit files, with their command, user, variables and state directory. It applies no sandbox, restarts
nothing, and never fires a timer. run.py lets `systemd-analyze verify` check the other settings.

usage: systemctl.py systemctl (enable --now | start | stop) UNIT...
       systemctl.py journalctl (-u UNIT)...
"""

import fcntl
import os
import shlex
import shutil
import signal
import string
import subprocess
import sys
from pathlib import Path

UNITS = Path("/etc/systemd/system")
# The logs of each unit. A running service holds a lock on its log, and has a file with its process ID beside it.
JOURNAL = Path("/var/log")


def settings(path: Path) -> dict[str, str]:
    """Reads a unit or an environment file. The last of repeated keys counts."""
    lines = [line for line in path.read_text().splitlines() if "=" in line and not line.startswith("#")]
    return dict(line.split("=", 1) for line in lines)


def start(name: str) -> None:
    if name.endswith(".timer"):
        # A timer starts the service of the same name, so both must be installed.
        for path in (UNITS / name, (UNITS / name).with_suffix(".service")):
            path.stat()
        return
    unit = settings(UNITS / f"{name}.service")
    variables = {"PATH": "/usr/local/bin:/usr/bin:/bin"}
    if "Environment" in unit:
        variable, value = unit["Environment"].split("=", 1)
        variables[variable] = value
    variables |= settings(Path(unit["EnvironmentFile"].removeprefix("-")))
    command = [string.Template(word).substitute(variables) for word in shlex.split(unit["ExecStart"])]
    user = unit.get("User", "root")
    if "StateDirectory" in unit and not (state := Path("/var/lib", unit["StateDirectory"])).exists():
        state.mkdir(mode=0o700)
        shutil.chown(state, user, user)

    with (JOURNAL / name).open("a") as log:
        fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
        process = subprocess.Popen(
            command, env=variables, cwd="/", user=user, group=user, extra_groups=[],
            stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
        )
    if unit.get("Type") != "oneshot":
        (JOURNAL / f"{name}.pid").write_text(str(process.pid))
    elif process.wait() != 0:
        sys.exit(f"{name} has failed")


def stop(name: str) -> None:
    pid_file = JOURNAL / f"{name}.pid"
    if not pid_file.exists():
        return
    os.kill(int(pid_file.read_text()), signal.SIGTERM)
    # The lock is free once the service has exited.
    with (JOURNAL / name).open() as log:
        fcntl.flock(log, fcntl.LOCK_EX)
    pid_file.unlink()


def main() -> None:
    match [word for word in sys.argv[1:] if word not in ("--no-block", "--quiet", "--since=-2min")]:
        case ["systemctl", "enable", "--now", *names] | ["systemctl", "start", *names]:
            for name in names:
                start(name)
        case ["systemctl", "stop", *names]:
            for name in names:
                stop(name)
        case ["journalctl", "-o", "cat", *flags] if set(flags[::2]) == {"-u"}:
            for name in flags[1::2]:
                print((JOURNAL / name).read_text(), end="")
        case words:
            sys.exit(f"the stand-in does not know `{shlex.join(words)}`")


if __name__ == "__main__":
    main()
