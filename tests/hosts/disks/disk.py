"""A real file system on a loop device, whose power can be cut.

The device's file has only the blocks that the file system has written to it. So a copy of that file lacks the page
cache, as a disk does after a power cut. The copy neither tears nor reorders writes; `crashpoints` simulates those.
"""

import errno
import os
import shutil
import subprocess
import time
from pathlib import Path

# The smallest disk that the manual allows.
DISK_BYTES = 1 << 30
BLOCK_BYTES = 4096
JOURNAL_BYTES = 512 << 10
COPY_SECONDS_MAX = 60
MKFS_FLAGS = {
    # By default, ext4 keeps writing after the mount, and reserves space for root, as which the member runs here.
    "ext4": ["-E", "lazy_itable_init=0", "-m", "0"],
    "xfs": [],
    "btrfs": [],
}


def run(*command: str | Path) -> None:
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    if ended.returncode != 0:
        raise RuntimeError(f"{command[0]} has failed: {ended.stderr}")


class Disk:
    def __init__(self, kind: str, parent: Path) -> None:
        self.kind = kind
        self.image = parent / "image"
        self.root = parent / "mounted"
        self.ballast = self.root / "ballast"
        self.root.mkdir()
        with self.image.open("xb") as image:
            image.truncate(DISK_BYTES)
        run(f"mkfs.{kind}", *MKFS_FLAGS[kind], self.image)
        self.mount()

    def mount(self) -> None:
        # `mount` takes an unused loop device, which the kernel releases with the mount.
        run("mount", "-t", self.kind, "-o", "loop", self.image, self.root)

    def unmount(self) -> None:
        if self.root.is_mount():
            run("umount", self.root)

    def cut_power(self) -> None:
        """Drops all writes that have not reached the device. No process may have an open file."""
        source = subprocess.check_output(["findmnt", "-no", "SOURCE", self.root], text=True).strip()
        counters = Path("/sys/block", Path(source).name, "stat")
        copy = self.image.with_name("copy")
        deadline = time.monotonic() + COPY_SECONDS_MAX
        # A copy during a write would mix two moments, which no power cut does.
        while True:
            before = counters.read_text().split()
            run("cp", "--sparse=always", self.image, copy)
            requests_in_flight = int(before[8])
            if requests_in_flight == 0 and counters.read_text().split() == before:
                break
            if time.monotonic() > deadline:
                raise TimeoutError(f"{source} is still busy after {COPY_SECONDS_MAX} s")
        self.unmount()
        copy.replace(self.image)
        self.mount()

    def leave(self, free_bytes: int) -> None:
        """Takes the free space down to `free_bytes`, as another process would."""
        self.update_free_space()
        run("fallocate", "--length", str(shutil.disk_usage(self.root).free - free_bytes), self.ballast)
        self.update_free_space()

    def fill(self) -> None:
        """Takes each block that the file system grants."""
        with self.ballast.open("ab") as ballast:
            step_bytes = DISK_BYTES
            while step_bytes >= BLOCK_BYTES:
                try:
                    os.posix_fallocate(ballast.fileno(), self.ballast.stat().st_size, step_bytes)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    step_bytes //= 2
            os.fsync(ballast)

    def free(self) -> None:
        self.ballast.unlink()
        self.update_free_space()

    def update_free_space(self) -> None:
        # btrfs counts taken and released blocks only with its next commit.
        run("sync", "--file-system", self.root)


class ThinDisk(Disk):
    """A thinly provisioned disk, whose pool can run out of space. Writes to new blocks then fail below the file system."""

    def __init__(self, kind: str, parent: Path) -> None:
        self.pool = parent / "pool"
        self.pool.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={2 * DISK_BYTES}", "tmpfs", self.pool)
        super().__init__(kind, self.pool)

    def exhaust_pool(self) -> None:
        """Leaves space for the file system's journal, so that the first write to fail is one of a file's content."""
        self.update_free_space()
        run("mount", "-o", f"remount,size={shutil.disk_usage(self.pool).used + JOURNAL_BYTES}", self.pool)

    def extend_pool(self) -> None:
        run("mount", "-o", f"remount,size={2 * DISK_BYTES}", self.pool)

    def unmount_pool(self) -> None:
        self.unmount()
        run("umount", "--lazy", self.pool)
