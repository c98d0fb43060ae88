"""Indexed reads of the blocking API: the samples of a tree, and the thread that refetches an index."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from blockstore.api.bridge import Bridge
from blockstore.api.file_tree import FileTree
from blockstore.api.store import Store
from blockstore.client.reads.index_fetch import refetch_index
from blockstore.client.reads.snapshot_index import SnapshotIndex
from blockstore.client.reads.snapshot_reader import CachedSnapshotReader
from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import SnapshotRecord, VolumeView
from blockstore.errors import BlockStoreError
from blockstore.trees.client_state import TreeClientState
from blockstore.trees.indexed_session import IndexedTreeSession
from blockstore.trees.metadata import TreeEntry

T = TypeVar("T")


def new_reader(bridge: Bridge, session: VolumeSession, index: SnapshotIndex) -> CachedSnapshotReader:
    """Return a reader for the calling thread's session, which refetches a stale index in another thread."""
    volume = session.name, session.kind, session.volume

    def refetch() -> None:
        with suppress(BlockStoreError):  # The store was closed.
            bridge.run(lambda store: refetch_index(store._session(*volume), index))

    def start_refetch() -> None:
        try:
            threading.Thread(target=refetch, name="blockstore-index", daemon=True).start()
        except RuntimeError:  # The interpreter is exiting, or has too many threads.
            index.end_refetch(None)

    return CachedSnapshotReader(session, index, start_refetch)


class IndexedTree:
    """The part of a tree's snapshot that a dataset uses. It is thread-safe and can be pickled."""

    def __init__(
        self, bridge: Bridge, view: VolumeView, record: SnapshotRecord, index: SnapshotIndex
    ) -> None:
        self._bridge, self._view, self._record, self._index = bridge, view, record, index
        self._names = TreeClientState()

    def __reduce__(self) -> tuple[type[IndexedTree], tuple[object, ...]]:
        return IndexedTree, (self._bridge, self._view, self._record, self._index)

    def scandir(self, path: str, *, timeout: TimeLimit) -> list[TreeEntry]:
        return self._run(lambda tree: tree.scandir(path, timeout=timeout))

    def stat(self, path: str, *, timeout: TimeLimit) -> os.stat_result:
        return self._run(lambda tree: tree.stat(path, timeout=timeout))

    def read_many(self, names: list[str], *, timeout: TimeLimit) -> list[bytes]:
        return self._run(lambda tree: tree.read_many(names, timeout=timeout))

    def _run(self, work: Callable[[FileTree], Coroutine[Any, Any, T]]) -> T:
        async def run(store: Store) -> T:
            plain = store._ready.find_session(self._view)
            reader = new_reader(self._bridge, plain, self._index)
            session = IndexedTreeSession(plain, self._record.sequence, reader)
            return await work(FileTree(session, self._view, self._names, self._record))

        return self._bridge.run(run)
