"""Modelled cloud volumes: ext4 with a journal, on a loop device, on an image that `disk.c` serves from memory."""

import contextlib
import ctypes
import fcntl
import mmap
import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from harness.processes import Failed, Sandbox, require, wait_until


@dataclass(frozen=True)
class Caps:
    latency_ms: float
    iops: int
    megabytes_per_s: float


UNCAPPED = Caps(latency_ms=0, iops=0, megabytes_per_s=0)
# The caps are those of small volumes at Azure and AWS, without their burst credits. The latencies are assumptions.
MODELS = {
    "120": Caps(latency_ms=2, iops=120, megabytes_per_s=25),
    "500": Caps(latency_ms=2, iops=500, megabytes_per_s=60),
    "3000": Caps(latency_ms=1, iops=3000, megabytes_per_s=131),
    "uncapped": UNCAPPED,
}
BURST_SECONDS = 0.05
DISKS = 4
# The block layer splits and merges requests as for a cloud volume, and sends no cache flushes.
QUEUE_SETTINGS = {
    "write_cache": "write through",
    "max_sectors_kb": "256",
    "scheduler": "none",
    "nr_requests": "64",
    "read_ahead_kb": "128",
}
LOOP_CTL_ADD = 0x4C80
LOOP_CTL_REMOVE = 0x4C81
# Far above the devices that `losetup --find` hands out.
LOOP_NUMBERS = range(5000, 6000)


class Counters(ctypes.Structure):
    """`struct counters` of `disk.c`."""

    NAMES = ("disk_reads", "read_bytes", "disk_writes", "written_bytes")
    _fields_ = tuple((name, ctypes.c_double) for name in NAMES)


class Control(ctypes.Structure):
    """`struct control` of `disk.c`."""

    _fields_ = (
        ("latency_s", ctypes.c_double),
        ("iops", ctypes.c_double),
        ("bytes_per_s", ctypes.c_double),
        ("burst_s", ctypes.c_double),
        ("disks", Counters * DISKS),
    )


def compile_c(sandbox: Sandbox, name: str) -> Path:
    """Compiles a C file of this directory, and returns the binary."""
    source = Path(__file__).resolve().with_name(f"{name}.c")
    binary = sandbox.directory / name
    sandbox.check("gcc", "-O2", "-Wall", "-Wextra", "-Werror", "-pthread", "-o", binary, source, "-lm")
    return binary


class Disks:
    """One file system for each member, at `roots`. All have the same caps. The sandbox removes them when it ends."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        control_file = sandbox.directory / "disk.control"
        control_file.write_bytes(bytes(ctypes.sizeof(Control)))
        with control_file.open("r+b") as file:
            self.control = Control.from_buffer(mmap.mmap(file.fileno(), 0))
        self.control.burst_s = BURST_SECONDS

        images = sandbox.directory / "images"
        images.mkdir()
        # In a process group of its own, the model survives a Ctrl-C, and can serve the writes of the unmounts.
        sandbox.spawn("disk", [compile_c(sandbox, "disk"), control_file, images], process_group=0)
        sandbox.wait_ready("disk", (images / "0").exists)
        sandbox.callback(sandbox.check, "umount", "--lazy", images)

        self.loop_control = os.open("/dev/loop-control", os.O_RDWR)
        sandbox.callback(os.close, self.loop_control)
        self.roots = [self._mount(images / str(disk)) for disk in range(DISKS)]
        sandbox.callback(self.cap, UNCAPPED)

    def cap(self, caps: Caps) -> None:
        # The model runs meanwhile, and must not divide by a rate of zero.
        if caps.iops:
            self.control.latency_s = caps.latency_ms / 1e3
            self.control.bytes_per_s = caps.megabytes_per_s * 1e6
        self.control.iops = caps.iops

    def counters(self, disk: int) -> dict[str, float]:
        return {name: getattr(self.control.disks[disk], name) for name in Counters.NAMES}

    def _mount(self, image: Path) -> Path:
        name = self._add_loop_device()
        device = f"/dev/{name}"
        self.sandbox.check("losetup", "--direct-io=on", "--sector-size=4096", device, image)
        self.sandbox.callback(self.sandbox.check, "losetup", "--detach", device)
        for setting, value in QUEUE_SETTINGS.items():
            Path(f"/sys/block/{name}/queue/{setting}").write_text(value)

        # Otherwise, ext4 would zero its inode tables in the background, during the measurements.
        self.sandbox.check("mkfs.ext4", "-qF", "-E", "nodiscard,assume_storage_prezeroed=1", device)
        root = self.sandbox.directory / f"disk-{image.name}"
        root.mkdir()
        self.sandbox.check("mount", "-o", "noinit_itable", device, root)
        self.sandbox.callback(self.sandbox.check, "umount", "--lazy", root)
        return root

    def _add_loop_device(self) -> str:
        """Creates a device, because the queue settings of an existing one would outlive this run."""
        for number in LOOP_NUMBERS:
            # The kernel refuses a number that exists, so concurrent runs never get the same device.
            with contextlib.suppress(FileExistsError):
                fcntl.ioctl(self.loop_control, LOOP_CTL_ADD, number)
                self.sandbox.callback(self._remove_loop_device, number)
                return f"loop{number}"
        raise Failed(f"all loop devices from {LOOP_NUMBERS.start} to {LOOP_NUMBERS.stop} exist")

    def _remove_loop_device(self, number: int) -> None:
        """Retries, because the kernel detaches a device in the background."""
        wait_until(f"loop{number} is removed", lambda: fcntl.ioctl(self.loop_control, LOOP_CTL_REMOVE, number) >= 0, 30)


class LockedFiles:
    """Keeps files in the page cache, because a virtual machine may drop idle pages within seconds."""

    def __init__(self) -> None:
        self.libc = ctypes.CDLL(None)
        self.libc.mmap.restype = ctypes.c_long
        # The length of the mapping at each address.
        self.mappings: dict[int, int] = {}

    def replace(self, paths: Iterable[Path]) -> None:
        """Locks the present content of these files, and then unlocks what was locked before."""
        former = self.mappings
        self.mappings = {}
        for path in paths:
            with path.open("rb") as file:
                self._lock(file.fileno())
        for address, length in former.items():
            self.libc.munmap(ctypes.c_long(address), ctypes.c_long(length))

    def release(self) -> None:
        self.replace([])

    def _lock(self, file: int) -> None:
        length = os.fstat(file).st_size
        address = self.libc.mmap(None, ctypes.c_long(length), mmap.PROT_READ, mmap.MAP_SHARED, file, ctypes.c_long(0))
        require(address != -1, "cannot map a state store")
        self.mappings[address] = length
        # Skip the holes, which would waste memory. After the last data, `lseek` fails.
        end = 0
        with contextlib.suppress(OSError):
            while end < length:
                start = os.lseek(file, end, os.SEEK_DATA)
                end = min(os.lseek(file, start, os.SEEK_HOLE), length)
                self.libc.mlock(ctypes.c_long(address + start), ctypes.c_long(max(end - start, 0)))
