"""The parts of a disk that clients' data cannot use. See docs/design/space.md."""

from __future__ import annotations

from blockstore import config

BUCKET_USABLE_SHARE, DEVICE_USABLE_SHARE = 0.8, 0.7
"""The usable shares of docs/operating/sizing.md. File trees count as devices."""


def reserve_bytes(capacity: int) -> int:
    """Return the space for deletes and for the control plane's log."""
    return max(config.DISK_RESERVE_BYTES_MIN, capacity // config.DISK_RESERVE_SHARE)


def workspace_bytes(capacity: int) -> int:
    """Return the space for emptying one chunk, with a margin for checkpoints and writes in flight.

    A disk of up to eight chunks cannot spare that much, and reclaims what fits its reserve.
    """
    chunk_bytes = config.CHUNK_BYTES_MAX
    return max(min(3 * chunk_bytes // 2, (capacity - 8 * chunk_bytes) // 2), capacity // 500)


def band_bytes(capacity: int) -> int:
    """Return the headroom below which reclaiming starts, so that a moderate writer never waits."""
    return max(config.CHUNK_BYTES_MAX // 4, capacity // 50)


def unusable_bytes(capacity: int) -> int:
    """Return the reserve plus the workspace."""
    return reserve_bytes(capacity) + workspace_bytes(capacity)


def usable_bytes(capacity: int, bucket_share: float) -> int:
    """Return how much data can be overwritten indefinitely, if `bucket_share` of it is in buckets."""
    space_per_byte = bucket_share / BUCKET_USABLE_SHARE + (1 - bucket_share) / DEVICE_USABLE_SHARE
    return max(0, min(round(capacity / space_per_byte), capacity - unusable_bytes(capacity)))
