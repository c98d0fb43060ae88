"""The private directory in which mounts cache snapshot indexes.

An index reveals every name, and decides which bytes and permissions a file has. Other users must therefore
be unable to read or replace it. The directory is accessed through the descriptor that was checked, so its
parents need not be trusted.
"""

from __future__ import annotations

import errno
import os
import stat
import weakref
from contextlib import suppress
from pathlib import Path

from blockstore.ids import MiB
from blockstore.runtime.file_creation import create_directories

FREE_BYTES_MIN = 256 * MiB
"""The space that indexes leave free. A server with a state directory on a full disk cannot continue."""


def find_default_directory() -> Path:
    """Return this user's directory. The name has the user's ID, because `sudo` may keep `HOME`."""
    cache = os.environ.get("XDG_CACHE_HOME", "")
    if not os.path.isabs(cache) and not os.path.isabs(cache := os.path.expanduser("~/.cache")):
        raise FileNotFoundError(errno.ENOENT, "The user has no home directory")
    return Path(cache, "blockstore", f"indexes-{os.geteuid()}")


class IndexDirectory:
    """An open index directory. `path` is valid while this object exists."""

    def __init__(self, location: Path | None) -> None:
        """Open or create the directory, or the default one. Raise OSError if it is unusable."""
        location = location or find_default_directory()
        create_directories(location.parent)
        location.mkdir(mode=0o700, exist_ok=True)
        fd = os.open(location, os.O_RDONLY | os.O_DIRECTORY)
        weakref.finalize(self, os.close, fd)
        status = os.fstat(fd)
        if status.st_uid != os.geteuid() or status.st_mode & 0o022:
            raise PermissionError(errno.EACCES, "Other users can write to the directory", str(location))
        if os.fstatvfs(fd).f_flag & os.ST_RDONLY:  # It may be inside this mount, which would deadlock.
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), str(location))
        self.path = Path(f"/proc/self/fd/{fd}")

    def discard_unless_private(self, name: str) -> None:
        """Remove an index that another user may have written."""
        with suppress(FileNotFoundError):
            status = (self.path / name).lstat()
            if status.st_uid != os.geteuid() or status.st_mode & 0o077 or not stat.S_ISREG(status.st_mode):
                (self.path / name).unlink()

    def check_space(self, n_bytes: int = 0) -> None:
        """Raise OSError unless `FREE_BYTES_MIN` would remain after writing `n_bytes`."""
        space = os.statvfs(self.path)
        if space.f_bavail * space.f_frsize < FREE_BYTES_MIN + n_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
