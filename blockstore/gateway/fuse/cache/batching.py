"""Storing the pending changes of a mount with `--stored-by-fsync`.

One batch is in flight at a time, and a change that is not batched waits for all earlier ones. If the owner
refuses a batch, its changes are sent one by one. An unlink or attribute change that conflicts with another
client is rebuilt or skipped (`batch_conflicts.py`). Any other change that cannot be stored is discarded with
all later ones, and the mount accepts no more changes. A file is therefore never deleted after its copy was
lost.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

import trio

from blockstore.bounded_cache import BoundedDict
from blockstore.errors import BlockStoreError, NoSpace
from blockstore.gateway.fuse.cache.batch_conflicts import (
    ChangeIntent,
    ConflictOutcome,
    format_path,
    resolve_conflict,
)
from blockstore.gateway.fuse.cache.inodes import InodeCache, VersionedInode
from blockstore.gateway.fuse.cache.pending_changes import OUTDATED, PendingChanges, is_directory_key
from blockstore.models.tree import inode_key
from blockstore.models.tree_rules import TreeTransaction

log = logging.getLogger("blockstore.fuse")

BATCH_DELAY_SECONDS = 0.02
REBUILD_ATTEMPTS = 10
SKIPPED_KEYS_MAX = 10_000


class BatchFailure(NamedTuple):
    code: int  # the errno of later changes and syncs
    message: str


class BatchDriver:
    def __init__(
        self,
        commit: Callable[[TreeTransaction], Awaitable[int]],
        fetch: Callable[[Sequence[bytes]], Awaitable[list[VersionedInode | None]]],
        has_lock: Callable[[], Awaitable[bool]],
        cache: InodeCache,
    ) -> None:
        """Create the driver.

        Args:
            commit: Commits a batch, and returns its sequence or 0 for a conflict.
            fetch: Fetches stored inodes.
            has_lock: Asks the owner whether the mount still has its lock.
            cache: The mount's inode cache.
        """
        self._commit, self._fetch = commit, fetch
        self._has_lock, self._cache = has_lock, cache
        self._skipped_keys: BoundedDict[bytes, None] = BoundedDict(SKIPPED_KEYS_MAX)
        self.n_skipped = 0
        """The number of skipped changes that no fsync has reported yet."""
        self.pending = PendingChanges()
        self.failure: BatchFailure | None = None
        self.on_stored: Callable[[], None] = lambda: None
        """Called whenever provisional versions have become resolvable."""
        self._has_changes = trio.Event()
        self._sending = trio.Lock()
        self._unbatched: dict[trio.Event, TreeTransaction] = {}  # in progress, by their completion events
        self._n_refused = 0  # changes of a refused batch that have yet to be sent singly

    async def run(self) -> None:
        """Store changes `BATCH_DELAY_SECONDS` after they were added, until cancelled."""
        while True:
            await self._has_changes.wait()
            await trio.sleep(BATCH_DELAY_SECONDS)
            self._has_changes = trio.Event()
            await self.drain()

    def check(self) -> None:
        """Raise OSError if an acknowledged change could not be stored."""
        if self.failure is not None:
            raise OSError(self.failure.code, self.failure.message)

    def report_skipped(self) -> None:
        """Raise EIO if changes have been skipped since the last call."""
        if self.n_skipped:
            self.n_skipped = 0
            raise OSError(errno.EIO, "A pending change was skipped because of another client's.")

    def may_survive_unlink(self, key: bytes) -> bool:
        """Return True if an unlink of `key` is pending or was skipped, so that the name may not be free."""
        return self.pending.is_deleted(key) or key in self._skipped_keys

    async def wait_for_turn(self, change: TreeTransaction) -> None:
        """Wait until the queue has room and no unbatched change to the same keys is in progress."""
        while True:
            keys = change.mutations.keys()
            busy = [done for done, other in self._unbatched.items() if not keys.isdisjoint(other.mutations)]
            if busy:
                await busy[0].wait()
            elif self.pending.is_full:
                await self._store_until(self.pending.n_finished + 1)
            else:
                return

    def add(
        self,
        change: TreeTransaction,
        find: Callable[[bytes], VersionedInode | None],
        intent: ChangeIntent | None,
    ) -> int:
        """Queue a change as `PendingChanges.add` does. Call this directly after `wait_for_turn`."""
        self.check()
        self._has_changes.set()
        return self.pending.add(change, {key: find(key) for key in change.mutations}, intent)

    @asynccontextmanager
    async def unbatched(self, change: TreeTransaction) -> AsyncGenerator[None]:
        """Store all pending changes, and keep new ones off the keys of `change` while it is committed."""
        done = trio.Event()
        self._unbatched[done] = change
        try:
            await self.drain()
            self.check()
            self.pending.resolve_versions(change)
            yield
        finally:
            del self._unbatched[done]
            done.set()

    async def drain(self) -> None:
        """Wait until the changes that are pending now have been stored or discarded."""
        await self._store_until(self.pending.n_added)

    async def _store_until(self, n_finished: int) -> None:
        while self.pending.n_finished < n_finished:
            async with self._sending:
                if self.pending.n_finished < n_finished:
                    with trio.CancelScope(shield=True):  # the outcome of a batch must be known
                        load = self._cache.begin()  # collects the reports that the pending entries hide
                        try:
                            await self._store_batch()
                        finally:
                            self._cache.end(load)

    async def _store_batch(self) -> None:
        """Send the next batch and record its outcome."""
        batch, n_changes = self.pending.build_batch(1 if self._n_refused else len(self.pending))
        code, reason = (
            errno.EIO,
            "the mount lost its lock, or another client changed the same directory",
        )
        try:
            sequence = await self._commit(batch)
            intent = self.pending.first_intent
            if not sequence and n_changes == 1 and intent and await self._settle_conflict(intent):
                # Later changes of this file were built without the other client's, so they must conflict too.
                sequence, self._n_refused = OUTDATED, 0
        except NoSpace:
            sequence, code, reason = 0, errno.ENOSPC, "the store or the quota is full"
        except BlockStoreError as error:  # the batch may have been stored, so it must not be repeated
            self._fail(errno.EIO, str(error).rstrip("."))
            return
        if sequence:
            self._n_refused = max(0, self._n_refused - 1)
            self.pending.mark_stored(n_changes, sequence, await self._fetch_directories(batch))
            self.on_stored()
        elif n_changes > 1:
            self._n_refused = n_changes
        else:
            self._fail(code, reason)

    async def _settle_conflict(self, intent: ChangeIntent) -> bool:
        """Rebuild or skip a refused change. Return False if the mount has lost its lock."""
        if not await self._has_lock():
            return False
        for _ in range(REBUILD_ATTEMPTS):
            key = intent.key
            [current] = await self._fetch([key])
            if current is not None and current.inode.is_elsewhere and current.inode.ino == intent.ino:
                key = inode_key(intent.ino)  # the file has gained a hard link
                [current] = await self._fetch([key])
            outcome = resolve_conflict(intent, key, current)
            if outcome is ConflictOutcome.SKIPPED:
                break
            if isinstance(outcome, ConflictOutcome) or await self._commit(outcome):
                return True
        self.n_skipped += 1
        if intent.rebuild is None:
            self._skipped_keys.keep(intent.key, None)
        log.error("change_skipped path=%r", format_path(intent.key, self._find_directory_entries()))
        return True

    def _find_directory_entries(self) -> dict[int, bytes]:
        """Return the entry keys of cached and pending directories by inode number."""
        pending = {
            seen.inode.ino: key
            for key, seen in self.pending.inodes.items()
            if seen is not None and seen.inode.is_directory and not is_directory_key(key)
        }
        return {**self._cache.directory_entries, **pending}

    async def _fetch_directories(self, batch: TreeTransaction) -> dict[bytes, VersionedInode]:
        """Fetch the directories that a batch has updated, so that they show other clients' changes too."""
        keys = list(filter(is_directory_key, batch.mutations))
        with suppress(BlockStoreError):  # the estimates remain until the next batch
            inodes = await self._fetch(keys) if keys else []
            return {key: seen for key, seen in zip(keys, inodes, strict=True) if seen is not None}
        return {}

    def _fail(self, code: int, reason: str) -> None:
        """Discard and log all pending changes, and refuse further ones."""
        directory_entries = self._find_directory_entries()
        changes = self.pending.discard()
        log.error("batch_failed changes=%d reason=%r", len(changes), reason)
        for change in changes:
            key = next(iter(change.mutations))  # the entry, or the directory whose attributes changed
            log.error("change_discarded path=%r", format_path(key, directory_entries))
        self.failure = BatchFailure(
            code,
            f"The mount could not store its last {len(changes):,} change(s): {reason}.",
        )
        self.on_stored()
