"""The pace of the parity checks of one node's volumes.

Each volume is checked at the rate that finishes it within the scrub period. The volumes share `EXTRA_RATE` on
top of that, so a small store finishes early, and many volumes do not saturate a slow link.
"""

from __future__ import annotations

import math

from blockstore.config import SCRUB_SECONDS
from blockstore.ids import MiB

EXTRA_RATE = MiB
"""Bytes per second over all fragments."""


class ParityPace:
    def __init__(self) -> None:
        self._free_at = -math.inf

    def reserve(self, chunk_bytes: int, volume_bytes: int, now: float) -> float:
        """Return the seconds to wait before checking a chunk."""
        own_seconds = SCRUB_SECONDS * chunk_bytes / max(volume_bytes, chunk_bytes, 1)
        shared_seconds = max(0.0, self._free_at - now)
        if own_seconds < shared_seconds:
            return own_seconds
        self._free_at = now + shared_seconds + chunk_bytes / EXTRA_RATE
        return shared_seconds
