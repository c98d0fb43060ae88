"""A small ext4 or XFS file system for each node, to test full, hung and unmounted disks and power failures.

Each is a loop device over a sparse file. A power cut uses the shutdown ioctl without flushing the log,
after which nothing reaches the device. The next mount replays the journal, and unsynced data is gone.
`network.why_unsupported` checks the prerequisites.
"""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from blockstore.ids import KiB, MiB

DISK_BYTES = 3 * 1024 * MiB
"""The size of the sparse image. A run of a few minutes fills a fifth of it."""

MKFS_OPTIONS = {"ext4": ("-m", "0", "-J", "size=16", "-N", "4096"), "xfs": ()}
EXT4_IOC_SHUTDOWN = 0x8004587D  # XFS_IOC_GOINGDOWN has the same number and flags.
WITHOUT_FLUSHING_THE_LOG = 2
BALLAST = "ballast"
FREE_BYTES_LEFT = 64 * KiB

FREEZE_UNTIL_EOF = (
    "trap '' HUP INT TERM PIPE; fsfreeze --freeze . || exit; echo; read _; fsfreeze --unfreeze ."
)
"""A separate process thaws the disk even if this one is killed. Until then, the daemon cannot exit."""


class LoopDisk:
    """A file system in `image` that is mounted at `path`. Call `make` to create it."""

    def __init__(self, image: Path, path: Path) -> None:
        self.image, self.path = image, path

    def make(self, size: int = DISK_BYTES, file_system: str = "ext4") -> None:
        with self.image.open("xb") as file:
            file.truncate(size)
        _run(f"mkfs.{file_system}", "-q", *MKFS_OPTIONS[file_system], str(self.image))
        self.path.mkdir()
        self.mount()
        if file_system == "ext4":
            (self.path / "lost+found").rmdir()  # a new node needs an empty directory

    def mount(self) -> None:
        """Mount the image with `discard`, so that deleted data also frees space on the host."""
        _run("mount", "-o", "loop,discard", str(self.image), str(self.path))

    def unmount(self) -> None:
        _run("umount", str(self.path))

    @contextmanager
    def frozen(self) -> Generator[None]:
        """Make all writes to the file system hang during the block."""
        self._check_mounted()
        with subprocess.Popen(
            ["sh", "-c", FREEZE_UNTIL_EOF],
            cwd=self.path,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        ) as freezer:
            assert freezer.stdout is not None
            if not freezer.stdout.readline():
                raise OSError(f"could not freeze {self.path}")
            yield
        if freezer.returncode:
            raise OSError(f"could not thaw {self.path}")

    @contextmanager
    def unmounted(self) -> Generator[None]:
        """Detach the file system during the block, and check that the mount point stays empty."""
        self._check_mounted()
        _run("umount", "--lazy", str(self.path))
        try:
            yield
            if names := os.listdir(self.path):
                raise OSError(f"{names} appeared below the bare mount point {self.path}")
        finally:
            self.mount()  # If files are still open, this reuses their loop device.

    def _check_mounted(self) -> None:
        """Refuse a bare mount point, because a fault would hit the machine's own file system."""
        if not self.path.is_mount():
            raise OSError(f"{self.image} is not mounted at {self.path}")

    def cut_power(self) -> None:
        """Discard all writes that have not reached the device. Then kill its users, unmount and mount."""
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", WITHOUT_FLUSHING_THE_LOG))
        finally:
            os.close(descriptor)

    def fill(self) -> int:
        """Allocate all remaining free space, and return the number of bytes allocated."""
        size, taken = 256 * MiB, 0
        descriptor = os.open(self.path / BALLAST, os.O_RDWR | os.O_CREAT)
        try:
            while size >= FREE_BYTES_LEFT:
                try:
                    os.posix_fallocate(descriptor, taken, size)
                    taken += size
                except OSError:
                    taken = max(taken, os.fstat(descriptor).st_size)
                    size //= 2
        finally:
            os.close(descriptor)
        return taken

    def empty(self) -> None:
        with suppress(FileNotFoundError):
            (self.path / BALLAST).unlink()


def _run(*command: str) -> None:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise OSError(f"{' '.join(command)} failed: {result.stderr.strip()}")
