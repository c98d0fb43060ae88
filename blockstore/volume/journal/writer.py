"""The journal's write state machine: group commit and chunk switching.

The module performs no I/O. Each record is added with a token. `next_append` batches the queued records while
fewer than `JOURNAL_BATCHES_IN_FLIGHT` batches are in flight, so concurrent callers share one append. `on_ack`
returns, in order, the batches that every member has stored.

If a member fails or is late, the chunk is sealed at the acknowledged length, and later batches move to the
next chunk in order. They were never acknowledged and replay stops at the seal, so nothing is lost or
duplicated.

    writing ──full──▶ draining ──all acknowledged──▶ waiting ──start_chunk──▶ writing
       └────── a member fails, or the volume hibernates ▲

Invariants: Sequences are assigned when a batch is placed in a chunk. They increase by one per record over the
entire journal, except at a `SkipRecord`. A chunk's first batch starts with the record that opens it, so
replay knows the chunk before any reference to it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import replace
from enum import Enum

import msgspec

from blockstore.chunk.writer import ChunkWriter
from blockstore.codec.checksum import crc32c
from blockstore.codec.files.control_record import JournalChunk
from blockstore.codec.files.journal_record import (
    KEY_WRITE_RECORDS,
    ChangeRecord,
    ChunkOpenedRecord,
    ChunkSealedRecord,
    CommandRecord,
    CommandsClosedRecord,
    ControlCopyRecord,
    DeleteRecord,
    JoinRecord,
    JournalBatch,
    JournalRecord,
    MovedRecord,
    PlacedRecord,
    PutRecord,
    RestoreRecord,
    UndoSweptRecord,
    VersionsRecord,
    adds_data,
    build_batch,
    encode_header,
    replay_cost,
    sequences_of,
    total_replay_cost,
)
from blockstore.codec.messages import Extent, Placement, condition_keys
from blockstore.config import JOURNAL_BATCH_BYTES_MAX, JOURNAL_BATCHES_IN_FLIGHT
from blockstore.errors import BlockStoreError, FragmentFull, StaleEpoch
from blockstore.ids import ChunkId, DiskId, RequestId, SessionId
from blockstore.volume.chunks.table import OPEN

BATCH_RECORDS_MAX = 1_000
"""Bounds the time to encode and apply a batch (about 5 ms). A record counts once per key that it changes."""


RECORD_BYTES = 256
"""Memory overhead of a queued record, excluding the client's bytes."""
EXTENT_BYTES = 64
"""Upper bound for an encoded extent, which takes 40 to 60 bytes."""
KEY_BYTES = 64
"""Overhead per key in a record with several keys."""
NUMBER_BYTES = 30


class JournalPhase(Enum):
    WAITING = "waiting for a chunk"
    WRITING = "writing"
    DRAINING = "full; waiting for what is under way"


class JournalAppend(msgspec.Struct, frozen=True):
    """A batch to send to every member of the chunk's write set."""

    writer: ChunkWriter
    chunk: ChunkId
    offset: int
    header: bytes
    body: bytes
    crc: int


class CommittedBatch(msgspec.Struct, frozen=True):
    """A batch that is durable on every member and ready to be applied."""

    batch: JournalBatch
    tokens: tuple[object, ...]
    chunk: ChunkId
    offset: int


class _PlacedBatch(msgspec.Struct):
    batch: JournalBatch
    tokens: tuple[object, ...]
    offset: int
    end: int


class Journal:
    def __init__(
        self,
        session: SessionId,
        next_sequence: int,
        to_seal: dict[ChunkId, int],
        *,
        moved: tuple[tuple[ChunkId, int, DiskId], ...] = (),
        batch_bytes_max: int = JOURNAL_BATCH_BYTES_MAX,
        batches_in_flight: int = JOURNAL_BATCHES_IN_FLIGHT,
    ) -> None:
        """Create the journal.

        The first batch seals the chunks in `to_seal` at the lengths from the takeover, and records the
        fragments that the takeover has `moved`.
        """
        self.phase = JournalPhase.WAITING
        self.is_fenced = False  # A member has seen a later epoch, so no append can succeed.
        self.waiting_bytes = 0
        self.written_bytes = self.written_records = 0  # Totals over all chunks, which a replay reads.
        self.chunk: ChunkId | None = None
        self.writer: ChunkWriter | None = None
        self._batch_bytes_max, self._batches_in_flight = batch_bytes_max, batches_in_flight
        self._to_seal = dict(to_seal)
        self._moved = moved
        self.session = session
        self._next_sequence = next_sequence
        self._next_request = 0
        self._added: deque[tuple[JournalRecord, bytes | memoryview | None, object, int]] = deque()
        self._deferred: deque[tuple[JournalRecord, bytes | memoryview | None, object, int]] = deque()
        self._unplaced: deque[tuple[JournalBatch, tuple[object, ...]]] = deque()
        self._placed: deque[_PlacedBatch] = deque()

    # --- queueing records

    def own_request(self) -> RequestId:
        """Return a new request ID for a record that the owner itself writes."""
        self._next_request += 1
        return RequestId(self.session, self._next_request)

    def add(self, record: JournalRecord, value: bytes | memoryview | None, token: object) -> None:
        """Queue a record.

        `token` is returned with its batch, and `value` is copied when the batch is formed.
        """
        cost = _cost(record, value)
        self._added.append((record, value, token, cost))
        self.waiting_bytes += cost

    def defer_queued(self) -> None:
        """Set the queued records aside until a chunk is started, so that they do not require one."""
        assert self.chunk is None
        self._deferred, self._added, self.waiting_bytes = self._added, deque(), 0

    @property
    def is_idle(self) -> bool:
        """Whether no record is waiting or in flight."""
        return not (self._added or self._unplaced or self._placed)

    @property
    def is_due(self) -> bool:
        """Whether records are waiting to be sent or the journal needs a new chunk."""
        return bool(self._added or self._unplaced) or self.phase is JournalPhase.WAITING

    def referenced_chunks(self) -> frozenset[ChunkId]:
        """Return the chunks that records refer to which have not been applied yet."""
        waiting = [record for record, *_ in self._added]
        for batch in (*(batch for batch, _ in self._unplaced), *(placed.batch for placed in self._placed)):
            waiting += batch.records
        return frozenset(extent.chunk for record in waiting for extent in _extents_of(record))

    # --- chunks

    def chunk_list_with(
        self, journal: tuple[JournalChunk, ...], chunk: ChunkId, disks: tuple[DiskId, ...]
    ) -> tuple[JournalChunk, ...]:
        """Return the journal list for the control plane, with the last chunk sealed and `chunk` open.

        Any other open chunk is omitted. It stems from a commit with an unknown outcome and was never written.
        """
        return (*self.sealed_chunk_list(journal), JournalChunk(chunk, disks, OPEN))

    def sealed_chunk_list(self, journal: tuple[JournalChunk, ...]) -> tuple[JournalChunk, ...]:
        """Return the journal list with the last chunk sealed, and without empty or open chunks."""
        updated = [
            JournalChunk(entry.chunk, entry.disks, self.sealed_length) if entry.chunk == self.chunk else entry
            for entry in journal
        ]
        return tuple(entry for entry in updated if entry.length > 0)

    def start_chunk(
        self, chunk: ChunkId, placement: Placement, capacity: int, note: ControlCopyRecord | None = None
    ) -> None:
        """Continue in `chunk`, which the control plane already lists as the journal's last chunk.

        `note` is a copy of the volume's record in the control plane.
        """
        assert self.phase is JournalPhase.WAITING
        opening: list[tuple[JournalRecord, bytes | memoryview | None]] = [
            (ChunkOpenedRecord(self.own_request(), 0, chunk, placement, capacity, "journal"), None)
        ]
        opening += [(note, None)] if note is not None else []
        opening += [(PlacedRecord(self._moved), None)] if self._moved else []
        opening += [(ChunkSealedRecord(sealed, length), None) for sealed, length in self._to_seal.items()]
        self._unplaced.appendleft((build_batch(0, opening), (None,) * len(opening)))
        self.waiting_bytes += sum(cost for *_, cost in self._deferred)
        self._added.extendleft(reversed(self._deferred))
        self._deferred.clear()
        self.chunk = chunk
        self.writer = ChunkWriter(chunk, chunk.epoch, placement, capacity)
        self.phase = JournalPhase.WRITING

    def refuse_puts(self) -> list[object]:
        """Remove the queued puts because the store is full, and return their tokens.

        Call this directly after `start_chunk`. The control plane then has the previous chunk's length, so
        partially replicated puts are never replayed.
        """
        assert not self._placed
        refused: list[object] = []
        added, self._added = self._added, deque()
        for entry in added:
            record, _, token, cost = entry
            if adds_data(record):
                self.waiting_bytes -= cost
                refused.append(token)
            else:
                self._added.append(entry)
        unplaced, self._unplaced = self._unplaced, deque()
        for batch, tokens in unplaced:
            remaining = [i for i, record in enumerate(batch.records) if not adds_data(record)]
            refused += [token for i, token in enumerate(tokens) if i not in remaining]
            if remaining:  # None of the remaining records has a value.
                records = [(batch.records[i], None) for i in remaining]
                self._unplaced.append((build_batch(0, records), tuple(tokens[i] for i in remaining)))
        return refused

    def end_if_idle(self) -> ChunkWriter | None:
        """End the current chunk if no record is waiting or in flight, and return its writer."""
        return self.end() if self.is_idle else None

    def end(self) -> ChunkWriter | None:
        """End the current chunk, if any, after its last committed batch, and return its writer."""
        if self.phase is JournalPhase.WAITING:
            return None
        self._end_chunk()
        return self.writer

    def _end_chunk(self) -> None:
        """Stop using the current chunk and requeue its uncommitted batches for the next one."""
        assert self.writer is not None
        assert self.chunk is not None
        self._unplaced.extendleft((placed.batch, placed.tokens) for placed in reversed(self._placed))
        if self._placed:
            self._next_sequence = self._placed[0].batch.base_sequence
        self._placed.clear()
        if self.sealed_length:
            self._to_seal[self.chunk] = self.sealed_length
        else:
            self._unplaced.popleft()  # Discard the opening batch: the volume never learns of this chunk.
        self.phase = JournalPhase.WAITING

    @property
    def sealed_length(self) -> int:
        """The final length of `chunk`, valid in the WAITING phase."""
        return 0 if self.writer is None else self.writer.acknowledged

    # --- appends

    def next_append(self, now: float) -> JournalAppend | None:
        """Return the next batch to send, or None if none can be sent now."""
        if self.phase is not JournalPhase.WRITING or len(self._placed) >= self._batches_in_flight:
            return None
        if not self._unplaced:
            if not self._added:
                return None
            self._unplaced.append(self._form_batch())
        assert self.writer is not None
        assert self.chunk is not None
        batch, tokens = self._unplaced[0]
        try:
            offset = self.writer.reserve(batch.length, now)
        except FragmentFull:
            self.phase = JournalPhase.DRAINING
            if not self._placed:
                self._end_chunk()
            return None
        self._unplaced.popleft()
        batch = replace(batch, base_sequence=self._next_sequence)
        self._next_sequence = sequences_of(batch.base_sequence, batch.records)[-1] + 1
        self._placed.append(_PlacedBatch(batch, tokens, offset, offset + batch.length))
        header = encode_header(batch, self.chunk, offset, self.session)
        return JournalAppend(
            self.writer, self.chunk, offset, header, batch.body, crc32c(batch.body, crc32c(header))
        )

    def _form_batch(self) -> tuple[JournalBatch, tuple[object, ...]]:
        """Take waiting records up to the batch limits; return the batch and their tokens."""
        entries: list[tuple[JournalRecord, bytes | memoryview | None]] = []
        tokens: list[object] = []
        size = work = 0
        while self._added and work < BATCH_RECORDS_MAX:
            record, value, token, cost = self._added[0]
            if entries and size + cost > self._batch_bytes_max:
                break
            self._added.popleft()
            self.waiting_bytes -= cost
            size += cost
            work += replay_cost(record)
            entries.append((record, value))
            tokens.append(token)
        return build_batch(0, entries), tuple(tokens)

    # --- acknowledgments and failures

    def on_ack(self, writer: ChunkWriter, shard_index: int, length: int) -> list[CommittedBatch]:
        """Record that a member has stored `length` bytes, and return the newly committed batches."""
        if writer is not self.writer or self.phase is JournalPhase.WAITING:
            return []  # The acknowledgment is for an earlier chunk.
        writer.on_ack(shard_index, length)
        acknowledged = writer.acknowledged
        committed: list[CommittedBatch] = []
        while self._placed and self._placed[0].end <= acknowledged:
            placed = self._placed.popleft()
            if placed.offset == 0:
                self._to_seal.clear()  # The opening batch has recorded these seals.
                self._moved = ()
            self.written_bytes += placed.batch.length
            self.written_records += total_replay_cost(placed.batch.records)
            committed.append(CommittedBatch(placed.batch, placed.tokens, writer.chunk, placed.offset))
        if self.phase is JournalPhase.DRAINING and not self._placed:
            self._end_chunk()
        return committed

    def on_failure(self, writer: ChunkWriter, shard_index: int, error: BlockStoreError) -> bool:
        """Handle a member's failure, and return True if it ended the current chunk."""
        if writer is not self.writer or self.phase is JournalPhase.WAITING:
            return False
        self.is_fenced = self.is_fenced or isinstance(error, StaleEpoch)
        writer.on_failure(shard_index)
        self._end_chunk()
        return True


def _extents_of(record: JournalRecord) -> Iterable[Extent]:
    """Return the extents that the record refers to, excluding its inline value."""
    if isinstance(record, PutRecord):
        return record.extents
    if isinstance(record, KEY_WRITE_RECORDS):
        return [extent for change in record.changes for extent in change.extents]
    if isinstance(record, ChangeRecord):
        return [extent for mutation in record.mutations for extent in mutation.extents]
    if isinstance(record, MovedRecord):
        return [extent for _, _, extents in record.moves for extent in extents]
    return ()


def _cost(record: JournalRecord, value: bytes | memoryview | None) -> int:
    """Return the record's memory use in the queue, which also bounds its size in a batch."""
    cost = RECORD_BYTES if value is None else RECORD_BYTES + len(value)
    if isinstance(record, PutRecord):
        cost += len(record.key) + len(record.meta) + EXTENT_BYTES * len(record.extents)
    elif isinstance(record, DeleteRecord):
        cost += len(record.key)
    elif isinstance(record, MovedRecord):
        cost += sum(len(key) + EXTENT_BYTES * (1 + len(extents)) for key, _, extents in record.moves)
    elif isinstance(record, KEY_WRITE_RECORDS):
        cost += sum(len(key) + KEY_BYTES for key, _ in record.conditions)
        cost += sum(
            len(change.key) + len(change.meta or b"") + KEY_BYTES + EXTENT_BYTES * len(change.extents)
            for change in record.changes
        )
    elif isinstance(record, ChangeRecord):
        cost += sum(len(key) + KEY_BYTES for key in condition_keys(record.conditions, record.bounds))
        cost += sum(
            len(change.key) + len(change.source) + len(change.meta or b"") + 2 * KEY_BYTES
            + EXTENT_BYTES * len(change.extents) + NUMBER_BYTES * len(change.numbers)
            for change in record.mutations
        )  # fmt: skip
    elif isinstance(record, JoinRecord):
        cost += len(record.meta) + sum(len(key) + KEY_BYTES for key in (record.key, *record.deletes))
        cost += sum(len(key) + KEY_BYTES for key, _ in (*record.sources, *record.conditions))
    elif isinstance(record, RestoreRecord):
        cost += sum(len(key) + KEY_BYTES for key in (*record.keys, *record.targets))
    elif isinstance(record, UndoSweptRecord):
        cost += sum(len(key) + KEY_BYTES for key in record.keys)
        cost += KEY_BYTES * (len(record.swept) + len(record.unwatched))
    elif isinstance(record, CommandsClosedRecord):
        cost += KEY_BYTES * len(record.commands)
    elif isinstance(record, CommandRecord):
        cost += len(record.text.encode()) + len(record.user)
    elif isinstance(record, VersionsRecord):
        cost += sum(len(step.key) + len(step.successor) + len(step.meta) + KEY_BYTES for step in record.steps)
        cost += sum(len(key) + KEY_BYTES for key, _ in record.conditions)
    return cost
