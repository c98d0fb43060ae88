"""Copying or renaming many files of one volume per commit."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import batched

from blockstore.gateway.fsspec.paths import PathPair
from blockstore.objects.copying import PAIRS_MAX

TryGroup = Callable[[str, list[tuple[str, str]]], bool]
"""Receives a volume and pairs of names in it, and returns whether it has copied them."""


def copy_in_groups(pairs: Sequence[PathPair], try_group: TryGroup) -> Iterator[PathPair]:
    """Copy the pairs in groups, and yield those that the caller must copy one by one, in their order.

    That includes all pairs if they span volumes, or if their order matters because a path occurs twice.
    """
    paths = {path for pair in pairs for path in pair}
    volumes = {path.partition("/")[0] for path in paths}
    if len(pairs) < 2 or len(volumes) > 1 or len(paths) < 2 * len(pairs):
        yield from pairs
        return
    [volume] = volumes
    for group in batched(pairs, PAIRS_MAX, strict=False):
        names = [(source.partition("/")[2], target.partition("/")[2]) for source, target in group]
        if not try_group(volume, names):
            yield from group
