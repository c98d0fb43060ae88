"""Gets of small objects that read an embedded node's memory instead of sending it a request.

A read takes the first of three paths that yields the value:

1. Without any lock, from the caches. The result counts only if the loop's `version` shows that nothing else
   has run in the loop since the volume admitted direct reads. It therefore comes from a state that a request
   could have seen during the call. This path leaves nothing to undo, so a signal handler may raise or call
   the store at any point, and it never delays the node.
2. In an inline step, which admits the volume, counts as activity and can read the page cache.
3. As an ordinary request, which the caller sends if `read` returns None. Only this path reports that an
   object or bucket is missing, wakes a volume, waits for a disk or handles damage.

Admission does not expire with time, because no other node can own a volume while this one holds the
directory's lock. The loop's timers end it many times per second.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from blockstore.ids import VolumeId
from blockstore.runtime.loop.inline_loop import InlineLoop, LoopEnded

if TYPE_CHECKING:
    from blockstore.volume.serving.service import VolumeService


class DirectReader:
    """Reads the current values of an embedded node's volumes. It is thread-safe and reentrant."""

    def __init__(self, loop: InlineLoop, find_service: Callable[[VolumeId], VolumeService | None]) -> None:
        self._loop, self._find_service = loop, find_service
        self._admitted: tuple[int, frozenset[VolumeId]] = -1, frozenset()
        """The loop's version at which these volumes may be read without its lock."""
        # The first path relies on the global interpreter lock to make each dictionary operation atomic.
        self._has_gil: bool = getattr(sys, "_is_gil_enabled", lambda: True)()

    def read(self, volume: VolumeId, key: bytes) -> bytes | None:
        """Return the key's verified value, or None if the caller must send a request."""
        loop = self._loop
        version, volumes = self._admitted
        if loop.version == version and volume in volumes:
            service = self._find_service(volume)
            value = None if service is None else service.lookups.find_value(key)
            if value is not None and loop.version == version:
                return value
        values: list[bytes | None] = []
        try:
            loop.run(lambda: values.append(self._read_in_step(volume, key)))
        except LoopEnded:
            return None
        return values[0]

    def _read_in_step(self, volume: VolumeId, key: bytes) -> bytes | None:
        """Admit the volume and read the value. This must change nothing on which an admission depends."""
        loop, service = self._loop, self._find_service(volume)
        version, volumes = self._admitted
        if loop.version != version + 1:  # Something else has run since the last direct read.
            volumes = frozenset()
        if service is None or (volume not in volumes and not service.admit_direct_reads()):
            return None
        if loop.is_borrowed and self._has_gil:  # The loop's own thread would run more at this version.
            self._admitted = loop.version + 1, volumes if volume in volumes else volumes | {volume}
        return service.lookups.read_value_now(key)
