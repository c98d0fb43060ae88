"""Byte-for-byte comparison of files and objects.

An object's CRC-32C can prove that two values differ, but never that they are equal: all data that ends in its
own CRC has the same one, as do ext4 images that differ only in their superblock.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import NamedTuple

from blockstore.errors import Corrupt, InvalidRequest, NotFound, PreconditionFailed
from blockstore.objects.reading import ReadMethods
from blockstore.runtime.loop.async_compat import run_in_thread
from blockstore.sync.local_source import SourceFile
from blockstore.sync.object_transfer import PIECE_BYTES, is_missing_object, run_concurrently
from blockstore.sync.reporting import ProgressReporter
from blockstore.sync.synchronizer import SyncChange

COMPARISONS_MAX = 8
"""Concurrent comparisons. Each holds two pieces in memory."""


class ComparedContent(NamedTuple):
    """An open file or object."""

    read: Callable[[int], Awaitable[bytes]]
    version: tuple[str, str, str] | None = None
    """Bucket, name and etag. The etag holds the sequence, so equal versions have equal bytes."""


OpenContent = Callable[[str], AbstractAsyncContextManager[ComparedContent]]


def file_opener(open_file: Callable[[str], SourceFile]) -> OpenContent:
    """Return a function that opens a local file by name for content comparison."""

    @asynccontextmanager
    async def open_content(name: str) -> AsyncGenerator[ComparedContent]:
        """Open the file and yield content that is read in a worker thread."""
        with open_file(name) as file:
            yield ComparedContent(lambda n_bytes: run_in_thread(partial(file.read, n_bytes)))

    return open_content


def object_opener(source: ReadMethods, bucket_name: str, prefix: str) -> OpenContent:
    """Return a function that opens an object below `prefix` for content comparison."""

    @asynccontextmanager
    async def open_content(name: str) -> AsyncGenerator[ComparedContent]:
        """Open the object and yield its content together with its version identity."""
        async with await source.open(prefix + name) as reader:
            yield ComparedContent(reader.read, (bucket_name, prefix + name, reader.info.etag))

    return open_content


async def find_different(
    candidates: Sequence[SyncChange],
    open_source: OpenContent,
    open_target: OpenContent,
    progress: ProgressReporter,
) -> list[SyncChange]:
    """Return the candidates whose source and target differ.

    A pair that cannot be read counts as different: copying replaces a damaged target, and reports an
    unreadable source.
    """
    different: list[SyncChange] = []

    async def compare(change: SyncChange) -> None:
        try:
            async with open_source(change.name) as source, open_target(change.name) as target:
                is_equal = await _is_equal(source, target, progress)
        except (InvalidRequest, PreconditionFailed, Corrupt, NotFound) as error:
            if isinstance(error, NotFound) and not is_missing_object(error):
                raise
            is_equal = False
        if not is_equal:
            different.append(change)
        progress.advance(1, 0)

    await run_concurrently(candidates, compare, COMPARISONS_MAX)
    return different


async def _is_equal(source: ComparedContent, target: ComparedContent, progress: ProgressReporter) -> bool:
    """Return True if both sides are the same object version or have the same bytes."""
    if source.version is not None and source.version == target.version:
        return True
    while True:
        piece = await source.read(PIECE_BYTES)
        if piece != await target.read(PIECE_BYTES):  # a short read only causes a needless copy
            return False
        if not piece:
            return True
        progress.advance(0, len(piece))
