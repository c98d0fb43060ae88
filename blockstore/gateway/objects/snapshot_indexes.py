"""The indexes of heavily read snapshots, with which a gateway reads without the bucket's owner.

All callers share an index, so a request must be authorized before it gets here. An index does not notice that
its snapshot was deleted. It is therefore used only under a name that the owner has confirmed within
`CONFIRMED_SECONDS`. All other names are resolved by the owner for every request.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import trio

from blockstore.bounded_cache import BoundedDict
from blockstore.client.acting_key import acting_for
from blockstore.client.history import choose_snapshot, fetch_snapshots
from blockstore.client.reads.index_fetch import fetch_snapshot_index
from blockstore.client.reads.snapshot_reader import CachedSnapshotReader
from blockstore.client.session import VolumeSession
from blockstore.codec.messages import SnapshotRecord
from blockstore.errors import BlockStoreError, NoSpace, NotFound
from blockstore.gateway.objects.snapshot_times import name_by_time
from blockstore.ids import GiB, VolumeId

log = logging.getLogger("blockstore.gateway")

CONFIRMED_SECONDS = 1.0
READS_MIN = 200
KEYS_PER_READ = 50
"""A large snapshot needs one read per this many keys, so that a few reads cannot cause a long listing."""
PAUSE_SECONDS = 60.0
"""After this time without a read, a snapshot's count starts again, and its index yields to another one."""
IDLE_SECONDS = 900.0
RETRY_SECONDS = 60.0
"""The delay after a failed fetch. It doubles with each further failure, up to `RETRY_SECONDS_MAX`."""
RETRY_SECONDS_MAX = 3_600.0
INDEXES_MAX = 16
TOTAL_BYTES_MAX = 1 * GiB
"""The size limit of all indexes together, including those being fetched."""
COUNTED_SNAPSHOTS_MAX = 1_000


class _SnapshotIdentity(NamedTuple):
    volume: VolumeId
    sequence: int
    created: float  # A restored store may reuse a sequence.


@dataclass(slots=True)
class _ReadDemand:
    n_reads: int = 0
    last_read: float = -math.inf
    retry_at: float = -math.inf
    retry_seconds: float = 0.0


@dataclass(slots=True)
class _IndexSlot:
    identity: _SnapshotIdentity
    last_read: float
    reader: CachedSnapshotReader | None = None  # None until the index has arrived
    size_bytes: int = 0
    names: frozenset[str] = frozenset()
    time_name: str | None = None  # from `name_by_time`
    confirmed: float = -math.inf  # when the request that returned `names` was sent
    confirming: trio.Event | None = None
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class SnapshotIndexes:
    """The indexes of one worker. Each has a task in `background`, which fetches and finally releases it."""

    def __init__(self, background: trio.Nursery) -> None:
        self._background = background
        self._slots: dict[_SnapshotIdentity, _IndexSlot] = {}
        self._demand = BoundedDict[_SnapshotIdentity, _ReadDemand](COUNTED_SNAPSHOTS_MAX)

    async def resolve(
        self, session: VolumeSession, name: str, *, by_time: bool = False
    ) -> tuple[int, CachedSnapshotReader | None]:
        """Count a read of a snapshot. Return its sequence, and its reader if it has an index.

        With `by_time`, `name` must come from `name_by_time`.

        Raises:
            NotFound: The snapshot or the bucket does not exist.
        """
        now = trio.current_time()
        slot = self._find_slot(session.volume, name, by_time)
        if slot is not None and slot.confirming is not None:
            await slot.confirming.wait()  # Wait only once, so that timeouts do not add up in an outage.
            slot = self._find_slot(session.volume, name, by_time)
        if slot is None or now >= slot.confirmed + CONFIRMED_SECONDS:
            records = await self._fetch_records(session, slot)
            record = choose_snapshot(session.name, name_by_time(records) if by_time else records, name)
            slot = self._slots.get(_identify(session.volume, record))
            if slot is None:
                if by_time:  # The index is fetched under the real name.
                    record = next(real for real in records if real.sequence == record.sequence)
                self._count_read(session, record)
                return record.sequence, None
        slot.last_read = now
        return slot.identity.sequence, slot.reader

    def _find_slot(self, volume: VolumeId, name: str, by_time: bool) -> _IndexSlot | None:
        for slot in self._slots.values():
            has_name = name == slot.time_name if by_time else name in slot.names
            if slot.identity.volume == volume and has_name and slot.reader is not None:
                return slot
        return None

    async def _fetch_records(self, session: VolumeSession, slot: _IndexSlot | None) -> list[SnapshotRecord]:
        """List the bucket's snapshots and update its slots. Other reads of `slot` wait for the result."""
        sent, done = trio.current_time(), trio.Event()
        if slot is not None:
            slot.confirming = done
        try:
            records = await fetch_snapshots(session, None)
        except NotFound:
            self._confirm(session.volume, (), sent)
            raise
        finally:
            done.set()
            if slot is not None and slot.confirming is done:
                slot.confirming = None
        self._confirm(session.volume, records, sent)
        return records

    def _confirm(self, volume: VolumeId, records: Sequence[SnapshotRecord], sent: float) -> None:
        """Record the current names of a bucket's indexed snapshots, and drop those that have none."""
        times: dict[int, str] = {}
        for identity, slot in list(self._slots.items()):
            if identity.volume == volume and sent >= slot.confirmed:
                names = frozenset(record.name for record in records if _identify(volume, record) == identity)
                times = times or {record.sequence: record.name for record in name_by_time(records)}
                slot.names, slot.time_name, slot.confirmed = names, times.get(identity.sequence), sent
                if not names:
                    self._drop(slot)

    def _count_read(self, session: VolumeSession, record: SnapshotRecord) -> None:
        """Start fetching the index if the snapshot has been read often enough."""
        now, identity = trio.current_time(), _identify(session.volume, record)
        demand = self._demand.get(identity) or _ReadDemand()
        self._demand.keep(identity, demand)
        demand.n_reads = demand.n_reads + 1 if now < demand.last_read + PAUSE_SECONDS else 1
        demand.last_read = now
        if demand.n_reads < max(READS_MIN, record.keys // KEYS_PER_READ) or now < demand.retry_at:
            return
        if len(self._slots) < INDEXES_MAX or self._evict():
            demand.n_reads = 0
            slot = self._slots[identity] = _IndexSlot(identity, now)
            self._background.start_soon(self._maintain, session, record, slot, demand)

    async def _maintain(
        self, session: VolumeSession, record: SnapshotRecord, slot: _IndexSlot, demand: _ReadDemand
    ) -> None:
        """Fetch an index, and again whenever it is stale, until it is idle or dropped."""
        try:
            with slot.scope, acting_for(""):
                while True:
                    is_stale = await self._fetch_index(session, record, slot)
                    demand.retry_seconds = 0.0
                    while not is_stale.is_set():
                        if trio.current_time() >= slot.last_read + IDLE_SECONDS:
                            return
                        with trio.move_on_at(slot.last_read + IDLE_SECONDS):
                            await is_stale.wait()
        except BlockStoreError as error:
            log.warning(
                "snapshot_index_failed bucket=%s snapshot=%s why=%r", session.name, record.name, str(error)
            )
            demand.retry_seconds = min(RETRY_SECONDS_MAX, 2 * demand.retry_seconds or RETRY_SECONDS)
            demand.retry_at = trio.current_time() + demand.retry_seconds
        finally:
            self._drop(slot)

    async def _fetch_index(
        self, session: VolumeSession, record: SnapshotRecord, slot: _IndexSlot
    ) -> trio.Event:
        """Give the slot a new index, and return the event that reports it as stale.

        Unlike `refetch_index`, this counts a replacement against the size limit and releases the old index.
        """
        reserve = partial(self._reserve, slot, slot.size_bytes)
        index = await fetch_snapshot_index(
            session, record, b"", None, None, None, may_spill=True, on_size=reserve
        )
        self._reserve(slot, 0, index.image.nbytes)
        is_stale = trio.Event()
        slot.reader = CachedSnapshotReader(session, index, is_stale.set)
        # The pages were requested by sequence alone, so the owner must confirm the identity again.
        slot.confirmed = -math.inf
        log.info(
            "snapshot_index_loaded bucket=%s snapshot=%s bytes=%d", session.name, record.name, slot.size_bytes
        )
        return is_stale

    def _reserve(self, slot: _IndexSlot, old_bytes: int, new_bytes: int) -> None:
        """Account for a slot's old and new index, or raise `NoSpace` if they do not fit."""
        slot.size_bytes = old_bytes + new_bytes
        while sum(other.size_bytes for other in self._slots.values()) > TOTAL_BYTES_MAX:
            if slot.size_bytes > TOTAL_BYTES_MAX or not self._evict():
                raise NoSpace("The snapshot indexes of this worker have reached their size limit.")

    def _evict(self) -> bool:
        """Drop the least recently read index. Return False if all are in use, which prevents thrashing."""
        slot = min(self._slots.values(), key=lambda slot: slot.last_read)
        if trio.current_time() < slot.last_read + PAUSE_SECONDS:
            return False
        self._drop(slot)
        return True

    def _drop(self, slot: _IndexSlot) -> None:
        if self._slots.get(slot.identity) is slot:
            del self._slots[slot.identity]
        slot.reader = None
        slot.scope.cancel()


def _identify(volume: VolumeId, record: SnapshotRecord) -> _SnapshotIdentity:
    return _SnapshotIdentity(volume, record.sequence, record.created)
