"""Reading the entries of one undoable command."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from blockstore.client.session import VolumeSession
from blockstore.client.timeouts import TimeLimit
from blockstore.codec import undo
from blockstore.codec.messages import Entry, FetchUndo, ListUndo
from blockstore.codec.undo import KeyContent
from blockstore.errors import NotFound


class LoggedChange(NamedTuple):
    """One change of a key by the command."""

    entry_key: bytes  # The hidden key that has the destroyed value.
    key: bytes
    sequence: int
    old: KeyContent | None
    old_sequence: int
    left: KeyContent | None
    source: bytes


def command_gone() -> NotFound:
    error = NotFound(
        "undo data of the command, which has expired, was discarded or had to give way", "command", ""
    )
    error.next_step = "`blockstore log` and `blockstore backup list` show whether other copies exist."
    return error


class CommandReader:
    def __init__(self, session: VolumeSession, header: Entry, timeout: TimeLimit) -> None:
        self.id = header.key[len(undo.HEADERS) :]
        self._session, self._timeout = session, timeout
        self._first = undo.decode_command_header(header.meta).first
        self.condition = header.key, header.sequence
        """A commit with this condition proves that no entry that was listed before it had been swept."""

    async def refresh(self) -> None:
        """Update `condition` after a conflict. Raise `NotFound` if the command has been closed."""
        entry = (await self._session.request(FetchUndo(self.id), self._timeout)).header
        header = None if entry is None else undo.decode_command_header(entry.meta)
        if entry is None or header is None or (header.state, header.first) != (undo.OPEN, self._first):
            raise command_gone()
        self.condition = entry.key, entry.sequence

    async def fetch_page(self, prefix: bytes, start: bytes) -> tuple[list[LoggedChange], bytes | None]:
        """Return changes of the keys with `prefix`, the newest of each key first, and the next start."""
        page = await self._session.request(ListUndo(undo.ENTRIES + self.id + prefix, start), self._timeout)
        changes = [_describe(entry) for entry in page.entries if entry.sequence >= self._first]
        return changes, page.next if page.more else None

    async def fetch_remaining(self, changes: Sequence[LoggedChange]) -> list[LoggedChange]:
        """Return those of the changes whose entries a concurrent undo has not used."""
        keys = sorted(change.entry_key for change in changes)
        present, start = set[bytes](), keys[0] if keys else None
        while start is not None and start <= keys[-1]:
            page, start = await self.fetch_page(b"", start)
            present.update(change.entry_key for change in page)
        return [change for change in changes if change.entry_key in present]

    async def fetch_all(self, prefix: bytes) -> list[LoggedChange]:
        changes: list[LoggedChange] = []
        start: bytes | None = b""
        while start is not None:
            page, start = await self.fetch_page(prefix, start)
            changes += page
        return changes


def _describe(entry: Entry) -> LoggedChange:
    logged = undo.decode_undo_entry(entry.meta)
    old = None if logged.meta is None else KeyContent(logged.meta, entry.size, entry.crc)
    key = undo.described_key(entry.key)
    return LoggedChange(entry.key, key, entry.sequence, old, logged.sequence, logged.left, logged.source)
