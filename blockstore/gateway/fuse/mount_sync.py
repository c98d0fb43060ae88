"""Syncing a mount from outside before it is unmounted, because the kernel does not wait for its process."""

from __future__ import annotations

import errno
import subprocess
import sys
from pathlib import Path

from blockstore.gateway.fuse.lost_writes import LOST_WRITES_XATTR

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


def sync_mount(directory: Path) -> int:
    """Call fdatasync on a mount point, and return 0, the errno, or ETIMEDOUT after `SYNC_SECONDS`.

    The errno may also be that of an earlier loss of written data that no call has reported. Unlike
    fsync, fdatasync accepts no missing file, and does not report those of subdirectories.
    A child process makes the call, because only a fatal signal ends the wait for an unresponsive mount.
    """
    child = subprocess.Popen([sys.executable, "-I", "-S", "-c", _PROGRAM, directory, LOST_WRITES_XATTR])
    try:
        return child.wait(SYNC_SECONDS)
    except subprocess.TimeoutExpired:
        child.kill()
    try:
        child.wait(SYNC_SECONDS)  # its open directory keeps the mount busy
    except subprocess.TimeoutExpired:
        return errno.EBUSY
    return errno.ETIMEDOUT
