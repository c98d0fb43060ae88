"""Reads that combine several sorted sources: the merge of a scan, and the lookup of neighboring keys.

Sources and runs are ordered newest first, and the newest one that has a key is authoritative.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from typing import Final

from blockstore.codec.files.run_file import RunEntry
from blockstore.volume.lsm.bloom_filter import hash_key
from blockstore.volume.lsm.sorted_run import KeyState, SortedRun

ScanItem = tuple[bytes, KeyState | None]
"""A key and its state, or a scan position with None."""

NEIGHBOR_KEYS_MIN: Final = 32
"""Fewer keys are always looked up individually."""

NEIGHBOR_BYTES_PER_KEY: Final = 400
"""Bytes of blocks that take less time to decode than one point lookup takes."""


def merge_sources(sources: Sequence[Iterator[RunEntry | bytes]]) -> Iterator[ScanItem]:
    """Yield each key once, in order, with its newest state. A bare key is a position and has no state.

    A source is read without heap operations until it reaches the next key of another source, so the cost of
    a key does not grow with the number of runs that cover other ranges.
    """
    heap: list[tuple[bytes, int, KeyState | None]] = []
    for rank, source in enumerate(sources):
        if (first := next(source, None)) is not None:
            heappush(heap, (first, rank, None) if isinstance(first, bytes) else (first[0], rank, first[1:]))
    last: bytes | None = None
    while heap:
        key, rank, state = heappop(heap)
        if key != last:  # Otherwise a newer source has already yielded this key.
            if state is not None:
                last = key
            yield key, state
        bound = heap[0][0] if heap else None
        for entry in sources[rank]:
            if isinstance(entry, bytes):
                heappush(heap, (entry, rank, None))
                break
            key = entry[0]
            if key == last or (bound is not None and key >= bound):
                heappush(heap, (key, rank, entry[1:]))
                break
            last = key
            yield key, entry[1:]


def find_neighbors(runs: Sequence[SortedRun], keys: Sequence[bytes]) -> dict[bytes, KeyState | None]:
    """Return each key's state in the runs, or None if they lack it, by decoding each block once.

    The result is empty unless the keys lie close together and every block in their range is cached.
    """
    if len(keys) < NEIGHBOR_KEYS_MIN:
        return {}
    low, high, n_bytes = min(keys), max(keys), NEIGHBOR_BYTES_PER_KEY * len(keys)
    blocks: list[tuple[SortedRun, bytes]] = []
    for run in runs:
        bodies = run.find_bodies(low, high, n_bytes)
        if bodies is None:
            return {}
        n_bytes -= sum(map(len, bodies))
        blocks += ((run, body) for body in bodies)
    states = {entry[0]: entry[1:] for run, body in reversed(blocks) for entry in run.entries_in(body)}
    return {key: states.get(key) for key in keys}


def may_have_key(runs: Sequence[SortedRun], key: bytes) -> bool:
    """Return False if the filters prove that none of the runs has the key."""
    if not runs:
        return False
    word, mask = hash_key(key)
    return any(run.filter.may_have(word, mask) for run in runs)
