"""Finding a file of the mounted tree by its inode number.

A file with one link is stored in its directory entry, so the tree has no key for its number. The locator
keeps the ledger up to date from the owner's change reports (`Watch`), and scans the tree for what the ledger
lacks. Every result is verified against the tree.

A *gap* is a span of changes that were not reported, or a loss of ledger entries. A missing entry proves that
a file was deleted only if there was no gap since the last scan began, or since the file was recorded. So each
gap causes at most one scan, however many handles of deleted files follow.

The requests that wait for a scan drive it, page by page from a shared position. It therefore pauses when the
last of them has found its file or is cancelled. Pages show the current tree, and changes are applied between
pages, which catches files that move behind the position.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

import trio

from blockstore.bounded_cache import BoundedDict
from blockstore.codec.messages import ListKeys, Watch, WatchResponse
from blockstore.errors import BlockStoreError, Corrupt, UnknownFormat
from blockstore.gateway.fuse.cache.tree_access import (
    LOOKUP_BATCH_KEYS,
    PAGE_NAMES,
    TIMEOUT_SECONDS,
    TreeAccess,
)
from blockstore.gateway.fuse.export.ledger import Ledger
from blockstore.models.tree import decode_inode, inode_key, orphan_key
from blockstore.trees.storage import is_stored_at

WATCH_SECONDS = 0.4
SCANS_MAX = 3
"""A search ends after this many scans, even if each of them had a gap."""
CATCH_UPS_MAX = 5
"""How often a search follows the latest changes, in case another client keeps renaming the file."""
REMEMBERED_FILES_MAX = 50_000

_ENTRIES_START, _ENTRIES_END = b"e", b"f"


class _Search:
    """One request's search for a file."""

    def __init__(self, ino: int) -> None:
        self.ino = ino
        # Where the file was last seen, in case the ledger cannot store that.
        self.storage_key: bytes | None = None
        self.has_whole_scan = False  # it has seen the current scan from its start, and all changes since
        self.is_exhausted = False  # such a scan has ended


class FileLocator:
    def __init__(self, access: TreeAccess, ledger: Ledger) -> None:
        self._access, self._ledger = access, ledger
        self._turn = trio.Lock()  # applies pages and changes in the order in which they were read
        self._sequence = 0  # the changes up to this sequence have been applied
        self._n_losses = 0  # the ledger's losses that have been handled
        self._is_complete = False  # the ledger has every file
        self._is_scan_intact = False  # the current scan has had no gap
        self._position = _ENTRIES_START
        self._followed: BoundedDict[int, None] = BoundedDict(REMEMBERED_FILES_MAX)  # recorded since the gap
        self._deleted: BoundedDict[int, None] = BoundedDict(REMEMBERED_FILES_MAX)  # not found by a scan
        self._searches: set[_Search] = set()
        self.n_scans = 0
        """The number of scans that have reached the end of the tree."""

    def note_recorded(self, numbers: Iterable[int]) -> None:
        """Note that the ledger was just given the current keys of these files."""
        for ino in numbers:
            self._followed.keep(ino, None)
            self._deleted.pop(ino, None)

    async def follow(self) -> None:
        """Apply the tree's changes to the ledger, until cancelled. Return immediately for a snapshot."""
        while not self._access.at:
            since = self._sequence
            try:
                changes = await self._access.session.request(Watch(since, WATCH_SECONDS), TIMEOUT_SECONDS)
                async with self._turn:
                    if since == self._sequence:  # otherwise a search has caught up meanwhile
                        await self._apply(changes)
            except BlockStoreError:
                await trio.sleep(WATCH_SECONDS)

    async def locate(self, ino: int) -> bytes | None:
        """Return the key at which an inode is stored, which may be that of an orphan, or None."""
        search = _Search(ino)
        self._searches.add(search)
        try:
            last_scan = self.n_scans + SCANS_MAX
            while (storage_key := await self._probe_latest(search)) is None and not self._is_deleted(ino):
                if search.is_exhausted or self.n_scans >= last_scan:
                    self._deleted.keep(ino, None)
                    break
                await self._scan(search)
            return storage_key
        finally:
            self._searches.remove(search)

    def _is_deleted(self, ino: int) -> bool:
        """Return True if a file that was not at its recorded key needs no scan."""
        has_entry = self._ledger.read_storage_key(ino) is not None
        self._check_ledger()
        return ino in self._deleted or (not has_entry and (self._is_complete or ino in self._followed))

    async def _probe(self, search: _Search) -> bytes | None:
        """Return the key that holds the inode, among those at which it is expected, or None."""
        ino = search.ino
        hints = (search.storage_key, self._ledger.read_storage_key(ino))
        keys = [key for key in dict.fromkeys(hints) if key is not None and key.startswith(_ENTRIES_START)]
        keys += [inode_key(ino), orphan_key(ino)]
        search.storage_key = None
        for key, seen in zip(keys, await self._access.fetch(keys), strict=True):
            if seen is not None and is_stored_at(seen.inode, ino, key):
                return key
        return None

    async def _probe_latest(self, search: _Search) -> bytes | None:
        """Probe for the inode, and again after applying the changes that `follow` has not seen yet."""
        storage_key = await self._probe(search)
        if storage_key is None and not self._access.at:
            await self._access.batches.drain()
            for _ in range(CATCH_UPS_MAX):
                async with self._turn:
                    has_changed = await self._catch_up()
                storage_key = await self._probe(search)
                if storage_key is not None or not has_changed:
                    break
        return storage_key

    # --- changes

    async def _catch_up(self) -> bool:
        """Apply the changes up to now, and return True if there were any. The caller holds `_turn`."""
        since = self._sequence
        if not self._access.at:
            await self._apply(await self._access.session.request(Watch(since), TIMEOUT_SECONDS))
        return self._sequence != since

    async def _apply(self, changes: WatchResponse) -> None:
        if not changes.is_all:
            self._note_gap()
            self._deleted.clear()  # a rollback may have brought them back
            for search in self._searches:
                search.has_whole_scan = False
        if keys := [key for key, _ in changes.keys if key.startswith(_ENTRIES_START)]:
            results = await self._access.session.look_up_many(
                keys, [(0, 0)] * len(keys), 0, TIMEOUT_SECONDS, LOOKUP_BATCH_KEYS, want_meta=True
            )
            storage_keys = _find_storage_keys(
                (key, result.meta) for key, result in zip(keys, results, strict=True) if result is not None
            )
            self._ledger.replace_keys(keys, storage_keys)
            self.note_recorded(storage_keys)
            self._tell_searches(storage_keys)
        self._sequence = changes.sequence

    def _note_gap(self) -> None:
        self._is_complete = self._is_scan_intact = False
        self._followed.clear()

    def _check_ledger(self) -> None:
        if self._n_losses != self._ledger.n_losses:
            self._n_losses = self._ledger.n_losses
            self._note_gap()

    def _tell_searches(self, storage_keys: Mapping[int, bytes]) -> None:
        for search in self._searches:
            search.storage_key = storage_keys.get(search.ino, search.storage_key)

    # --- scans

    async def _scan(self, search: _Search) -> None:
        """Continue the scan until it has seen the file or reached the end of the tree."""
        n_scans = self.n_scans
        while search.storage_key is None and self.n_scans == n_scans:
            async with self._turn:
                if search.storage_key is None and self.n_scans == n_scans:
                    await self._scan_page()

    async def _scan_page(self) -> None:
        """Record the next page of directory entries. The caller holds `_turn`."""
        await self._catch_up()
        start = self._position
        if start == _ENTRIES_START:
            self._check_ledger()
            self._is_scan_intact = True
            for search in self._searches:
                search.has_whole_scan = True
        request = ListKeys(_ENTRIES_START, limit=PAGE_NAMES, at=self._access.at, start=start)
        page = await self._access.session.fetch_page(request, TIMEOUT_SECONDS)
        storage_keys = _find_storage_keys((entry.key, entry.meta) for entry in page.entries)
        self._ledger.replace_range(start, page.next if page.more else _ENTRIES_END, storage_keys)
        self._tell_searches(storage_keys)
        if page.more:
            self._position = page.next
            return
        await self._catch_up()
        self._check_ledger()
        self._is_complete, self._position = self._is_scan_intact, _ENTRIES_START
        self.n_scans += 1
        for search in self._searches:
            search.is_exhausted |= search.has_whole_scan


def _find_storage_keys(entries: Iterable[tuple[bytes, bytes]]) -> dict[int, bytes]:
    """Return the keys of the directory entries that hold an inode, by its number."""
    storage_keys: dict[int, bytes] = {}
    for key, meta in entries:
        with suppress(Corrupt, UnknownFormat):  # one unreadable file must not hide the others
            inode = decode_inode(meta, "a directory entry")
            if not inode.is_elsewhere:
                storage_keys[inode.ino] = key
    return storage_keys
