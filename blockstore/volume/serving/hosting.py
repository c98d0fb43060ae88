"""Tracking of the volumes assigned to this node and the epochs that it has claimed.

The module performs no I/O. Every owner starts by committing the next epoch, whether it follows an assignment,
a process restart or an owner failure. An epoch therefore belongs to exactly one owner instance, and its chunk
IDs have never been used before (DESIGN invariant 4).
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from blockstore.codec.files.control_record import VolumeRecord
from blockstore.ids import NodeId, VolumeId

FIRST_OWNER_EPOCH = 2
"""A volume is created in epoch 1, and each owner claims a new one."""


class HostedVolumes:
    """The set of running owners. An owner stops when its volume has an epoch that `owned` does not list."""

    def __init__(self, me: NodeId) -> None:
        self.owned: dict[VolumeId, tuple[int, int]] = {}  # The assigned and the claimed epoch.
        self._me = me

    def reconcile(
        self, assigned: Iterable[VolumeRecord], among: Iterable[VolumeId] | None = None
    ) -> tuple[list[VolumeId], list[VolumeId]]:
        """Return the volumes whose owners must stop and start, given the records assigned to this node.

        With `among`, only those volumes are considered, and `assigned` needs no others.
        """
        records = {record.volume: record for record in assigned}
        owned = self.owned if among is None else {v: self.owned[v] for v in among if v in self.owned}
        to_stop = [
            volume
            for volume, epochs in owned.items()
            if volume not in records or records[volume].epoch not in epochs
        ]
        for volume in to_stop:
            del self.owned[volume]
        to_start = [volume for volume in records if volume not in self.owned]
        for volume in to_start:
            self.owned[volume] = (records[volume].epoch, 0)
        return to_stop, to_start

    def claim(self, record: VolumeRecord | None) -> VolumeRecord | None:
        """Return the record to commit by compare-and-set before a new owner starts here.

        Return None if the volume is no longer assigned to this node.
        """
        if record is None or record.owner != self._me:
            return None
        self.owned[record.volume] = (record.epoch, record.epoch + 1)
        return msgspec.structs.replace(record, epoch=record.epoch + 1)

    def forget(self, volume: VolumeId) -> None:
        """Remove a volume whose owner has stopped."""
        self.owned.pop(volume, None)
