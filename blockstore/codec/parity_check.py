"""Parity check across the fragments of a chunk.

A fragment can pass its own checksums and still be inconsistent with the other fragments. That indicates a bug
rather than bit rot.
"""

from __future__ import annotations

from collections.abc import Sequence

from blockstore.codec.erasure import erasure_code
from blockstore.runtime.interfaces import Buffer


def find_inconsistent_shards(k: int, m: int, pieces: Sequence[Buffer]) -> tuple[int, ...]:
    """Return the indices of the shards that are inconsistent with the others.

    `pieces` holds the same byte range of all k + m fragments. The result is empty if they are consistent. A
    single wrong shard can be identified only if at least k + 1 others agree; otherwise all indices are
    returned.
    """
    if _is_consistent(k, m, pieces, -1):
        return ()
    suspects = [shard for shard in range(k + m) if m > 1 and _is_consistent(k, m, pieces, shard)]
    return tuple(suspects) if len(suspects) == 1 else tuple(range(k + m))


def _is_consistent(k: int, m: int, pieces: Sequence[Buffer], without: int) -> bool:
    """Return True if all shards except `without` agree with each other."""
    remaining = {shard: piece for shard, piece in enumerate(pieces) if shard != without}
    if k == 1:
        first, *others = map(bytes, remaining.values())
        return all(other == first for other in others)
    sources = dict(list(remaining.items())[:k])
    rest = list(remaining)[k:]
    rebuilt = erasure_code(k, m).reconstruct(sources, rest)
    return all(bytes(piece) == bytes(remaining[shard]) for shard, piece in zip(rest, rebuilt, strict=True))
