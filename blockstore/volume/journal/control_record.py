"""Compare-and-set updates of a volume's control plane record, valid while the owner's epoch is current."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import msgspec
import trio

from blockstore.codec.files.control_record import (
    AuditRecord,
    JournalChunk,
    Transaction,
    UnconfirmedSeal,
    VolumeRecord,
    encode_record,
)
from blockstore.codec.files.journal_record import ControlCopyRecord
from blockstore.codec.messages import Compare
from blockstore.config import CHECKPOINT_JOURNAL_CHUNKS, OPERATION_SECONDS, VOLUME_RECORD_BYTES_MAX
from blockstore.control.service import ControlPlane
from blockstore.control.state.audit_trail import with_events
from blockstore.control.state.views import volume_key
from blockstore.errors import TransactionConflict
from blockstore.ids import ChunkId, DiskId, RequestId, SessionId
from blockstore.volume.chunks.node_services import OwnerServices

JournalList = tuple[JournalChunk, ...]
SealList = tuple[UnconfirmedSeal, ...]

CONFLICT_SECONDS = 0.02
"""Maximum wait for a control plane update before a conflicting change is retried."""


class Deposed(Exception):
    """The volume has a new owner or was deleted. This owner stops, and no data is lost."""


class JournalTooLong(Deposed):
    """The control plane record may not have space for another journal chunk.

    The owner stops. Its successor, which may run on the same node, starts with a checkpoint
    (`ControlRecordWriter.hold_journal`).
    """


async def wait_for_catch_up(control: ControlPlane, revision: int) -> None:
    """Wait briefly after a conflict for the local control plane replica to catch up with the leader."""
    with trio.move_on_after(CONFLICT_SECONDS):
        await control.changed(revision)


class ControlRecordWriter:
    """The writer of a volume's control plane record.

    Changes are serialized, so that a journal switch and a checkpoint cannot overwrite each other.
    """

    def __init__(self, world: OwnerServices, record: VolumeRecord, session: SessionId) -> None:
        self._services = world
        self._record = record
        self._session = session
        self._n_requests = 0
        self._lock = trio.Lock()
        self._noted = frozenset[ChunkId]()
        self._held_journal: JournalList | None = None
        self.before_root: Callable[[], Awaitable[None]] | None = None
        """Awaited before a new root is committed, after which earlier records are never replayed."""

    def current(self) -> VolumeRecord:
        """Return the record from the local replica. Raise Deposed if the ownership has changed."""
        record = self._services.control.views.volume(self._record.volume)
        if record is None or (record.epoch, record.owner) != (self._record.epoch, self._services.me):
            raise Deposed
        return record

    @property
    def n_journal_chunks(self) -> int:
        return len(self.current().journal)

    @property
    def is_long(self) -> bool:
        """Whether the record lists so many journal chunks that another one might not fit."""
        current = self.current()
        n_chunks = len(current.journal)
        return n_chunks > CHECKPOINT_JOURNAL_CHUNKS and len(encode_record(current)) > VOLUME_RECORD_BYTES_MAX

    def hold_journal(self) -> None:
        """Defer journal changes until the next root is committed.

        Until then, nothing in the new chunks may be exposed to clients, because the next owner would not find
        it.
        """
        self._held_journal = self.current().journal

    @property
    def holds_journal(self) -> bool:
        """Whether changes to the journal list are kept in memory until the next root is committed."""
        return self._held_journal is not None

    def note(self) -> ControlCopyRecord:
        """Return a copy of the control plane's records for the journal.

        The caller must add it immediately, before any record that drops a chunk. Everything that the newest
        durable copy refers to then still exists (docs/design/recovery.md).
        """
        current = self.current()
        clone = self._services.control.views.clone(current.volume)
        self._noted = frozenset(entry.chunk for entry in current.journal)
        guard = self._services.control.views.guard(current.volume)
        return ControlCopyRecord(
            encode_record(current), b"" if clone is None else encode_record(clone), guard
        )

    def journal_chunks(self) -> frozenset[ChunkId]:
        """Return the journal chunks listed in the control plane or in the last `note`."""
        return self._noted.union(entry.chunk for entry in self.current().journal)

    def retains(self, disk: DiskId, chunk: ChunkId) -> bool:
        """Return True if the fragment must stay unchanged, because it may hold writes beyond its seal."""
        return any((seal.disk, seal.chunk) == (disk, chunk) for seal in self.current().unconfirmed)

    async def change(
        self,
        *,
        journal: Callable[[JournalList], JournalList] | None = None,
        root: bytes | None = None,
        unconfirmed: SealList = (),
        events: Sequence[AuditRecord] = (),
    ) -> None:
        """Commit a change of the journal list or root, and add the `unconfirmed` seals and audit `events`.

        Raises:
            Deposed: The ownership has changed.
            BlockStoreError: The control plane transaction failed.
        """

        def update(current: VolumeRecord) -> VolumeRecord:
            base_journal = current.journal if self._held_journal is None else self._held_journal
            return msgspec.structs.replace(
                current,
                root=current.root if root is None else root,
                journal=base_journal if journal is None else journal(base_journal),
                unconfirmed=tuple(dict.fromkeys((*current.unconfirmed, *unconfirmed))),
            )

        if root is not None and self.before_root is not None:
            await self.before_root()
        deadline = self._services.clock.now() + OPERATION_SECONDS
        async with self._lock:
            if self._held_journal is not None and root is None:
                self._held_journal = self._held_journal if journal is None else journal(self._held_journal)
                return
            await self._commit(update, deadline, events)
            self._held_journal = None

    async def change_unconfirmed(self, change: Callable[[SealList], SealList]) -> None:
        """Commit a change of the unconfirmed seals, even while the journal is held."""
        deadline = self._services.clock.now() + OPERATION_SECONDS
        async with self._lock:
            await self._commit(
                lambda current: msgspec.structs.replace(current, unconfirmed=change(current.unconfirmed)),
                deadline,
            )

    async def _commit(
        self,
        update: Callable[[VolumeRecord], VolumeRecord],
        deadline: float,
        events: Sequence[AuditRecord] = (),
    ) -> None:
        """Replace the record with the result of `update`, retrying after conflicts."""
        key = volume_key(self._record.volume)
        while True:
            revision = self._services.control.revision
            updated = update(self.current())
            self._n_requests += 1
            change = Transaction(
                RequestId(self._session, self._n_requests),
                (Compare(key, self._services.control.views.modified(key)),),
                ((key, encode_record(updated)),),
                (),
            )
            if events:
                change = with_events(self._services.control.views, change, events)
            try:
                await self._services.control.transact(
                    change.compares, change.puts, change.deletes, request=change.request, deadline=deadline
                )
            except TransactionConflict:
                await wait_for_catch_up(self._services.control, revision)
                continue
            return
