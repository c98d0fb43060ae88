"""The passes over a command's entries that buckets and file trees share.

An entry is reverted only if its name still holds what the command left. The commit that reverts it is
conditional on that version and deletes the entry, so an interrupted undo can be repeated. One entry can wait
for another, as after a chain of renames, so the passes continue for as long as they make progress.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.config import BATCH_BYTES_MAX
from blockstore.undo.log_reader import CommandReader, LoggedChange

CHANGES_PER_COMMIT: Final = 250
CHANGED_SINCE: Final = "it was changed after the command"
DELETED_SINCE: Final = "it was deleted or moved after the command"
TAKEN_SINCE: Final = "something else has this name now"

type Deferred = tuple[LoggedChange, str]
"""A change that cannot be reverted now, and the reason."""


class Reversal:
    """The undo of one command. A subclass reverts a group of changes with distinct keys."""

    def __init__(
        self,
        session: VolumeSession,
        log: CommandReader,
        on_restored: Callable[[int], object],
        timeout: TimeLimit,
        *,
        even_deleted: bool,
    ) -> None:
        self._even_deleted = even_deleted
        self._session, self._log, self._on_restored, self._timeout = session, log, on_restored, timeout
        self._waiting: dict[bytes, Deferred] = {}
        """The changes that are not reverted yet, by the key of their entry."""

    async def run(self) -> list[tuple[str, str]]:
        """Revert what can be, and return the other names with their reasons."""
        raise NotImplementedError

    async def _revert(self, changes: Sequence[LoggedChange]) -> list[Deferred]:
        """Revert the changes, and return those that cannot be."""
        raise NotImplementedError

    async def _run_passes(self, prefix: bytes, is_selected: Callable[[LoggedChange], bool]) -> None:
        """Revert the selected entries. Those that remain are in `_waiting`."""
        start: bytes | None = b""
        while start is not None:
            page, start = await self._log.fetch_page(prefix, start)
            await self._revert_in_groups([change for change in page if is_selected(change)])
        await self._retry_waiting()

    async def _retry_waiting(self) -> None:
        while waiting := [change for change, _ in self._waiting.values()]:
            await self._revert_in_groups(waiting)
            if len(self._waiting) == len(waiting):
                return

    async def _revert_in_groups(self, changes: Sequence[LoggedChange]) -> None:
        group: dict[bytes, LoggedChange] = {}
        n_bytes = 0
        for change in changes:
            if change.key in group or len(group) == CHANGES_PER_COMMIT or n_bytes > BATCH_BYTES_MAX // 4:
                await self._revert_group(list(group.values()))
                group, n_bytes = {}, 0
            group[change.key] = change
            n_bytes += 3 * len(change.entry_key) + (0 if change.old is None else len(change.old.meta))
        if group:
            await self._revert_group(list(group.values()))

    async def _revert_group(self, changes: Sequence[LoggedChange]) -> None:
        deferred = await self._revert(changes)
        for change in changes:
            self._waiting.pop(change.entry_key, None)
        self._waiting |= {change.entry_key: (change, reason) for change, reason in deferred}
