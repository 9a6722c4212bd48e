"""Runs the guest of `tests/guest/build` in QEMU, without KVM and without a network."""
import base64
import socket
import subprocess
from pathlib import Path

from harness.processes import Failed, require, wait_until

# The emulator is about twenty times slower than its host.
TIMEOUT_S = 600
POLL_S = 2
STATUS = "exit status of the commands: "


class Guest:
    """A guest with one root shell, which keeps its variables until a reboot. Changes to the disk are discarded."""

    def __init__(self, image: Path, shared: Path) -> None:
        """Starts QEMU. The guest can read `shared` at /host."""
        self.console = shared / "console.log"
        self.port, other_end = socket.socketpair()
        self.port.settimeout(TIMEOUT_S)
        self.lines = self.port.makefile(errors="replace")
        with other_end:
            self.qemu = subprocess.Popen([
                "qemu-system-x86_64", "-accel", "tcg", "-smp", "1", "-m", "2048",
                "-nodefaults", "-nic", "none", "-display", "none", "-serial", f"file:{self.console}",
                "-kernel", image / "kernel", "-initrd", image / "initrd",
                "-append", "console=ttyS0 quiet rw mitigations=off",
                "-drive", f"file={image / 'disk'},format=raw,if=virtio,snapshot=on",
                "-virtfs", f"local,path={shared},mount_tag=host,security_model=none,readonly=on",
                "-chardev", f"socket,id=shell,fd={other_end.fileno()}",
                "-device", "virtio-serial", "-device", "virtserialport,chardev=shell,name=shell",
            ], pass_fds=[other_end.fileno()])

    def close(self) -> None:
        self.qemu.kill()
        self.qemu.wait()

    def read_line(self) -> str:
        try:
            line = self.lines.readline()
        except TimeoutError:
            line = ""
        if not line:
            raise RuntimeError(f"the guest does not respond; its console:\n{self.console.read_text(errors='replace')}")
        return line

    def wait_for_shell(self) -> None:
        while not self.read_line().endswith("booted\n"):
            pass

    def reboot(self) -> None:
        print("$ systemctl reboot", flush=True)
        self.port.sendall(b"systemctl reboot\n")
        self.wait_for_shell()

    def attempt(self, commands: str) -> tuple[bool, str]:
        """Returns whether all commands succeeded, and their output. As in a terminal, a failure skips no command."""
        encoded = base64.b64encode(commands.encode()).decode()
        self.port.sendall(
            f"""failed=0; trap 'failed=$?' ERR; eval "$(base64 -d <<< {encoded})" < /dev/null\n"""
            f"""printf '\\n{STATUS}%s\\n' $(($? | failed))\n""".encode())
        output = ""
        while not (line := self.read_line()).startswith(STATUS):
            output += line
        return line == f"{STATUS}0\n", output.strip()

    def run(self, commands: str, prints: str = "", succeeds: bool = True) -> str:
        """Checks the result of the commands, and that their output contains `prints`. Returns the output."""
        print(f"$ {commands.strip()}", flush=True)
        has_succeeded, output = self.attempt(commands)
        if output:
            print(output, flush=True)
        assert has_succeeded == succeeds, f"the commands must {'succeed' if succeeds else 'fail'}"
        assert prints in output, f"the output lacks {prints!r}"
        return output

    def wait_until(self, command: str) -> None:
        print(f"$ until {command}", flush=True)

        def succeeds() -> bool:
            has_succeeded, output = self.attempt(command)
            require(has_succeeded, output)
            return True

        wait_until("the command succeeds", succeeds, TIMEOUT_S, POLL_S, tolerate=(Failed,))
