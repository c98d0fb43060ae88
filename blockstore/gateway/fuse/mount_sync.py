"""Syncing a mount from outside before it is unmounted, because the kernel does not wait for its process."""

from __future__ import annotations

import errno
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from blockstore.gateway.fuse.lost_writes import LOST_WRITES_XATTR, STORING_XATTR

SYNC_SECONDS = 10.0
_PROGRAM = """
import errno, os, sys
try:
    os.fdatasync(os.open(sys.argv[1], os.O_RDONLY))
except OSError as error:
    sys.exit(error.errno)
try:
    os.getxattr(sys.argv[1], sys.argv[2])
except OSError as error:
    sys.exit(error.errno if error.errno in (errno.EIO, errno.ENOSPC) else 0)
"""
_PROBE = """
import os, sys
try:
    os.getxattr(sys.argv[1], sys.argv[2])
except OSError as error:
    sys.exit(error.errno)
"""
PROBE_SECONDS = 3.0


def sync_mount(directory: Path, on_storing: Callable[[], None] = lambda: None) -> int:
    """Call fdatasync on a mount point, and return 0, the errno, or ETIMEDOUT if the mount stalls.

    `on_storing` is called every `SYNC_SECONDS` while the mount makes progress.
    The errno may also be that of an earlier loss of written data that no call has reported. Unlike
    fsync, fdatasync accepts no missing file, and does not report those of subdirectories.
    A child process makes the call, because only a fatal signal ends the wait for an unresponsive mount.
    """
    child = subprocess.Popen([sys.executable, "-I", "-S", "-c", _PROGRAM, directory, LOST_WRITES_XATTR])
    while True:
        try:
            return child.wait(SYNC_SECONDS)
        except subprocess.TimeoutExpired:
            if not _is_storing(directory):
                break
            on_storing()
    child.kill()
    try:
        child.wait(SYNC_SECONDS)  # its open directory keeps the mount busy
    except subprocess.TimeoutExpired:
        return errno.EBUSY
    return errno.ETIMEDOUT


def _is_storing(directory: Path) -> bool:
    """Return True if the mount reports that its writes make progress."""
    child = subprocess.Popen([sys.executable, "-I", "-S", "-c", _PROBE, directory, STORING_XATTR])
    with suppress(subprocess.TimeoutExpired):
        return child.wait(PROBE_SECONDS) == errno.EINPROGRESS
    child.kill()
    with suppress(subprocess.TimeoutExpired):
        child.wait(PROBE_SECONDS)
    return False
