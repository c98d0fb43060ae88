"""The changes of a file tree, from the entries of a log (docs/design/feed.md).

Entries name directories by inode number. The source therefore walks the prefix as it was at its position,
and then keeps the paths up to date with each entry. The same walk reports what exists, and what a directory
has brought into the prefix. Its state changes only between requests, so a canceled call loses nothing.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Final

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec import feed
from blockstore.codec.feed import TreeEntry
from blockstore.codec.messages import FeedPage, SubscriptionState
from blockstore.feeds.cursor import ChangeBatch
from blockstore.feeds.objects import KINDS
from blockstore.feeds.tree_history import HistoryLost, TreeHistory
from blockstore.feeds.tree_paths import PathNode, PathParts, PathSlot, WatchedPaths, format_path
from blockstore.ids import VolumeId
from blockstore.models.feed import FeedChange, FeedKind, Mark, Receipt, TreeFeedChange
from blockstore.models.tree import Inode, decode_inode, decode_numbers, directory_prefix, entry_key, inode_key
from blockstore.trees.file_handle import stat_of

PAGES_PER_CALL: Final = 50
CHANGES_PER_CALL: Final = 1_000
INODES_PER_REQUEST: Final = 250


@dataclass(slots=True)
class _DirectoryWalk:
    """The rest of one directory's listing."""

    node: PathNode
    start: bytes  # The first key that is not fetched yet, or b"" at the end.
    end: bytes
    entries: deque[tuple[bytes, Inode, Inode | None]] = field(default_factory=deque)
    """Names with their directory entries and, if known, their inodes."""


class TreeChanges:
    """The source for one log. Without `renames`, a rename is a removal, and an addition of each new path."""

    def __init__(self, *, renames: bool = True) -> None:
        self._renames = renames
        self._replay: _LogReplay | None = None

    def _begin(self, session: VolumeSession, subscription: SubscriptionState, mark: Mark) -> _LogReplay:
        return _LogReplay(session.volume, subscription, mark, self._renames)

    async def list_existing(
        self, session: VolumeSession, subscription: SubscriptionState, cursor: bytes, timeout: TimeLimit
    ) -> ChangeBatch:
        """List the prefix as it was when the log began."""
        replay = self._replay = self._replay or self._begin(session, subscription, Mark(cursor, 0))
        try:
            await replay.walk(session, timeout)
        except HistoryLost:  # Another consumer has finished the listing, or `FeedOverflow` follows.
            self._replay = None
            return ChangeBatch(replay.take_batch().changes, Mark(None, 0))
        return replay.take_batch()

    async def translate(self, session: VolumeSession, page: FeedPage, timeout: TimeLimit) -> ChangeBatch:
        if self._replay is None or page.position > self._replay.mark.position:
            if page.subscription.lost_after is not None:  # No path can be derived. `FeedOverflow` follows.
                return ChangeBatch([], Mark(None, page.position + len(page.entries)))
            self._replay = self._begin(session, page.subscription, Mark(None, page.position))
        replay = self._replay
        try:
            await replay.walk(session, timeout)
        except HistoryLost:
            self._replay = None
        else:
            replay.apply(page)
        return replay.take_batch()


class _LogReplay:
    """The watched part of the tree at one position of the log, and the changes that lead there."""

    def __init__(self, volume: VolumeId, subscription: SubscriptionState, mark: Mark, renames: bool) -> None:
        self.mark = mark
        """Everything up to here is in `_changes`, or has been taken."""
        self._volume, self._started, self._renames = volume, subscription.started, renames
        self._paths = WatchedPaths(subscription.spec.prefix)
        self._position = mark.position  # That of the next entry.
        self._history = TreeHistory(subscription, mark.position)
        self._changes: list[FeedChange] = []
        self._walks: list[_DirectoryWalk] = []
        self._entry: TreeEntry | None = None  # The entry that is being reported.
        self._unfinished: frozenset[int] = frozenset()
        self._listed = mark.cursor  # What an earlier consumer has confirmed of the listing.
        self._begin_walk(self._paths.root)

    def take_batch(self) -> ChangeBatch:
        changes, self._changes = self._changes, []
        return ChangeBatch(changes, self.mark)

    def _report(self, kind: FeedKind, parts: PathParts, entry: Inode, inode: Inode | None) -> TreeFeedChange:
        """Add a change. `entry` gives its type, and `inode` its status."""
        if self._entry is not None:
            sequence, time = self._entry.sequence, self._entry.time
        else:
            sequence, time = self._started, (inode or entry).mtime / 1e9
        change = TreeFeedChange(
            self._volume, Receipt(None), kind, format_path(parts), sequence, time, None, None
        )
        change.is_directory = entry.is_directory
        change.stat = None if inode is None or inode.is_elsewhere else stat_of(inode)
        self._changes.append(change)
        return change

    def _advance(self, mark: Mark) -> None:
        """Let the last change complete `mark`, unless it already completes an earlier one."""
        self.mark = mark
        if self._changes and (receipt := self._changes[-1]._receipt).mark is None:
            receipt.mark = mark

    # --- walking

    def _begin_walk(self, node: PathNode) -> None:
        if self._paths.is_reported(node.parts):
            start, end = directory_prefix(node.ino), directory_prefix(node.ino + 1)
        else:
            start = entry_key(node.ino, self._paths.prefix[len(node.parts)])
            end = start + b"\0"
        self._walks.append(_DirectoryWalk(node, start, end))

    async def walk(self, session: VolumeSession, timeout: TimeLimit) -> None:
        """Continue the walk, if there is one, for a bounded number of requests. Paths come in their order."""
        if not self._walks:
            return
        n_pages = 0
        while self._walks:
            if (walk := self._walks[-1]).entries:
                self._visit(walk.node, *walk.entries.popleft())
            elif not walk.start:
                self._walks.pop()
            elif n_pages == PAGES_PER_CALL or len(self._changes) >= CHANGES_PER_CALL:
                return
            else:
                await self._fetch_entries(session, walk, timeout)
                n_pages += 1
        self._finish_step()

    async def _fetch_entries(self, session: VolumeSession, walk: _DirectoryWalk, timeout: TimeLimit) -> None:
        entries, start = await self._history.fetch_page(
            session, walk.start, walk.end, self._position, timeout
        )
        inodes: dict[int, Inode] = {}
        is_silent = self._entry is None and self._listed is None
        if keys := [inode_key(entry.ino) for _, entry in entries if entry.is_elsewhere and not is_silent]:
            results = await session.look_up_many(
                keys, [(0, 0)] * len(keys), 0, timeout, INODES_PER_REQUEST, want_meta=True
            )
            decoded = (decode_inode(result.meta, "an inode") for result in results if result is not None)
            inodes = {inode.ino: inode for inode in decoded}
        walk.entries += [
            (key[9:], entry, inodes.get(entry.ino) if entry.is_elsewhere else entry) for key, entry in entries
        ]
        walk.start = start

    def _visit(self, parent: PathNode, name: bytes, entry: Inode, inode: Inode | None) -> None:
        if not self._paths.covers(parent, name):
            return
        slot = PathSlot(parent, name)
        if (node := self._paths.attach(slot, entry, is_reference=entry.is_elsewhere)) is not None:
            self._begin_walk(node)
        if not self._paths.is_reported(parts := slot.parts) or entry.ino in self._unfinished:
            return
        if self._entry is not None:
            self._report("added", parts, entry, inode)
        elif self._listed is not None and (cursor := b"\0".join(parts)) > self._listed:
            self._report("added", parts, entry, inode)
            self._advance(Mark(cursor[: feed.CURSOR_BYTES_MAX], 0))

    def _finish_step(self) -> None:
        """Note that the first walk, or everything that an entry causes, is reported."""
        self._advance(Mark(None, self._position, self._entry.sequence if self._entry else 0))
        self._entry, self._listed, self._unfinished = None, None, frozenset()

    # --- entries

    def apply(self, page: FeedPage) -> None:
        """Apply the page's remaining entries, up to the first that needs a walk."""
        for packed in page.entries[self._position - page.position :]:
            if self._walks:
                break
            entry = self._entry = feed.decode_tree_entry(packed)
            self._position += 1
            if entry.kind == feed.LINKED:
                self._link(entry)
            elif entry.kind == feed.REMOVED:
                self._remove(entry.key, decode_numbers(entry.old))
            else:
                self._update(entry)
            if not self._walks:
                self._finish_step()
        self._history.trim(self._position)

    def _update(self, entry: TreeEntry) -> None:
        for parts in filter(self._paths.is_reported, self._paths.find_paths(entry.key)):
            inode = decode_numbers(entry.inode)
            self._report(KINDS[entry.kind], parts, inode, inode).is_closed = entry.state != feed.OVERDUE

    def _remove(self, key: bytes, old: Inode) -> None:
        for slot in self._paths.find_slots(key):
            if (node := self._paths.detach(slot)) is not None:
                self._report("removed", node.parts, old, None).is_directory = node.is_directory
            elif self._paths.is_reported(slot.parts):
                self._report("removed", slot.parts, old, None)

    def _link(self, entry: TreeEntry) -> None:
        """Apply an entry that gives a name to an inode."""
        paths, inode = self._paths, decode_numbers(entry.inode)
        old = decode_numbers(entry.old) if entry.old else None
        if old is not None and (old.is_directory or inode.is_directory):
            self._remove(entry.key, old)
            old = None
        if entry.source:
            sources, targets = paths.find_slots(entry.source), paths.find_slots(entry.key)
            is_simple = len(sources) == len(targets) == 1 and entry.state != feed.SILENT
            if self._renames and is_simple and paths.can_move(sources[0], targets[0]):
                paths.move(sources[0], targets[0])
                self._report("renamed", targets[0].parts, inode, inode).was = format_path(sources[0].parts)
                return
            self._remove(entry.source, inode)
        self._unfinished = frozenset(entry.unfinished)
        for slot in paths.find_slots(entry.key):
            paths.detach(slot)
            node = paths.attach(slot, inode, is_reference=entry.is_reference)
            if node is not None and not entry.is_empty:
                self._begin_walk(node)
            if entry.state != feed.SILENT and paths.is_reported(slot.parts):
                self._report("changed" if old and not entry.source else "added", slot.parts, inode, inode)
