"""When and how a node records the floors of its volumes' open journal chunks (invariant 20).

A *floor* is a length that every member had synced before it was proposed. No crash can leave an intact member
below it, and a lost commit leaves a lower floor, which is still true. This module is pure;
`floors_driver.py` commits the transactions.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from blockstore.chunk.writer import ChunkWriter
from blockstore.codec.files.control_record import JournalFloorRecord, Transaction
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, floor_key, volume_key
from blockstore.ids import RequestId, VolumeId
from blockstore.volume.chunks.entry import OPEN

FLOOR_ROUND_SECONDS = 1.0
"""The pause before each round, in which a node records all floors that are due."""
FLOOR_REST_SECONDS = 8.5
"""How long a volume is not due after its floor was recorded.

With one round and two commits, each of which a learner may see two heartbeats late, this makes ten seconds.
"""
FLOORS_PER_COMMIT = 200
"""A floor takes about 100 bytes of a transaction."""


class FloorSchedule:
    """The journals that have grown since their floors were recorded."""

    def __init__(self) -> None:
        self.grown: dict[VolumeId, ChunkWriter] = {}
        self._rests_until: dict[VolumeId, float] = {}

    def find_due(self, now: float) -> list[VolumeId]:
        """Return the volumes whose floors belong in a round at `now`."""
        self._rests_until = {volume: until for volume, until in self._rests_until.items() if until > now}
        return [volume for volume in self.grown if volume not in self._rests_until]

    def find_floors(self, volumes: Iterable[VolumeId]) -> list[JournalFloorRecord]:
        """Return the current floors of those volumes that have grown."""
        writers = (self.grown[volume] for volume in volumes if volume in self.grown)
        return [JournalFloorRecord(writer.chunk, writer.acknowledged) for writer in writers]

    def on_recorded(self, floors: Iterable[JournalFloorRecord], now: float) -> None:
        """Let the volumes rest, and forget those that have not grown meanwhile."""
        for floor in floors:
            volume = floor.chunk.volume
            self._rests_until[volume] = now + FLOOR_REST_SECONDS
            if self.find_floors([volume]) == [floor]:
                del self.grown[volume]


def plan_floors(views: Views, floors: Sequence[JournalFloorRecord], request: RequestId) -> Transaction | None:
    """Return the transaction that raises the floors of open chunks, or None if there is nothing to raise.

    It changes no volume's record, so it never makes an owner's switch of chunks conflict.
    """
    builder = TransactionBuilder(views)
    for floor in floors:
        volume = floor.chunk.volume
        record, recorded = views.volume(volume), views.floor(volume)
        journal = () if record is None else record.journal
        is_open = any((entry.chunk, entry.length) == (floor.chunk, OPEN) for entry in journal)
        if is_open and (recorded is None or recorded.chunk != floor.chunk or recorded.length < floor.length):
            builder.rely_on(volume_key(volume))
            builder.put(floor_key(volume), floor)
    transaction = builder.finish(request)
    return transaction if transaction.puts else None
