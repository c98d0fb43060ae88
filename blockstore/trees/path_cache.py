"""Reading a file through a cached path.

One request fetches the file's bytes and validates the directories on its path. A previously read file that is
too large to be returned inline is fetched from its cached location (`client/reads/combined_gets.py`).
"""

from __future__ import annotations

import stat
from collections.abc import Sequence
from typing import NamedTuple

from blockstore.client.reads.batch_read import FetchedVersion, RemoteRead
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import clip
from blockstore.errors import NotFound
from blockstore.models.bucket import is_missing_object
from blockstore.models.tree import ROOT, SPAN_BYTES, decode_inode, entry_key, split_path
from blockstore.trees.client_state import TreeClientState
from blockstore.trees.content.reading import read_rest
from blockstore.trees.context import TreeContext


class CachedPath(NamedTuple):
    """The cached resolution of a file's path."""

    directory: int  # The inode number of the parent directory.
    key: bytes  # The key of the file's directory entry.
    dependencies: tuple[tuple[bytes, int], ...]  # The key and sequence of each ancestor's entry.


def find_cached_path(cache: TreeClientState, path: str) -> CachedPath | None:
    """Resolve `path` from the cache. Return None if it needs a full walk."""
    names = split_path(path)
    if not names or b".." in names or path.endswith("/"):
        return None
    return _resolve_components(cache, names)


def _resolve_components(cache: TreeClientState, names: Sequence[bytes]) -> CachedPath | None:
    """Resolve a path from the directory cache alone, or return None if a parent is not cached."""
    directory = ROOT
    through: list[tuple[bytes, int]] = []
    for name in names[:-1]:
        cached = cache.directories.get((directory, name))
        if cached is None:
            return None
        through.append((entry_key(directory, name), cached[1]))
        directory = cached[0]
    return CachedPath(directory, entry_key(directory, names[-1]), tuple(through))


async def read_by_cached_path(
    tree: TreeContext, path: str, start: int, end: int, timeout: TimeLimit
) -> bytes | None:
    """Read bytes [start, end) of a file through its cached path. Return None if it needs a full walk.

    Raises:
        PreconditionFailed: The file was modified during the read.
    """
    cached_path = find_cached_path(tree.names, path)
    if cached_path is None:
        return None
    looked = await _look_up_validated(
        tree, cached_path, min(start, SPAN_BYTES), min(end, SPAN_BYTES), timeout
    )
    if looked is None:
        return None
    inode = decode_inode(looked.meta, path)
    if inode.is_elsewhere or not stat.S_ISREG(inode.mode):
        return None
    return await read_rest(tree, cached_path.key, looked, inode, start, end, timeout)


async def _look_up_validated(
    tree: TreeContext, cached_path: CachedPath, start: int, end: int, timeout: TimeLimit
) -> FetchedVersion | None:
    """Look up the file's entry. Return None if it is missing or the cached path is stale."""
    session, at, through = tree.session, tree.at, cached_path.dependencies
    cached = None if at else await session.fetch_cached(cached_path.key, start, end, timeout, through)
    if cached is not None:
        return FetchedVersion(*cached, None)
    validation = tree.names.validations.get(cached_path.directory)
    if validation is not None and validation.is_unchanged and validation.dependencies == through:
        looked = await _look_up_file(session, cached_path, at, start, end, timeout)
        if looked is not None and looked.changed == validation.changed:
            return looked
    keys, ranges = [key for key, _ in through], [(0, 0)] * len(through)
    results = await session.look_up_many(
        [*keys, cached_path.key],
        [*ranges, (start, end)],
        at,
        timeout,
        len(keys) + 1,
        want_meta=True,
        remember=True,
    )
    for (_, sequence), result in zip(through, results, strict=False):
        if result is None or result.sequence != sequence:
            return None
    looked = results[-1]
    if looked is not None and looked.changed:
        tree.names.record_validation(cached_path.directory, through, looked.changed)
    return looked


async def _look_up_file(
    session: VolumeSession, cached_path: CachedPath, at: int, start: int, end: int, timeout: TimeLimit
) -> FetchedVersion | None:
    """Look up only the file's entry.

    The result shows when the tree last changed. If that predates the last validation, the cached path is
    still valid.
    """
    try:
        response, data = await session.fetch_inline(cached_path.key, at, start, end, timeout)
    except NotFound as error:
        if not is_missing_object(error):
            raise
        return None
    entry, remote = response.entry, None
    if data is None:
        if not at:
            session.remember(cached_path.key, response, cached_path.dependencies)
        first, last = clip(start, end, entry.size)
        remote = RemoteRead(0, cached_path.key, entry, response.placements, first, last, (start, end))
    return FetchedVersion(entry, data, remote, response.changed)
