"""Following open files that other clients rename.

A file with one link is stored in its directory entry, so a rename changes its key. The new key is among those
that the owner reports as changed.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from blockstore.api.trees.storage import is_stored_at
from blockstore.codec.messages import Watch, WatchResponse
from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS, InodeHandle
from blockstore.gateway.fuse.state import MountState
from blockstore.models.tree import inode_key

SEARCHES_MAX = 5
"""How often a search continues with later changes, in case the file was renamed again."""


class RenamedFiles:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self._sequence = 0  # the renames up to this sequence have been followed

    async def follow(self, changes: WatchResponse, *, has_remote_changes: bool) -> None:
        """Update the keys of the open files that a report of the owner concerns."""
        keys = {key for key, _ in changes.keys if key.startswith(b"e")} if has_remote_changes else set()
        if nodes := [file.node for file in self._state.files if file.node.storage_key in keys]:
            with suppress(BlockStoreError):
                await self._search(nodes, changes)
        self._sequence = changes.sequence

    async def locate(self, node: InodeHandle) -> bytes | None:
        """Return the key of an open file whose rename may not have been reported yet, or None."""
        if node.file is None or not node.storage_key.startswith(b"e"):
            return None
        is_found = await self._search([node], await self._fetch_changes(self._sequence))
        return node.storage_key if is_found else None

    async def _search(self, nodes: Iterable[InodeHandle], changes: WatchResponse) -> bool:
        """Look for the files at their keys and in the changed entries. Return True if all were found."""
        missing = {node.ino: node for node in nodes}
        for _ in range(SEARCHES_MAX):
            storage_keys = {ino: node.storage_key for ino, node in missing.items()}
            keys = sorted({*storage_keys.values(), *(key for key, _ in changes.keys if key.startswith(b"e"))})
            for key, seen in zip(keys, await self._state.access.fetch(keys), strict=True):
                if seen is not None and (node := missing.pop(seen.inode.ino, None)) is not None:
                    # This mount may have renamed it since.
                    is_untouched = node.storage_key == storage_keys[node.ino]
                    if is_untouched:
                        node.storage_key = (
                            key if is_stored_at(seen.inode, node.ino, key) else inode_key(node.ino)
                        )
            if not missing or not (changes := await self._fetch_changes(changes.sequence)).keys:
                break
        return not missing

    async def _fetch_changes(self, since: int) -> WatchResponse:
        return await self._state.access.session.request(Watch(since), TIMEOUT_SECONDS)
