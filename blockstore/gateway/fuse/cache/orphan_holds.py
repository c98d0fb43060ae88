"""A mount's holds on the removed files that it has open (`trees/orphans.py`).

Taking and releasing one file's hold never overlap, so the mount relies on a hold only while it exists.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Protocol
from weakref import WeakValueDictionary

import trio

from blockstore.client.timeouts import TimeLimit
from blockstore.errors import BlockStoreError
from blockstore.models.tree import orphan_key
from blockstore.trees.context import TreeContext
from blockstore.trees.orphans import find_holder, hold_orphan, release_orphan


class HeldNode(Protocol):
    ino: int
    storage_key: bytes

    @property
    def file(self) -> object:
        """The open file, or None."""


class OrphanHolds:
    def __init__(self, tree: TreeContext, timeout: TimeLimit) -> None:
        self._tree, self._timeout = tree, timeout
        self._locks = WeakValueDictionary[int, trio.Lock]()
        self.n_removal_reports = 0
        """The number of reports in which another client may have removed a file."""

    def is_held(self, ino: int) -> bool:
        return self._tree.names.keeps_spans(orphan_key(ino), ino)

    def may_hold(self, node: HeldNode) -> bool:
        """Return True if the last close must release a hold. A cached lookup can restore the old key."""
        ino = node.ino
        return node.storage_key.startswith(b"g") or ino in self._locks or ino in self._tree.names.orphans

    async def take(self, node: HeldNode, *, renews: bool = False) -> None:
        """Hold an open orphan if that is possible. Otherwise its reads fail once its data is gone."""
        session, names, ino = self._tree.session, self._tree.names, node.ino
        async with self._locks.setdefault(ino, trio.Lock()):
            if node.file is None or (self.is_held(ino) and not renews):
                return
            began = time.time()
            with suppress(BlockStoreError):  # The credential may lack the right to write.
                is_held = await hold_orphan(session, ino, find_holder(session, names), self._timeout)
                if is_held and node.file is not None:
                    names.hold_orphan(ino, began)

    async def release(self, ino: int, node: HeldNode | None = None) -> None:
        """Release the hold on an orphan, unless `node` has been opened again."""
        session, names = self._tree.session, self._tree.names
        async with self._locks.setdefault(ino, trio.Lock()):
            if node is None or node.file is None:
                names.orphans.pop(ino, None)
                await release_orphan(session, ino, find_holder(session, names), self._timeout)
