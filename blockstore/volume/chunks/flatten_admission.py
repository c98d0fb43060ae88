"""Admission control for flattening clones: free-space checks and a queue per node.

The module performs no I/O. Flattening is never urgent, because shared data stays readable. The clones of a
node therefore copy one at a time, which bounds memory. They also leave free space, because every active
volume needs new chunks. If there is too little space, a clone continues to share.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from blockstore.config import CHUNK_BYTES_MAX
from blockstore.ids import VolumeId
from blockstore.placement.policy import Policy

FREE_SHARE_MIN = 0.1
"""Fraction of each disk that must stay free.

The health check asks for more disks at 0.15, where flattening is still allowed.
"""
FREE_BYTES_MIN = 4 * CHUNK_BYTES_MAX
"""Minimum free space on a small disk, for the next chunks of active volumes."""
OPENED_BYTES = 3 * CHUNK_BYTES_MAX // 4
"""Space for the chunks that flattening opens on a short disk: one each for values, the index and merging."""


class DiskHeadroom(msgspec.Struct, frozen=True):
    """The capacity and free space of a disk that accepts new chunks."""

    capacity: int
    free: int

    @property
    def kept_free(self) -> int:
        """The bytes that flattening leaves free."""
        return max(FREE_BYTES_MIN, int(self.capacity * FREE_SHARE_MIN))

    @property
    def spare(self) -> int:
        """The bytes that flattening may use."""
        return max(0, self.free - self.kept_free)


def has_space_to_flatten(disks: Iterable[DiskHeadroom], policy: Policy, n_bytes: int) -> bool:
    """Return True if copying `n_bytes` under the policy leaves enough free space.

    With `n_bytes` 0, return whether a copy in progress may continue.
    """
    spare = [disk.spare for disk in disks if disk.spare]
    required_bytes = n_bytes and n_bytes + OPENED_BYTES
    return len(spare) >= policy.min_write and sum(spare) * policy.k >= required_bytes * policy.n


def count_missing_bytes(disks: Iterable[DiskHeadroom], policy: Policy, n_bytes: int) -> int:
    """Return about how much space must become free before `n_bytes` can be copied."""
    margins = sorted((disk.free - disk.kept_free for disk in disks), reverse=True)
    available = sum(margins[: policy.n]) + sum(max(0, margin) for margin in margins[policy.n :])
    shortfall = -sum(min(0, margin) for margin in margins[: policy.min_write])
    return max(shortfall, (n_bytes + OPENED_BYTES) * policy.n // policy.k - available)


class FlattenQueue:
    """A FIFO queue of clones that wait to be flattened. Every caller of `try_acquire` must call `release`."""

    def __init__(self) -> None:
        self._waiting: dict[VolumeId, None] = {}  # In order of arrival.
        self.missing_bytes: dict[VolumeId, int] = {}
        """The clones that wait for free space instead, and how much each lacks."""

    def try_acquire(self, volume: VolumeId) -> bool:
        """Enqueue the volume if necessary, and return True if it is first in the queue."""
        self._waiting.setdefault(volume)
        return next(iter(self._waiting)) == volume

    def release(self, volume: VolumeId) -> None:
        """Remove the volume from the queue."""
        self._waiting.pop(volume, None)
