"""Waiting until the ctime of a local file identifies its content.

A second change within one tick of the file system's clock leaves the ctime as it is. A version therefore
describes only the bytes that are read after its tick has ended.
"""

from __future__ import annotations

import os
import time

from blockstore.models.copy_origin import local_version
from blockstore.sync.file_comparison import tick_ns


class ChangeClock:
    """Estimates the clocks of local file systems, so that one that is ahead does not delay every file."""

    def __init__(self) -> None:
        self._leads_ns: dict[int, int] = {}  # By device, the least lead of its clock over the monotonic one.

    def wait_seconds(self, status: os.stat_result) -> float:
        """Return the time after which any change gives the file another ctime. It is at most one tick."""
        now_ns, changed_ns = time.monotonic_ns(), status.st_ctime_ns
        lead_ns = max(changed_ns - now_ns, self._leads_ns.get(status.st_dev, changed_ns - now_ns))
        self._leads_ns[status.st_dev] = lead_ns
        return max(0, changed_ns + tick_ns(changed_ns) - max(now_ns + lead_ns, time.time_ns())) / 1e9

    def wait(self, status: os.stat_result) -> None:
        """Block until any change gives the file another ctime."""
        if seconds := self.wait_seconds(status):
            time.sleep(seconds)

    def read_version(self, descriptor: int) -> bytes:
        """Return the version of an open file, once it describes the bytes that are read next."""
        status = os.fstat(descriptor)
        self.wait(status)
        return local_version(status)
