"""Undoing a command in a bucket."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, override

from blockstore.client.reads.batch_read import FetchedVersion
from blockstore.client.retry import ConflictRetry
from blockstore.codec.messages import ABSENT, ChangeKeys, KeyMutation
from blockstore.codec.undo import KeyContent, undo_entry_key
from blockstore.errors import NotFound, PreconditionFailed
from blockstore.models.bucket import is_missing_object
from blockstore.models.object_time import is_same_write
from blockstore.undo.log_reader import LoggedChange
from blockstore.undo.reversal import CHANGED_SINCE, DELETED_SINCE, TAKEN_SINCE, Deferred, Reversal

KEYS_PER_LOOKUP: Final = 50
"""The metadata of this many objects fits a response."""


class BucketReversal(Reversal):
    """The new name of a renamed object is reverted only after the old one is back."""

    _renamed: list[LoggedChange]

    @override
    async def run(self) -> list[tuple[str, str]]:
        self._renamed = []
        await self._run_passes(b"", self._select)
        self._waiting |= {change.entry_key: (change, "") for change in self._renamed}
        await self._retry_waiting()
        return [(change.key.decode(errors="replace"), reason) for change, reason in self._waiting.values()]

    def _select(self, change: LoggedChange) -> bool:
        if change.source:
            self._renamed.append(change)
        return not change.source

    @override
    async def _revert(self, changes: Sequence[LoggedChange]) -> list[Deferred]:
        session, timeout = self._session, self._timeout
        retry = ConflictRetry(session.cluster, "An object of the command", timeout)
        while True:
            keys = [change.key for change in changes]
            currents = await session.look_up_many(
                keys, [(0, 0)] * len(keys), 0, timeout, KEYS_PER_LOOKUP, want_meta=True
            )
            mutations, deferred, n_restored = list[KeyMutation](), list[Deferred](), 0
            for change, current in zip(changes, currents, strict=True):
                if _holds(current, change.old):  # It is back already.
                    mutations.append(KeyMutation(change.entry_key))
                elif reason := self._find_conflict(change, current):
                    deferred.append((change, reason))
                else:
                    expected = ABSENT if current is None else current.sequence
                    meta, source = (None, b"") if change.old is None else (change.old.meta, change.entry_key)
                    mutations.append(KeyMutation(change.key, meta, expected=expected, source=source))
                    mutations.append(KeyMutation(change.entry_key))
                    n_restored += change.old is not None
            if not mutations or await self._try_commit(mutations):
                break
            await self._log.refresh()
            await retry.pause()
            changes = await self._log.fetch_remaining(changes)
        self._on_restored(n_restored)
        return deferred

    def _find_conflict(self, change: LoggedChange, current: FetchedVersion | None) -> str:
        if change.source and undo_entry_key(self._log.id, change.source, change.sequence) in self._waiting:
            return f"it stays, because its old name {change.source.decode(errors='replace')!r} is not back"
        if _holds(current, change.left):
            return ""
        if current is None:
            return "" if self._even_deleted else DELETED_SINCE
        return TAKEN_SINCE if change.left is None else CHANGED_SINCE

    async def _try_commit(self, mutations: Sequence[KeyMutation]) -> bool:
        try:
            await self._session.request(ChangeKeys(tuple(mutations), (self._log.condition,)), self._timeout)
        except PreconditionFailed:
            return False
        except NotFound as error:
            if not is_missing_object(error):
                raise
            return False
        return True


def _holds(current: FetchedVersion | None, content: KeyContent | None) -> bool:
    """Return True if the key is absent like `content`, or holds that write."""
    if current is None or content is None:
        return current is None and content is None
    is_equal = (current.size, current.crc) == (content.size, content.crc)
    return is_equal and is_same_write(current.meta, content.meta, content.crc)
