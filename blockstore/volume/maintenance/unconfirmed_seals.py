"""Checking the members that were silent when a takeover sealed a journal chunk at a recovered length.

The volume's record lists these members. Until one has been listed, its fragment is neither sealed, rebuilt
nor deleted. If it then proves to hold acknowledged writes beyond the seal, the entry stays, and status
reports it until the operator discards the fragment.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import replace

from blockstore.codec.files.control_record import UnconfirmedSeal
from blockstore.codec.messages import FragmentState
from blockstore.errors import kind_words
from blockstore.ids import ChunkId, DiskId
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.journal.tail import count_lost_bytes

log = logging.getLogger("blockstore.volume")


class UnconfirmedSeals:
    def __init__(self, context: OwnerContext) -> None:
        self._control, self._control_record = context.services.control, context.control_record
        self._discarded: set[UnconfirmedSeal] = set()

    def chunks_on(self, disk: DiskId) -> frozenset[ChunkId]:
        """Return the chunks whose fragments on the disk have yet to be checked."""
        seals = self._control_record.current().unconfirmed
        return frozenset(seal.chunk for seal in seals if seal.disk == disk and not seal.lost_bytes)

    async def check(
        self, disk: DiskId, chunks: Iterable[ChunkId], listed: Mapping[ChunkId, FragmentState]
    ) -> None:
        """Confirm or dispute the seals of `chunks`, given the fragments that the disk has listed."""
        record, checked = self._control_record.current(), frozenset(chunks)
        lost_bytes = {
            seal: count_lost_bytes(seal, listed.get(seal.chunk))
            for seal in record.unconfirmed
            if seal.disk == disk and seal.chunk in checked
        }
        await self._control_record.change_unconfirmed(
            lambda seals: tuple(
                replace(seal, lost_bytes=lost_bytes.get(seal, seal.lost_bytes))
                for seal in seals
                if lost_bytes.get(seal) != 0
            )
        )
        if any(lost_bytes.values()):
            text = (
                f"Disk {disk} holds acknowledged writes to {kind_words(record.kind)} {record.name!r} that "
                "the volume no longer has."
            )
            log.warning("writes_lost volume=%d text=%r", record.volume, text)
            self._control.event("writes-lost", text)

    def discard(self) -> bool:
        """Mark the fragments that hold lost writes for `release`. Return False if there are none."""
        disputed = [seal for seal in self._control_record.current().unconfirmed if seal.lost_bytes]
        self._discarded.update(disputed)
        return bool(disputed or self._discarded)

    async def release(self, on_released: Callable[[DiskId], None]) -> None:
        """Remove the entries that the operator has discarded, and those of disks that were removed."""
        released = [
            seal
            for seal in self._control_record.current().unconfirmed
            if seal in self._discarded or self._control.views.disk(seal.disk) is None
        ]
        if released:
            await self._control_record.change_unconfirmed(
                lambda seals: tuple(seal for seal in seals if seal not in released)
            )
        for seal in released:
            on_released(seal.disk)
