"""Reading many small objects, each together with the metadata of the same version."""

from __future__ import annotations

from collections.abc import Sequence

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.config import BATCH_KEYS_MAX, INLINE_BYTES_MAX
from blockstore.models.bucket import ObjectInfo, info_of


async def fetch_small_objects(
    session: VolumeSession, keys: Sequence[bytes], at: int, timeout: TimeLimit
) -> list[tuple[ObjectInfo, bytes] | None]:
    """Return each object, or None if it is missing or larger than 128 KiB.

    Raises:
        PreconditionFailed: One of them was overwritten during the read.
    """
    results = await session.look_up_many(
        keys, [(0, INLINE_BYTES_MAX)] * len(keys), at, timeout, BATCH_KEYS_MAX, want_meta=True
    )
    small = [None if result is None or result.size > INLINE_BYTES_MAX else result for result in results]
    remote = [result.remote for result in small if result is not None and result.remote is not None]
    fetched = iter(await session.read_versions(remote, at, timeout) if remote else ())
    return [
        None if result is None else (
            info_of(key, result.sequence, result.meta, result.size, result.crc),
            next(fetched) if result.data is None else result.data,
        )
        for key, result in zip(keys, small, strict=True)
    ]  # fmt: skip
