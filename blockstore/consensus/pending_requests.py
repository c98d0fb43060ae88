"""Pending Raft proposals and reads, which wait for an index to be applied."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from blockstore.codec.files.raft_messages import LogEntry
from blockstore.errors import BlockStoreError, DeadlineExceeded, NotLeader
from blockstore.ids import NodeId

RaftOperation = bytes | tuple[frozenset[NodeId], frozenset[NodeId]] | int
"""A command, a new membership as (voters, learners), or a read ID."""


class RaftRequest:
    """A request to the Raft member and its eventual result."""

    __slots__ = ("done", "error", "index", "is_urgent", "operation", "term")

    def __init__(self, request: RaftOperation, *, is_urgent: bool = True) -> None:
        self.operation, self.is_urgent = request, is_urgent
        self.index = self.term = 0
        self.error: BlockStoreError | None = None
        self.done = trio.Event()

    def fail(self, error: BlockStoreError) -> None:
        """Store the error and wake the waiting task."""
        self.error = error
        self.done.set()


class PendingRaftRequests:
    """The requests that the core has accepted.

    Their number is bounded by `RAFT_UNCOMMITTED_MAX` and `RAFT_READS_MAX`.
    """

    def __init__(self) -> None:
        self._entries: dict[int, RaftRequest] = {}  # by index, ascending
        self._reads: dict[int, RaftRequest] = {}  # by read ID
        self._safe_reads: list[RaftRequest] = []  # their read index is known but not yet applied

    @property
    def n_reads(self) -> int:
        """The number of reads that wait for a read index or for it to be applied."""
        return len(self._reads) + len(self._safe_reads)

    def add_entries(self, waiters: Sequence[RaftRequest], entries: Sequence[LogEntry]) -> None:
        """Register each proposal under the index and term of its log entry."""
        for waiter, entry in zip(waiters, entries, strict=True):
            waiter.index, waiter.term = entry.index, entry.term
            self._entries[entry.index] = waiter

    def add_read(self, read_id: int, waiter: RaftRequest) -> None:
        """Register a read that waits for its read index."""
        self._reads[read_id] = waiter

    def forget_read(self, read_id: int) -> None:
        """Stop tracking a read without waking it."""
        waiter = self._reads.pop(read_id, None)
        if waiter is None:
            self._safe_reads = [waiter for waiter in self._safe_reads if waiter.operation != read_id]

    def on_applied(self, entry: LogEntry, leader: NodeId) -> None:
        """Complete the entry's proposal and fail the proposals of older terms."""
        while self._entries:
            index, waiter = next(iter(self._entries.items()))
            if (index, waiter.term) == (entry.index, entry.term):
                waiter.done.set()
            elif waiter.term < entry.term:
                # Terms never decrease along the log, so a proposal of an older term can no longer commit.
                waiter.fail(NotLeader(leader))
            else:
                break
            del self._entries[index]

    def on_safe_read(self, read_id: int, index: int) -> None:
        """Record the index that must be applied before the read can finish."""
        waiter = self._reads.pop(read_id, None)
        if waiter is not None:
            waiter.index = index
            self._safe_reads.append(waiter)

    def finish_reads(self, applied_index: int) -> None:
        """Wake the reads whose index has been applied."""
        if not self._safe_reads:
            return
        for waiter in self._safe_reads:
            if waiter.index <= applied_index:
                waiter.done.set()
        self._safe_reads = [waiter for waiter in self._safe_reads if not waiter.done.is_set()]

    def on_snapshot(self, index: int) -> None:
        """Fail the proposals that a snapshot covers, because their outcome is unknown."""
        for entry_index in [entry_index for entry_index in self._entries if entry_index <= index]:
            error = DeadlineExceeded(
                "The control plane leader changed. The change may or may not have been applied."
            )
            self._entries.pop(entry_index).fail(error)

    def fail_entries(self, error: BlockStoreError) -> None:
        """Fail all pending proposals."""
        for waiter in self._entries.values():
            waiter.fail(error)
        self._entries.clear()

    def fail_all(self, error: BlockStoreError) -> None:
        """Fail all pending proposals and reads."""
        self.fail_entries(error)
        for waiter in (*self._reads.values(), *self._safe_reads):
            waiter.fail(error)
        self._reads.clear()
        self._safe_reads.clear()
