"""Release of a mount's directory leases: on another client's request, when idle, and at unmount."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import trio

from blockstore.api.trees.dir_leases import delete_recall, recall_prefix, recalled_directory, release_leases
from blockstore.api.trees.locks import fetch_lock_entries
from blockstore.errors import BlockStoreError, NoSpace
from blockstore.gateway.fuse.cache.tree_access import TIMEOUT_SECONDS
from blockstore.gateway.fuse.state import MountState

CHECK_SECONDS = 5.0


class DirectoryLeaseDriver:
    def __init__(self, mounted: MountState) -> None:
        self._state = mounted
        self._recalled = trio.Event()

    def on_remote_changes(self, keys: Iterable[bytes], *, is_all: bool) -> None:
        """Process keys that other clients changed. If `is_all` is false, the list is incomplete."""
        leases = self._state.access.leases
        if not leases.mount:
            return
        prefix, has_recalls = recall_prefix(leases.mount), not is_all
        if not is_all:
            leases.forget()
        for key in keys:
            leases.note_remote_change(key)
            has_recalls |= key.startswith(prefix)
        if has_recalls:
            self._recalled.set()

    async def run(self) -> None:
        """Release recalled and idle leases until cancelled."""
        leases = self._state.access.leases
        async with trio.open_nursery() as nursery:
            while leases.mount:
                with trio.move_on_after(CHECK_SECONDS):
                    await self._recalled.wait()
                if self._recalled.is_set():
                    self._recalled = trio.Event()
                    await self._handle_recalls(nursery)
                idle = leases.idle(self._state.access.now())
                for directory in idle:
                    leases.begin_release(directory)
                if idle:
                    nursery.start_soon(self._release, idle)

    async def _handle_recalls(self, nursery: trio.Nursery) -> None:
        """Fetch the pending recall requests and start releasing their directories."""
        leases = self._state.access.leases
        with suppress(BlockStoreError):  # the requester retries
            for entry in await fetch_lock_entries(self._state.tree.session, recall_prefix(leases.mount)):
                directory = recalled_directory(entry.key)
                leases.begin_release(directory, self._state.access.now())
                nursery.start_soon(self._grant, directory)

    async def _grant(self, directory: int) -> None:
        """Release a recalled directory lease and delete the recall request."""
        await self._release([directory])
        with suppress(BlockStoreError):
            await delete_recall(
                self._state.tree.session, self._state.access.leases.mount, directory, TIMEOUT_SECONDS
            )

    async def _release(self, directories: list[int]) -> None:
        """Store pending changes and these directories' deferred files, and then release the leases.

        Errors are ignored, because a client that needs a directory repeats its request.
        """
        leases = self._state.access.leases
        for (directory, _), file in list(self._state.deferred.items()):
            if directory in directories:
                with suppress(OSError, BlockStoreError):  # close() will report the error
                    try:
                        await file.flush()
                    except NoSpace:
                        await file.create_empty()
        await self._state.access.batches.drain()
        with suppress(BlockStoreError):
            await release_leases(self._state.tree.session, leases.mount, directories, TIMEOUT_SECONDS)
            for directory in directories:
                leases.finish_release(directory)

    async def end(self) -> None:
        """Release all leases, so that other clients need not recall them. All files must be flushed."""
        leases = self._state.access.leases
        with suppress(BlockStoreError):
            await release_leases(self._state.tree.session, leases.mount, leases.all(), TIMEOUT_SECONDS)
