"""The in-memory Raft log.

It holds the entries after the last compaction and tracks which of them are durable on this node. Index 0
precedes the first entry. Only the term of the entry at `base_index` is retained; earlier entries are
discarded.
"""

from __future__ import annotations

from collections.abc import Iterable

from blockstore.codec.files.raft_messages import ENTRY_OVERHEAD_BYTES, LogEntry
from blockstore.errors import ProtocolViolation


class CommittedEntriesLost(ProtocolViolation):
    """The leader's log lacks entries that a member knows to be committed."""


class LeaderLacksCommits(CommittedEntriesLost):
    """The same loss, as found by the member that still has the entries."""


class LogView:
    __slots__ = ("_entries", "base_index", "base_term", "persisted")

    def __init__(self, base_index: int, base_term: int, entries: Iterable[LogEntry] = ()) -> None:
        """Initialize the log with `entries`, which are already durable."""
        self.base_index, self.base_term = base_index, base_term
        self._entries: list[LogEntry] = []
        self.persisted = base_index
        self.append(entries)
        self.persisted = self.last_index

    @property
    def last_index(self) -> int:
        return self.base_index + len(self._entries)

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self.base_term

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it does not exist or was compacted."""
        at = index - self.base_index - 1
        if at == -1:
            return self.base_term
        return self._entries[at].term if 0 <= at < len(self._entries) else None

    def contradicts(self, index: int, term: int) -> bool:
        """Return True if this log has, or had before compaction, an entry of another term at `index`.

        For a compacted entry, only a term above the base term is recognized.
        """
        if index < self.base_index:
            return term > self.base_term
        return self.term_at(index) not in (term, None)

    def entry(self, index: int) -> LogEntry:
        """Return the entry at a log index above the base index."""
        assert self.base_index < index <= self.last_index
        return self._entries[index - self.base_index - 1]

    def entries_from(self, start: int, bytes_max: int = 1 << 62) -> tuple[LogEntry, ...]:
        """Return the entries from `start` that fit in `bytes_max` on the wire.

        At least one entry is returned if any exists.
        """
        at = start - self.base_index - 1
        assert at >= 0
        n_bytes = 0
        for end in range(at, len(self._entries)):
            n_bytes += len(self._entries[end].payload) + ENTRY_OVERHEAD_BYTES
            if n_bytes > bytes_max and end > at:
                return tuple(self._entries[at:end])
        return tuple(self._entries[at:])

    def append(self, entries: Iterable[LogEntry]) -> None:
        """Append entries that directly follow the last one."""
        for entry in entries:
            assert entry.index == self.last_index + 1
            assert entry.term >= self.last_term
            self._entries.append(entry)

    def truncate_from(self, index: int) -> None:
        """Remove the entry at `index` and all later ones."""
        assert index > self.base_index
        del self._entries[index - self.base_index - 1 :]
        self.persisted = min(self.persisted, index - 1)

    def on_persisted(self, index: int, term: int) -> None:
        """Mark the log as durable up to `(index, term)`, unless that entry has since been replaced."""
        if index > self.persisted and self.term_at(index) == term:
            self.persisted = index

    def compact(self, index: int) -> None:
        """Discard the entries up to `index`, which must be durable."""
        if index <= self.base_index:
            return
        assert index <= self.persisted
        term = self.term_at(index)
        assert term is not None
        del self._entries[: index - self.base_index]
        self.base_index, self.base_term = index, term

    def restore(self, index: int, term: int) -> bool:
        """Rebase the log on a durable snapshot, and return True if the later entries were retained.

        They are retained if the log contains the snapshot's last entry. Otherwise the log is too short or has
        diverged, and it is discarded (Raft paper, figure 13).
        """
        if self.term_at(index) == term:
            self.persisted = max(self.persisted, index)
            self.compact(index)
            return True
        self._entries.clear()
        self.base_index, self.base_term, self.persisted = index, term, index
        return False

    def last_common(self, index: int, term: int) -> tuple[int, int]:
        """Return the last `(index, term)` in this log that exceeds neither argument.

        This is the last position at which two logs can still match. Both sides of a rejected append use it to
        skip a term at a time instead of an entry at a time (dissertation, end of section 3.5).
        """
        index = min(index, self.last_index)
        while index > self.base_index and self._entries[index - self.base_index - 1].term > term:
            index -= 1
        return index, self.term_at(index) or 0
