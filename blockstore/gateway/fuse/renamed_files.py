"""Following open files that other clients rename.

A file with one link is stored in its directory entry, so a rename changes its key. The new key is among those
that the owner reports as changed. A file that is at none of them was removed, provided that the reports are
complete. Otherwise it is *lost*: it may be changing under an unknown name, so the mount serves nothing of it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from blockstore.codec.messages import Watch, WatchResponse
from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS, InodeHandle
from blockstore.gateway.fuse.interest import MountInterest
from blockstore.gateway.fuse.state import MountState
from blockstore.models.tree import inode_key
from blockstore.trees.storage import is_stored_at

SEARCHES_MAX = 5
"""How often a search continues with later changes, in case the file was renamed again."""


class RenamedFiles:
    def __init__(
        self, mounted: MountState, interest: MountInterest, on_lost: Callable[[FuseNode], None]
    ) -> None:
        self._state, self._interest, self._on_lost = mounted, interest, on_lost
        self._sequence = 0  # the renames up to this sequence have been followed
        self._has_gap = False  # whether an open file may predate changes that the owner has forgotten

    async def follow(self, changes: WatchResponse, *, has_remote_changes: bool) -> None:
        """Update the keys of the open files that a report of the owner concerns."""
        is_in_doubt, nodes = self._interest.is_in_doubt, [file.node for file in self._state.files]
        # A filtered report lacks the further renames in directories that the mount has not read.
        since = max(self._sequence, changes.oldest) if changes.latest else changes.sequence
        self._has_gap = (self._has_gap and is_in_doubt) or (since > self._sequence and not changes.is_all)
        if (
            is_in_doubt or not changes.is_all
        ):  # Reading the files' keys also makes the owner report their changes.
            deferred = {file.node for file in self._state.deferred.values()}
            nodes = [node for node in nodes if node not in deferred and not node.storage_key.startswith(b"g")]
        else:
            keys = {key for key, _ in changes.keys if key.startswith(b"e")} if has_remote_changes else set()
            nodes = [node for node in nodes if node.storage_key in keys]
        try:
            if nodes := [node for node in nodes if not node.access.at]:
                await self._follow(nodes, changes, since)
        except BlockStoreError:
            if changes.latest:
                self._interest.prolong_doubt()
                return
        if not (is_in_doubt and changes.is_all and self._interest.is_doubt_lasting):
            self._sequence = changes.latest or changes.sequence

    async def _follow(self, nodes: list[FuseNode], changes: WatchResponse, since: int) -> None:
        missing, is_certain = await self._search(nodes, changes, since)
        for node in missing if self._has_gap or not is_certain else ():
            if (file := node.file) is not None and node.storage_key.startswith(b"e") and not file.is_lost:
                file.mark_lost()
                self._on_lost(node)

    async def locate(self, node: InodeHandle) -> bytes | None:
        """Return the key of an open file whose rename may not have been reported yet, or None."""
        if node.file is None or not node.storage_key.startswith(b"e"):
            return None
        changes = await self._fetch_changes(self._sequence)
        missing, _ = await self._search([node], changes, changes.sequence)
        return None if missing else node.storage_key

    async def _search[Node: InodeHandle](
        self, nodes: Iterable[Node], changes: WatchResponse, since: int
    ) -> tuple[list[Node], bool]:
        """Look for the files at their keys, in the changed entries, and in all changes after `since`.

        Returns:
            The files that were not found, and whether that proves their removal, provided that `changes` and
            those after `since` leave no gap.
        """
        missing = {node.ino: node for node in nodes}
        trail, is_complete = RenameTrail(), True
        for _ in range(SEARCHES_MAX):
            storage_keys = {ino: node.storage_key for ino, node in missing.items()}
            keys = sorted({*storage_keys.values(), *(key for key, _ in changes.keys if key.startswith(b"e"))})
            results = await self._state.access.fetch(keys)
            for key, seen in zip(keys, results, strict=True):
                if seen is not None and (node := missing.pop(seen.inode.ino, None)) is not None:
                    # This mount may have renamed it since.
                    is_untouched = node.storage_key == storage_keys[node.ino]
                    if is_untouched:
                        node.storage_key = (
                            key if is_stored_at(seen.inode, node.ino, key) else inode_key(node.ino)
                        )
            if not missing:
                break
            inos = {
                key: 0 if seen is None else seen.inode.ino for key, seen in zip(keys, results, strict=True)
            }
            trail.note_lookups(dict(changes.keys), inos)
            changes = await self._fetch_changes(since)
            since, is_complete = changes.sequence, is_complete and changes.is_all
            if not trail.may_continue(dict(changes.keys)):
                return list(missing.values()), is_complete
        return list(missing.values()), False

    async def _fetch_changes(self, since: int) -> WatchResponse:
        return await self._state.access.session.request(Watch(since), TIMEOUT_SECONDS)


class RenameTrail:
    """The entries at which a search has looked, which show when a file cannot have moved on.

    A file that the lookups have missed was at one of these keys when the key was reported, and has left it
    since. That key is then among the next changes, with a later sequence.
    """

    def __init__(self) -> None:
        self._inos: dict[bytes, int] = {}  # what each key held at its last lookup, or 0
        self._suspects: dict[bytes, int] = {}  # the reported sequence of each key that may have held the file

    def note_lookups(self, reported: dict[bytes, int], inos: dict[bytes, int]) -> None:
        """Record the lookups after a report. A key that still holds the same other file is no suspect."""
        self._suspects = {
            key: reported.get(key, 0) for key, ino in inos.items() if not ino or self._inos.get(key) != ino
        }
        self._inos |= inos

    def may_continue(self, changed: dict[bytes, int]) -> bool:
        """Return True if the file may be at one of the keys that have changed after the last report."""
        return any(changed.get(key, 0) > reported for key, reported in self._suspects.items())
