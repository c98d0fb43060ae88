"""The paths of a tree's keys, for the names that an undo reports."""

from __future__ import annotations

import os
from collections.abc import Mapping

from blockstore.client.timeouts import TimeLimit
from blockstore.codec.messages import ListKeys
from blockstore.models.tree import ROOT, decode_inode, directory_prefix, inode_key
from blockstore.trees.context import TreeContext


class PathFinder:
    def __init__(self, tree: TreeContext, removed: Mapping[int, bytes], timeout: TimeLimit) -> None:
        """Begin with the keys of the entries that the `removed` directories had before the command."""
        self._session, self._removed, self._timeout = tree.session, removed, timeout
        self._paths = {ROOT: ""}

    async def fetch_path(self, key: bytes) -> str:
        """Return the path of a directory entry, or as much of it as can be found."""
        ino = int.from_bytes(key[1:9], "big")
        if not key.startswith(b"e"):
            return f"the file with inode {ino}"
        if ino not in self._paths:
            self._paths[ino] = f"(the directory with inode {ino})"  # This also ends a cycle.
            if entry := await self._fetch_entry_key(ino) or self._removed.get(ino):
                self._paths[ino] = await self.fetch_path(entry)
        return f"{self._paths[ino]}/{os.fsdecode(key[9:])}"

    async def _fetch_entry_key(self, directory: int) -> bytes:
        """Return the key of a live directory's entry, or b""."""
        [stored] = await self._session.look_up_many(
            [inode_key(directory)], [(0, 0)], 0, self._timeout, 1, want_meta=True
        )
        start = b""
        while stored is not None:
            prefix = directory_prefix(decode_inode(stored.meta, "a directory").parent)
            page = await self._session.fetch_page(
                ListKeys(prefix, start=start, without_view=True), self._timeout
            )
            for entry in page.entries:
                if decode_inode(entry.meta, "a directory entry").ino == directory:
                    return entry.key
            if not page.more:
                break
            start = page.next
        return b""
