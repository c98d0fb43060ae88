"""The methods of buckets and file trees that undo commands."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime

from blockstore.api.volumes.volume import WatchableVolume, ignore_progress
from blockstore.arguments.boundary import check_methods
from blockstore.client.timeouts import TimeLimit
from blockstore.config import OPERATION_SECONDS
lazy from blockstore.objects.versions.locks import unix_time_of
lazy from blockstore.undo import operations
lazy from blockstore.undo.objects import BucketReversal
lazy from blockstore.undo.results import UndoableCommand, UndoResult


@check_methods
class UndoableVolume[SnapshotT](WatchableVolume[SnapshotT]):
    """A volume in which commands and the web UI keep what they delete or replace for a day."""

    def _new_reversal(self, timeout: TimeLimit, *, even_deleted: bool) -> operations.NewReversal:
        return lambda log, on_restored: BucketReversal(
            self._session, log, on_restored, timeout, even_deleted=even_deleted
        )

    async def undo(
        self,
        command: str | None = None,
        *,
        since: datetime | float | None = None,
        even_deleted: bool = False,
        dry_run: bool = False,
        progress: Callable[[int], object] = ignore_progress,
        timeout: TimeLimit = OPERATION_SECONDS,
    ) -> UndoResult:
        """Bring back what this credential's last command has deleted or replaced.

        Only names that are as the command left them change. What it added stays, except for the new names of
        objects that it renamed. An interrupted undo can be repeated. Deletes through Python are final.

        Args:
            command: The ID of another command.
            since: Undo all of this credential's commands since this time, newest first.
            even_deleted: Also fill the names whose replacement has been deleted or moved since. Files whose
                directory is gone return to a new one in the tree's root, `undo-NUMBER`.
            dry_run: Only return the commands that would be undone.
            progress: Called with the number of further names that are back.
            timeout: The time limit in seconds for each request, including retries.

        Raises:
            NotFound: No such command can be undone.
            UndoIncomplete: Some names have changed since. The others are back.
        """
        self._check_watchable()
        time = None if since is None else unix_time_of(since)
        if dry_run:
            return await operations.preview(self._session, command, time, timeout)
        new_reversal = self._new_reversal(timeout, even_deleted=even_deleted)
        return await operations.undo_commands(self._session, command, time, new_reversal, progress, timeout)

    async def undoable_commands(self, *, timeout: TimeLimit = OPERATION_SECONDS) -> list[UndoableCommand]:
        """List the last day's commands, newest first. The role `edit` sees only its own."""
        return await operations.fetch_commands(self._session, timeout)

    async def discard_undo(
        self, command: str | None = None, *, timeout: TimeLimit = OPERATION_SECONDS
    ) -> int:
        """Make one command final, or all that `undoable_commands` lists, and return their number.

        Raises:
            NotFound: No command has this ID.
        """
        self._check_watchable()
        return await operations.discard_commands(self._session, command, timeout)

    async def set_undo(self, enabled: bool, *, timeout: TimeLimit = OPERATION_SECONDS) -> None:
        """Turn undo on or off for later commands. It is on by default.

        Raises:
            PermissionDenied: The credential does not have the role `write` or `admin`.
        """
        self._check_watchable()
        await operations.change_undo_setting(self._session, enabled=enabled, timeout=timeout)
