"""The block devices of a space seed: writes, discards, snapshots, rollbacks and takeovers.

Each write has a tag, from which the content of its blocks follows. Tag 0 stands for zeros. A block may show
its last acknowledged tag or any later one.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Sequence
from contextlib import suppress

import trio

from blockstore.aio import BlockDevice, DeviceSnapshot
from blockstore.errors import NotFound, TakenOver
from blockstore.models.block import BLOCK_BYTES
from tests.support.simulation.space.plan import VolumePlan
from tests.support.simulation.space.scale import BLOCKS_PER_SPAN, SPAN_BYTES
from tests.support.simulation.space.volume import FilledVolume, SpaceClients

OPERATION_MIXES = ((1, 0, 0), (8, 1, 1), (2, 4, 1), (4, 2, 4), (6, 1, 0))
"""The weights of small writes, writes of entire spans, and discards."""
TAKEOVER_SHARE = 0.002


def _content(number: int, tag: int) -> bytes:
    return struct.pack("<II", number, tag) * (BLOCK_BYTES // 8) if tag else bytes(BLOCK_BYTES)


def _blocks_of(span: int) -> range:
    return range(span * BLOCKS_PER_SPAN, (span + 1) * BLOCKS_PER_SPAN)


class FilledDevice(FilledVolume):
    usable_share = 0.7

    def __init__(self, clients: SpaceClients, name: str, plan: VolumePlan) -> None:
        super().__init__(clients, name, plan)
        self._n_spans = int(self.target_bytes * (0.8 if clients.plan.has_snapshots else 1)) // SPAN_BYTES
        self._blocks = range(self._n_spans * BLOCKS_PER_SPAN)
        self._tags = [[0] for _ in self._blocks]
        self._floors = [0 for _ in self._blocks]  # The index of each block's last acknowledged tag.
        self._n_writes = 0
        self._charges = [0] * self._n_spans
        self._busy_spans: set[int] = set()
        self._writer_change = trio.Lock()  # No write begins while it is held.
        self._snapshot: DeviceSnapshot | None = None
        self._snapshot_tags: list[list[int]] = []

    async def load(self, policy: str, rng: random.Random) -> None:
        size = self._n_spans * SPAN_BYTES
        self._writer = await self.clients.store.create_block_device(self.name, size, policy=policy)
        self._reader = await self.clients.second_store.block_device(self.name)
        for start in self._blocks[:: 4 * BLOCKS_PER_SPAN]:
            await self._change(self._blocks[start : start + 4 * BLOCKS_PER_SPAN], rng)
        for _ in range(self._n_spans * self.plan.is_idle):
            await self.write(rng)

    # --- writes

    async def write(self, rng: random.Random) -> None:
        if self._writer_change.locked():
            return
        (kind,) = rng.choices(("small", "span", "discard"), OPERATION_MIXES[self.plan.size_mix])
        start = rng.choice(self._blocks)
        if rng.random() < TAKEOVER_SHARE:
            async with self._writer_change:
                await self._take_over(rng)
        elif kind == "span":
            await self._change(_blocks_of(start // BLOCKS_PER_SPAN), rng)
        else:
            n_blocks = rng.randint(1, BLOCKS_PER_SPAN if kind == "discard" else BLOCKS_PER_SPAN // 2)
            await self._change(self._blocks[start : start + n_blocks], rng, is_discard=kind == "discard")

    async def _change(self, blocks: range, rng: random.Random, *, is_discard: bool = False) -> None:
        spans, writer = {number // BLOCKS_PER_SPAN for number in blocks}, self._writer
        growth = sum(SPAN_BYTES - self._charges[span] for span in spans)
        if spans & self._busy_spans or (growth and not self.may_grow(growth)):
            return
        self._busy_spans |= spans
        self._n_writes += 1
        tag, offset, n_bytes = (
            0 if is_discard else self._n_writes,
            blocks[0] * BLOCK_BYTES,
            len(blocks) * BLOCK_BYTES,
        )
        for number in blocks:
            self._tags[number].append(tag)
        self._charge(*spans)
        with self.clients.attempt_write(
            f"writing tag {tag} to {blocks} of {self.name}", n_bytes * bool(tag), rng
        ):
            try:
                if is_discard:
                    await writer.discard(offset, n_bytes)
                else:
                    await writer.write(offset, b"".join(_content(number, tag) for number in blocks))
            except TakenOver:
                if writer is self._writer and not self._writer_change.locked():
                    raise
            else:
                for number in blocks:
                    self._floors[number] = len(self._tags[number]) - 1
        self._charge(*spans)
        self._busy_spans -= spans

    def _charge(self, *spans: int) -> None:
        """Update `live_bytes`. Discards free space only once they cover half of a span."""
        for span in spans:
            n_blocks = sum(any(self._tags[number][self._floors[number] :]) for number in _blocks_of(span))
            charge = SPAN_BYTES if n_blocks > BLOCKS_PER_SPAN // 2 else n_blocks * BLOCK_BYTES
            self.live_bytes += charge - self._charges[span]
            self._charges[span] = charge

    async def _take_over(self, rng: random.Random) -> None:
        """Open another writer while writes are in flight, and check that the previous one is fenced."""
        clients, previous = self.clients, self._writer
        store = rng.choice((clients.store, clients.second_store))
        self._writer = await clients.insist(
            "a takeover", lambda: store.block_device(self.name, writable=True)
        )
        with clients.attempt("a fenced write"), suppress(TakenOver):
            await previous.write(0, b"\xff" * BLOCK_BYTES)
            clients.watch.accuse(f"the previous writer of {self.name} can still write")
        clients.counts["takeovers of devices"] += 1

    # --- snapshots

    async def change_snapshots(self, rng: random.Random) -> None:
        async with self._writer_change:
            while self._busy_spans:  # noqa: ASYNC110
                await trio.sleep(0.01)
            if self._snapshot is None:
                await self._create_snapshot(f"kept-{rng.getrandbits(32):x}")
                return
            if rng.random() < 0.5:
                await self._roll_back(self._snapshot.name)
            self._snapshot = None
            await self.clients.insist("deleting snapshots", self._delete_snapshots)
            self.live_bytes = sum(self._charges)
            self._charge(*range(self._n_spans))

    def _charge_all_stored(self) -> None:
        """Count every referenced byte, because a snapshot also keeps the overridden parts of bases."""
        if (chunks := self.find_chunks()) is not None:
            self.live_bytes, self._charges = sum(entry.live_bytes for entry in chunks), [0] * self._n_spans

    async def _create_snapshot(self, name: str) -> None:
        self._snapshot_tags = [tags[floor:] for tags, floor in zip(self._tags, self._floors, strict=True)]
        self._charge_all_stored()
        self._snapshot = await self.clients.insist(name, lambda: self._reader.snapshot(name, exist_ok=True))
        self._charge_all_stored()
        self.clients.counts["snapshots"] += 1

    async def _roll_back(self, name: str) -> None:
        floors = [len(tags) for tags in self._tags]
        for tags, restored in zip(self._tags, self._snapshot_tags, strict=True):
            tags.extend(restored)
        self._charge_all_stored()  # The rollback takes a safety snapshot.
        await self.clients.insist(f"a rollback of {self.name}", lambda: self._writer.rollback(name))
        self._floors = floors
        self.clients.counts["rollbacks"] += 1

    async def _delete_snapshots(self) -> None:
        for snapshot in await self._reader.snapshots():
            with suppress(NotFound):
                await self._reader.delete_snapshot(snapshot.name)

    # --- reads

    async def read(self, rng: random.Random) -> None:
        start = rng.choice(self._blocks)
        blocks = self._blocks[start : start + rng.randint(1, 2 * BLOCKS_PER_SPAN)]
        with self.clients.attempt(f"a read of {self.name}"):
            await self._check_current(rng.choice((self._writer, self._reader)), blocks)
            await self._check_snapshot(blocks)

    async def _check_current(self, device: BlockDevice, blocks: range) -> None:
        floors = {number: self._floors[number] for number in blocks}
        data = await device.read(blocks[0] * BLOCK_BYTES, len(blocks) * BLOCK_BYTES)
        self._compare(self.name, blocks, data, [self._tags[number][floors[number] :] for number in blocks])

    async def _check_snapshot(self, blocks: range) -> None:
        if (snapshot := self._snapshot) is None:
            return
        try:
            data = await snapshot.read(blocks[0] * BLOCK_BYTES, len(blocks) * BLOCK_BYTES)
        except NotFound:
            if self._snapshot is snapshot:
                raise
        if self._snapshot is snapshot:  # Otherwise it was deleted during the read.
            self._compare(snapshot.name, blocks, data, self._snapshot_tags[blocks.start : blocks.stop])

    def _compare(self, name: str, blocks: range, data: bytes, allowed: Sequence[list[int]]) -> None:
        self.clients.counts["reads"] += 1
        for index, (number, tags) in enumerate(zip(blocks, allowed, strict=True)):
            content = data[index * BLOCK_BYTES : (index + 1) * BLOCK_BYTES]
            if not any(content == _content(number, tag) for tag in tags):
                self.clients.watch.accuse(
                    f"block {number} of {name} shows {struct.unpack_from('<II', content)}; only the tags "
                    f"{tags} of {self._tags[number]} were possible"
                )

    async def verify(self) -> None:
        for start in self._blocks[::256]:
            await self._check_current(self._reader, self._blocks[start : start + 256])
            await self._check_snapshot(self._blocks[start : start + 256])
