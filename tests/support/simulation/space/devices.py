"""The block devices of a space seed: writes, discards, snapshots, rollbacks and takeovers.

Each write has a tag, from which the content of its blocks follows. Tag 0 stands for zeros. A block may show
its last acknowledged tag or any later one.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import trio

from blockstore.aio import BlockDevice
from blockstore.errors import NotFound, TakenOver
from blockstore.models.block import BLOCK_BYTES
from tests.support.simulation.space.plan import VolumePlan
from tests.support.simulation.space.scale import BLOCKS_PER_SPAN, SNAPSHOT_BYTES, SPAN_BYTES
from tests.support.simulation.space.volume import FilledVolume, KeptState, SpaceClients

OPERATION_MIXES = ((1, 0, 0), (8, 1, 1), (2, 4, 1), (4, 2, 4), (6, 1, 0))
"""The weights of small writes, writes of entire spans, and discards."""
TAKEOVER_SHARE = 0.002
USABLE_SHARE, SHARE_WITH_HISTORY = 0.7, 0.6
"""The second share applies to more than one rolling snapshot (docs/operating/sizing.md)."""


class _DeviceState(NamedTuple):
    tags: list[list[int]]  # The possible tags of each block.
    overridden: list[int]
    """The bytes of each base that may have been overridden. Rolling snapshots are not charged for them."""


def _content(number: int, tag: int) -> bytes:
    return struct.pack("<II", number, tag) * (BLOCK_BYTES // 8) if tag else bytes(BLOCK_BYTES)


def _blocks_of(span: int) -> range:
    return range(span * BLOCKS_PER_SPAN, (span + 1) * BLOCKS_PER_SPAN)


class FilledDevice(FilledVolume):
    def __init__(self, clients: SpaceClients, name: str, plan: VolumePlan) -> None:
        n_rolling = clients.plan.n_rolling * clients.plan.has_snapshots
        self.usable_share = SHARE_WITH_HISTORY if n_rolling > 1 else USABLE_SHARE
        super().__init__(clients, name, plan)
        size = self.target_bytes * (0.8 if clients.plan.has_snapshots else 1)
        if n_rolling:
            size = max(self.target_bytes / 2, self.target_bytes - (n_rolling + 1) * SNAPSHOT_BYTES)
        self._n_spans = int(size) // SPAN_BYTES
        self._blocks = range(self._n_spans * BLOCKS_PER_SPAN)
        self._tags = [[0] for _ in self._blocks]
        self._floors = [0 for _ in self._blocks]  # The index of each block's last acknowledged tag.
        self._n_writes = 0
        self._charges = [0] * self._n_spans
        self._busy_spans: set[int] = set()
        self._writer_change = trio.Lock()  # No write begins while it is held.
        self._overriding: list[set[int]] = [set() for _ in self._charges]  # Since the last write of a base.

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

    async def shrink(self, rng: random.Random) -> None:
        await self._change(_blocks_of(rng.randrange(self._n_spans)), rng, is_discard=True)

    async def _change(self, blocks: range, rng: random.Random, *, is_discard: bool = False) -> None:
        spans, writer = {number // BLOCKS_PER_SPAN for number in blocks}, self._writer
        growth = sum(max(0, SPAN_BYTES - self._charges[span]) for span in spans)
        growth += len(blocks) * BLOCK_BYTES * bool(self.kept_models)
        if spans & self._busy_spans or (growth and not is_discard and not self.may_grow(growth)):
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
            self._overriding[number // BLOCKS_PER_SPAN].add(number)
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
                for span in spans:
                    if {_blocks_of(span)[0], _blocks_of(span)[-1]} <= set(blocks):
                        self._overriding[span].clear()
                self.written_bytes += n_bytes * bool(tag)
        self._charge(*spans)
        self._busy_spans -= spans

    def _charge(self, *spans: int) -> None:
        """Update `live_bytes`. Discards free space only once they cover half of a span."""
        models: list[_DeviceState] = self.kept_models
        for span in spans:
            n_blocks = n_versions = 0
            for number in _blocks_of(span):
                views = [self._tags[number][self._floors[number] :], *(each.tags[number] for each in models)]
                versions = {tuple(tags) for tags in views if any(tags)}
                n_blocks, n_versions = n_blocks + bool(versions), n_versions + len(versions)
            n_holes = BLOCKS_PER_SPAN - n_blocks if n_blocks > BLOCKS_PER_SPAN // 2 else 0
            charge = (n_versions + n_holes) * BLOCK_BYTES + sum(each.overridden[span] for each in models)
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

    # --- snapshots and clones

    def _wants_clone(self, rng: random.Random) -> bool:
        return not self.clients.plan.n_rolling and super()._wants_clone(rng)

    def _charge_all(self) -> None:
        self._charge(*range(self._n_spans))

    async def _capture(self, operation: Callable[[], Awaitable[None]]) -> _DeviceState:
        async with self._writer_change:
            while self._busy_spans:  # noqa: ASYNC110
                await trio.sleep(0.01)
            is_charged = not self.clients.plan.n_rolling
            state = _DeviceState(
                [tags[floor:] for tags, floor in zip(self._tags, self._floors, strict=True)],
                [len(blocks) * BLOCK_BYTES * is_charged for blocks in self._overriding],
            )
            self.live_bytes += sum(state.overridden)
            await operation()
            self.live_bytes -= sum(state.overridden)
            return state

    def _count_bytes(self, model: _DeviceState) -> int:
        return self._n_spans * SPAN_BYTES + sum(model.overridden)

    async def _open(self, name: str) -> BlockDevice:
        return await self.clients.second_store.block_device(name)

    async def _delete_volume(self, name: str) -> None:
        await self.clients.store.delete_block_device(name)

    async def _use_last_snapshot(self, rng: random.Random) -> None:
        await super()._use_last_snapshot(rng)
        if rng.random() < 0.5:
            clients, snapshot = self.clients, self.snapshots[-1]
            before = await self._capture(lambda: self._roll_back(snapshot))
            listed = await clients.insist("listing snapshots", self._reader.snapshots)
            self.snapshots += [KeptState(each.name, before) for each in listed if each.name != snapshot.name]

    async def _roll_back(self, snapshot: KeptState) -> None:
        floors = [len(tags) for tags in self._tags]
        for tags, restored in zip(self._tags, snapshot.model.tags, strict=True):
            tags.extend(restored)
        await self.clients.insist(f"a rollback of {self.name}", lambda: self._writer.rollback(snapshot.name))
        self._floors = floors
        for span, n_bytes in enumerate(snapshot.model.overridden):
            self._overriding[span] = set(_blocks_of(span)[: n_bytes // BLOCK_BYTES])
        self.clients.counts["rollbacks"] += 1

    async def _verify_kept(self, kept: KeptState) -> None:
        for start in self._blocks[::256]:
            await self._check_kept(kept, self._blocks[start : start + 256])

    # --- reads

    async def read(self, rng: random.Random) -> None:
        start = rng.choice(self._blocks)
        blocks = self._blocks[start : start + rng.randint(1, 2 * BLOCKS_PER_SPAN)]
        with self.clients.attempt(f"a read of {self.name}"):
            await self._check_current(rng.choice((self._writer, self._reader)), blocks)
            if kept := self._list_kept():
                await self._check_kept(rng.choice(kept), blocks)

    async def _check_current(self, device: BlockDevice, blocks: range) -> None:
        floors = {number: self._floors[number] for number in blocks}
        data = await device.read(blocks[0] * BLOCK_BYTES, len(blocks) * BLOCK_BYTES)
        self._compare(self.name, blocks, data, [self._tags[number][floors[number] :] for number in blocks])

    async def _check_kept(self, kept: KeptState, blocks: range) -> None:
        if (view := kept.view) is None:
            return
        try:
            data = await view.read(blocks[0] * BLOCK_BYTES, len(blocks) * BLOCK_BYTES)
        except NotFound:
            if kept.view is view:
                raise
        if kept.view is view:  # Otherwise it was deleted during the read.
            self._compare(kept.name, blocks, data, kept.model.tags[blocks.start : blocks.stop])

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
        for kept in self._list_kept():
            await self._verify_kept(kept)
