"""Background tasks of a mount: periodic write-back, cache invalidation and orphan cleanup."""

from __future__ import annotations

from collections.abc import Container, Mapping
from contextlib import suppress

import trio

from blockstore.api.trees.orphans import reclaim_expired_orphans, reclaim_orphan, renew_orphan
from blockstore.codec.messages import Watch
from blockstore.errors import BlockStoreError
from blockstore.gateway.fuse.cache.nodes import FuseNode
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS, UNREACHABLE_ERRORS
from blockstore.gateway.fuse.dir_leases_driver import DirectoryLeaseDriver
from blockstore.gateway.fuse.renamed_files_driver import RenamedFiles
from blockstore.gateway.fuse.stale_entries_driver import NotifyEntries, StaleEntries
from blockstore.gateway.fuse.state import MountState

WRITE_BACK_SECONDS = 5.0
WATCH_SECONDS = 0.4
ORPHAN_RENEWAL_SECONDS = 86_400.0
ANY_SEQUENCE = 1 << 63


class MountBackgroundTasks:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self.lease_driver = DirectoryLeaseDriver(mounted)
        self._stale_entries, self._renamed_files = StaleEntries(mounted.access), RenamedFiles(mounted)
        mounted.access.locate = mounted.access.locate or self._renamed_files.locate
        self._changed: dict[FuseNode, int] = {}  # files that other clients modified, with the last sequence
        self._has_changed = trio.Event()

    async def flush_old(self) -> None:
        """Periodically flush files whose buffered writes are older than `WRITE_BACK_SECONDS`."""
        while True:
            await trio.sleep(1.0)
            now = self._state.access.now()
            for file in list(self._state.files):
                if now - file.dirty_since <= WRITE_BACK_SECONDS or file.node.storage_key.startswith(b"g"):
                    continue
                try:
                    await file.flush()
                except (OSError, BlockStoreError) as error:
                    file.dirty_since = now  # close() will report the error
                    if file.n_open or isinstance(error, UNREACHABLE_ERRORS):
                        continue
                    await self._state.discard_changes(file, error)
                if not file.n_open:  # the flush at close had failed
                    self._state.drop_file(file)

    async def drop_stale_pages(self) -> None:
        """Make the kernel drop cached data that could not be stored."""
        await self._state.lost_writes.drop_stale_pages(self._state.invalidate_data)

    async def flush_all(self) -> None:
        """Flush every file that has a name, and then raise the first error, if any.

        An unreachable store is reported immediately, without trying the remaining files.
        """
        failed: Exception | None = None
        for file in list(self._state.files):
            if not file.node.storage_key.startswith(b"g"):
                try:
                    await file.flush()
                except (OSError, BlockStoreError) as error:
                    if isinstance(error, UNREACHABLE_ERRORS):
                        raise
                    failed = failed or error
        if failed is not None:
            raise failed

    async def maintain_orphans(self) -> None:
        """Periodically renew this mount's open unlinked files, and delete those of dead mounts."""
        while True:
            with suppress(OSError, BlockStoreError):
                for file in list(self._state.files):
                    if file.node.storage_key.startswith(b"g"):
                        await renew_orphan(self._state.tree.session, file.node.ino, TIMEOUT_SECONDS)
                await reclaim_expired_orphans(self._state.tree.session, TIMEOUT_SECONDS)
            await trio.sleep(ORPHAN_RENEWAL_SECONDS)

    async def end(self) -> None:
        """Release directory leases and delete unlinked files. All files must be closed and flushed."""
        await self.lease_driver.end()
        for file in self._state.files:
            if file.node.storage_key.startswith(b"g") and not file.node.is_unlinked_elsewhere:
                with suppress(BlockStoreError):  # otherwise another mount deletes it after a week
                    await reclaim_orphan(self._state.tree.session, file.node.ino, TIMEOUT_SECONDS)

    async def follow(self, forget_names: NotifyEntries) -> None:
        """Watch the owner for changed keys and invalidate the caches accordingly.

        `forget_names` invalidates directory entries that the kernel has cached.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._stale_entries.run, forget_names)
            await self._watch()

    async def _watch(self) -> None:
        memory, since, of_files = self._state.access.inode_cache, 0, self._state.is_alone
        while not self._state.access.at:
            requested_at = self._state.access.now()
            try:
                changed = await self._state.tree.session.request(Watch(since, WATCH_SECONDS), TIMEOUT_SECONDS)
            except BlockStoreError:
                await trio.sleep(WATCH_SECONDS)
                continue
            since = changed.sequence
            names = memory.find_stale_entries(changed.keys if changed.is_all else None, of_files=of_files)
            if not changed.is_all:
                memory.clear(changed.sequence)
            remote_changes = {key: last for key, last in changed.keys if not memory.is_own(last)}
            self._note_changed(remote_changes, names, is_all=changed.is_all)
            self.lease_driver.on_remote_changes(remote_changes, is_all=changed.is_all)
            if self._state.access.stored_by_fsync:
                self._state.access.shared_directories.note_remote_changes(
                    remote_changes, self._state.access.now()
                )
            for key, last in changed.keys:
                memory.note(key, last)
            memory.last_update_at = requested_at
            self._stale_entries.add(names)
            await self._renamed_files.follow(changed, has_remote_changes=bool(remote_changes))

    def _note_changed(self, changed: Mapping[bytes, int], names: Container[bytes], *, is_all: bool) -> None:
        """Queue for refresh the modified files that are open here or that the kernel has cached."""
        for file in self._state.files:
            last = changed.get(file.node.storage_key, 0) if is_all else ANY_SEQUENCE
            if last > file.version or (file.has_stale_pages and file.is_shared):
                self._changed[file.node] = max(last, self._changed.get(file.node, 0))
        if self._state.is_alone:
            self._changed |= {node: ANY_SEQUENCE for node in self._state.nodes if node.storage_key in names}
        if self._changed:
            self._has_changed.set()

    async def refresh(self) -> None:
        """Refresh queued files, so that open files show other clients' writes after a short delay."""
        while True:
            await self._has_changed.wait()
            self._has_changed = trio.Event()
            while self._changed:
                node, last = self._changed.popitem()
                with suppress(OSError, BlockStoreError):  # the next access will report the error
                    await self._refresh_node(node, last)

    async def _refresh_node(self, node: FuseNode, last: int) -> None:
        if (file := node.file) is not None:
            async with file.busy:  # the writer may be this mount
                is_current, is_clean = file.version >= last, file.is_clean
            if is_current or not is_clean:
                if not is_current:
                    await file.revalidate()
                await self._state.drop_stale_pages(file)
                return
        await self._state.refresh(node, only_if_newer=not self._state.is_alone)
