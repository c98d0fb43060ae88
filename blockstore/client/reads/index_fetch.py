"""Fetching a snapshot's index from the owner, and fetching it again after its locations have moved."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from os import PathLike
from pathlib import Path

from blockstore.client.history import fetch_snapshots
from blockstore.client.reads.snapshot_index import (
    SnapshotIndex,
    SnapshotIndexBuilder,
    expand_directory,
    load_cached_index,
)
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ListKeys, SnapshotRecord
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import BlockStoreError, NotFound, ProtocolViolation, of_path

PAGE_KEYS = 1_000

OnProgress = Callable[[int], None]
"""A callback that receives the number of keys fetched so far."""


async def fetch_snapshot_index(
    session: VolumeSession,
    snapshot: SnapshotRecord,
    prefix: bytes,
    directory: str | PathLike[str] | None,
    on_progress: OnProgress | None,
    timeout: TimeLimit,
    *,
    may_spill: bool = False,
    end: bytes = b"",
    on_size: Callable[[int], None] | None = None,
) -> SnapshotIndex:
    """Load a snapshot's index from the cache directory, or fetch it from the owner and cache it there.

    With `end`, the index holds the keys from `prefix` up to that key, and only this user can read its file.
    `on_size` receives the bytes written so far after each page, and may raise to abandon the fetch.

    `timeout` applies to each page. An unusable directory raises `NoSpace`, `NoAccess` or `InvalidRequest`.
    Without a directory, an index that is too large for memory raises `InvalidRequest`, unless `may_spill`
    allows a temporary file.
    """
    view = await session.fetch_view(timeout)
    identity = session.cluster.cluster_id, view.volume, snapshot.sequence, prefix
    folder = expand_directory(directory)
    if (
        folder is not None
        and (cached := load_cached_index(folder, *identity, snapshot.created, end)) is not None
    ):
        return cached
    with _translate_errors(folder):
        builder = SnapshotIndexBuilder(*identity, folder, snapshot.created, may_spill=may_spill, end=end)
        try:
            while True:
                has_more = await _add_page(session, builder, timeout)
                if on_size is not None:
                    on_size(builder.size_bytes)
                if on_progress is not None:
                    on_progress(builder.n_keys)
                if not has_more:
                    return builder.finish()
        except BaseException:
            builder.abort()
            raise


async def has_snapshot(session: VolumeSession, sequence: int, created: float, timeout: TimeLimit) -> bool:
    """Return False if the snapshot or its volume was deleted. A restored store may reuse the sequence."""
    try:
        records = await fetch_snapshots(session, timeout)
    except NotFound:
        return False
    return any((record.sequence, record.created) == (sequence, created) for record in records)


async def refetch_index(session: VolumeSession, index: SnapshotIndex) -> None:
    """Replace `index.current` and its cached file. Call this after `claim_refetch` has returned True.

    Errors are ignored, because the old index stays correct. Further slow reads lead to another attempt.
    """
    refetch = IndexRefetch(index)
    while await refetch.advance(session, OPERATION_SECONDS):
        pass


class IndexRefetch:
    """A refetch that its caller advances page by page. It releases the claim when it ends."""

    def __init__(self, index: SnapshotIndex) -> None:
        self._index = index
        self._builder: SnapshotIndexBuilder | None = None

    async def advance(self, session: VolumeSession, timeout: TimeLimit) -> bool:
        """Fetch one page, and return True if more remain."""
        has_more, replacement = False, None
        try:
            with suppress(BlockStoreError, OSError):
                if self._builder is None and (replacement := self._index.load_newer_file()) is not None:
                    return False
                builder = self._builder = self._builder or self._index.new_builder()
                has_more, tail = await _add_page(session, builder, timeout), self._index.tail
                if not has_more and await has_snapshot(session, tail.sequence, tail.created, timeout):
                    replacement = builder.finish()
        finally:
            if not has_more:
                self._index.end_refetch(replacement)
                self._discard()
        return has_more

    def _discard(self) -> None:
        if self._builder is not None:
            self._builder.abort()

    __del__ = _discard


async def _add_page(session: VolumeSession, builder: SnapshotIndexBuilder, timeout: TimeLimit) -> bool:
    """Add the owner's next page to the index, and return True if more remain."""
    op: ListKeys = builder.next_listing(PAGE_KEYS)
    page = await session.fetch_page(op, timeout)
    if page.more and page.next <= op.start:
        raise ProtocolViolation(
            "Invalid response from the node that serves the volume: the listing does not advance."
        )
    builder.add(page)
    return page.more


@contextmanager
def _translate_errors(directory: Path | None) -> Iterator[None]:
    try:
        yield
    except BlockStoreError:
        raise
    except OSError as error:
        raise of_path(error, str(directory or tempfile.gettempdir())) from error
