"""Copying or renaming many files per commit."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import batched

from blockstore.config import BATCH_KEYS_MAX, INLINE_BYTES_MAX
from blockstore.errors import Corrupt, InvalidRequest, PreconditionFailed, Unavailable
from blockstore.gateway.fsspec.paths import PathPair
from blockstore.gateway.fsspec.volume_files import FileContent, Info, VolumeFiles
from blockstore.grouping import split_into_groups
from blockstore.ids import MiB
from blockstore.objects.copying import PAIRS_MAX

GROUP_BYTES_MAX = 8 * MiB
"""How much data a copy through this client holds."""

TryGroup = Callable[[str, list[tuple[str, str]]], bool]
"""Receives a volume and pairs of names in it, and returns whether it has copied them."""


def are_independent(pairs: Sequence[PathPair]) -> bool:
    """Return True if there are several pairs, and their order cannot matter because no path occurs twice."""
    return len(pairs) > 1 and len({path for pair in pairs for path in pair}) == 2 * len(pairs)


def copy_in_groups(pairs: Sequence[PathPair], try_group: TryGroup) -> Iterator[PathPair]:
    """Copy the pairs in groups, and yield those that the caller must copy one by one, in their order.

    That includes all pairs if they span volumes, or if their order matters.
    """
    volumes = {path.partition("/")[0] for pair in pairs for path in pair}
    if len(volumes) > 1 or not are_independent(pairs):
        yield from pairs
        return
    [volume] = volumes
    for group in batched(pairs, PAIRS_MAX, strict=False):
        names = [(source.partition("/")[2], target.partition("/")[2]) for source, target in group]
        if not try_group(volume, names):
            yield from group


def split_by_size(pairs: Iterable[PathPair], listed: Mapping[str, Info]) -> Iterator[list[PathPair]]:
    """Group consecutive pairs with small sources. Any other pair is a group by itself."""

    def count_bytes(pair: PathPair) -> int:
        size: int = listed.get(pair.source, {}).get("size", INLINE_BYTES_MAX)
        return size if size <= INLINE_BYTES_MAX else GROUP_BYTES_MAX + 1

    return split_into_groups(pairs, count_bytes, BATCH_KEYS_MAX, GROUP_BYTES_MAX)


def find_volumes(group: Sequence[PathPair]) -> tuple[str, str] | None:
    """Return the source and target volume of a group, or None if its pairs cannot be copied together."""
    volumes = {(source.partition("/")[0], target.partition("/")[0]) for source, target in group}
    has_names = all(path.partition("/")[2] for pair in group for path in pair)
    return volumes.pop() if len(group) > 1 and len(volumes) == 1 and has_names else None


def read_sources(files: VolumeFiles, group: Sequence[PathPair]) -> dict[PathPair, FileContent]:
    """Read the small sources of a group. The copy of a single pair reports why another one is omitted."""
    try:
        contents = files.read_small([pair.source.partition("/")[2] for pair in group])
    except Unavailable:
        raise
    except Corrupt, InvalidRequest, OSError, PreconditionFailed:
        return {}
    return {pair: content for pair, content in zip(group, contents, strict=True) if content is not None}
