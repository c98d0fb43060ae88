"""The node table of an exported mount, which can restore a node from its ID alone.

The kernel's lookup counts for a predecessor's nodes are unknown, so a FORGET may drop a node that the kernel
still uses. That is harmless, because the next request restores it. Only a node that a request is using must
stay, and `pinned` ensures that.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

from blockstore.errors import BlockStoreError, NotFound, PermissionDenied
from blockstore.gateway.fuse.cache.nodes import FIRST_VIRTUAL_ID, FuseNode, FuseNodeTable, SnapshotRoot
from blockstore.gateway.fuse.cache.tree_access import InodeHandle, TreeAccess
from blockstore.gateway.fuse.export.ledger import Ledger, VirtualEntry
from blockstore.gateway.fuse.export.locator import FileLocator
from blockstore.gateway.fuse.export.node_ids import (
    TreeIdentity,
    VirtualIdentity,
    derive_generation,
    derive_virtual_id,
)
from blockstore.gateway.fuse.failure_log import with_errno
from blockstore.models.tree import Inode, inode_key, orphan_key
from blockstore.models.tree_rules import refuse
from blockstore.trees.storage import is_stored_at


async def _no_snapshot(sequence: int) -> TreeAccess | None:
    return None


class ExportedNodeTable(FuseNodeTable):
    def __init__(self, access: TreeAccess, directory: Path) -> None:
        """Create the table of a mount whose state directory is `directory`."""
        super().__init__(access)
        view = access.tree.view
        self.tree_digest = TreeIdentity(
            access.session.cluster.cluster_id, view.volume, view.created, access.at
        ).digest()
        self.generation = derive_generation(self.tree_digest)
        self.ledger = Ledger(directory, self.tree_digest)
        self.locator = FileLocator(access, self.ledger)
        self.fetch_snapshot: Callable[[int], Awaitable[TreeAccess | None]] = _no_snapshot
        """Returns the snapshot with a given sequence, or None if it was deleted."""
        self._pins = Counter[int]()
        self._unsaved_keys: dict[int, bytes | None] = {}
        self._unsaved_virtual: dict[int, VirtualEntry] = {}
        access.locate = self._locate_moved

    # --- recording

    def note(
        self, access: TreeAccess, inode: Inode, storage_key: bytes, via: SnapshotRoot | None = None
    ) -> FuseNode:
        existing = self._nodes.get(self.number_of(access, inode, via))
        old_key = None if existing is None else existing.storage_key
        node = super().note(access, inode, storage_key, via)
        if node.storage_key != old_key:
            self._record(node)
        return node

    def note_snapshot_list(self, directory: FuseNode) -> FuseNode:
        node = super().note_snapshot_list(directory)
        if node.n_lookups == 1:
            self._record(node)
        return node

    def moved(self, ino: int, storage_key: bytes) -> None:
        super().moved(ino, storage_key)
        self._unsaved_keys[ino] = storage_key if storage_key.startswith(b"e") else None

    def _record(self, node: FuseNode) -> None:
        if node.id >= FIRST_VIRTUAL_ID:
            self._unsaved_virtual[node.id] = _identify(node), node.storage_key
        else:  # the other keys follow from the inode number
            self._unsaved_keys[node.ino] = node.storage_key if node.storage_key.startswith(b"e") else None

    def save(self) -> None:
        """Write new nodes to the ledger. Call this before a reply tells the kernel about them."""
        if self._unsaved_keys or self._unsaved_virtual:
            self.ledger.record(self._unsaved_keys, self._unsaved_virtual)
            self.locator.note_recorded(self._unsaved_keys)
            self._unsaved_keys, self._unsaved_virtual = {}, {}

    def _number(self, at: int, ino: int, via: SnapshotRoot | None, *, is_list: bool) -> int:
        identity = VirtualIdentity(at, ino, is_list, via)
        number = derive_virtual_id(self.tree_digest, identity)
        if number in self._nodes and _identify(self._nodes[number]) != identity:
            raise OSError(errno.EIO, "Two files in snapshots have the same node ID.")
        return number

    # --- lifetime

    @contextmanager
    def pinned(self, numbers: Sequence[int]) -> Generator[None]:
        """Keep the nodes with these IDs in the table during the block, whatever the kernel forgets."""
        self._pins.update(numbers)
        try:
            yield
        finally:
            for number in numbers:
                self._pins[number] -= 1
                if not self._pins[number]:
                    del self._pins[number]
                    if number in self._nodes:
                        self.drop_if_unused(self._nodes[number])

    def drop_if_unused(self, node: FuseNode) -> None:
        node.n_lookups = max(0, node.n_lookups)  # a FORGET includes the lookups that a predecessor counted
        if node.id not in self._pins and self._nodes.get(node.id) is node:
            super().drop_if_unused(node)

    # --- restoring

    async def resolve(self, number: int, n_lookups: int = 1) -> FuseNode:
        """Return the node with this ID, restoring it with the count `n_lookups` if it is not in the table.

        Raises:
            OSError: ESTALE if the file no longer exists. Any other code means that the store did not tell.
        """
        if number in self._nodes:
            return self._nodes[number]
        self.save()
        try:
            node = await (self._fetch_virtual if number >= FIRST_VIRTUAL_ID else self._fetch_file)(number)
        except NotFound:  # the tree or the snapshot was deleted
            node = None
        except BlockStoreError as error:
            code = errno.EACCES if isinstance(error, PermissionDenied) else errno.EIO
            raise with_errno(code, error) from error
        if number not in self._nodes:  # otherwise a concurrent request was faster
            if node is None:
                refuse(errno.ESTALE)
            node.n_lookups = n_lookups
            self._nodes[number] = node
            self._record(node)
        return self._nodes[number]

    async def _fetch_file(self, ino: int) -> FuseNode | None:
        storage_key = await self.locator.locate(ino)
        return None if storage_key is None else FuseNode(ino, self._now, ino, storage_key)

    async def _fetch_virtual(self, number: int) -> FuseNode | None:
        entry = self.ledger.read_virtual(number)
        if entry is None or derive_virtual_id(self.tree_digest, entry[0]) != number:
            return None
        (at, ino, is_list, via), storage_key = entry
        access = self._now if is_list else await self.fetch_snapshot(at)
        if access is not None:
            key = inode_key(ino) if is_list else storage_key
            [seen] = await access.fetch([key])
            if seen is not None and is_stored_at(seen.inode, ino, key):
                node = FuseNode(number, access, ino, storage_key, is_list=is_list)
                node.via = via
                return node
        self.ledger.remove_virtual(number)
        return None

    async def _locate_moved(self, handle: InodeHandle) -> bytes | None:
        """Return the key of a node's inode after another client has renamed it, or None if it is gone."""
        node = self._nodes.get(handle.ino)
        if node is not None and node.file is not None and node.file.deferred_create is not None:
            return None
        self.save()
        storage_key = await self.locator.locate(handle.ino)
        return None if storage_key == orphan_key(handle.ino) and handle.file is None else storage_key


def _identify(node: FuseNode) -> VirtualIdentity:
    return VirtualIdentity(node.access.at, node.ino, node.is_snapshot_list, node.via)
