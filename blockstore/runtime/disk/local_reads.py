"""Short-circuit reads of the files of nodes on the same machine."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress

from blockstore.errors import of_path
from blockstore.portability import prefetch, read_cached
from blockstore.runtime.interfaces import EMBEDDED, Address


class RealLocalFiles:
    """A `LocalFiles` implementation that opens and closes the file for each read.

    That costs about 5 us. In return it holds none of the application's descriptors, and the space of a
    deleted file is freed immediately.
    """

    def __init__(self, host_id: str) -> None:
        self._host_id = host_id

    def is_local(self, address: Address) -> bool:
        """Return True if the address belongs to an embedded node or to this machine."""
        if address.host == EMBEDDED and not address.port:
            return True
        return bool(address.host_id) and address.host_id == self._host_id

    def read_now(self, path: str, parts: Sequence[tuple[int, memoryview]], *, may_wait: bool = False) -> bool:
        """Fill all `parts` and return True, using only the page cache unless `may_wait`."""
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise of_path(error, path) from error
        try:
            for offset, into in parts:
                n_read = os.preadv(fd, (into,), offset) if may_wait else read_cached(fd, into, offset)
                if n_read != len(into):
                    return False
        except OSError:  # not cached, unsupported, or a disk error that the node will report
            return False
        finally:
            os.close(fd)
        return True

    def prefetch(self, path: str, offset: int, length: int) -> bool:
        """Start loading a range into the page cache. Return False if `read_now` will not find it there."""
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            return False
        try:
            prefetch(fd, offset, length)
            with suppress(BlockingIOError):  # Any other error means that cached reads do not work here.
                if not read_cached(fd, memoryview(bytearray(1)), offset):
                    return False
        except OSError:
            return False
        finally:
            os.close(fd)
        return True
