"""Simulated driver of an owner's maintenance: checkpoints, merges, packing and garbage collection."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from blockstore.chunk.client import DataWriter
from blockstore.codec.files.run_file import decode_entries, encode_root
from blockstore.codec.messages import DeleteFragment, Extent
from blockstore.config import OPERATION_SECONDS
from blockstore.errors import BlockStoreError, NotFound, StaleEpoch
from blockstore.ids import ChunkId, DiskId
from blockstore.runtime.interfaces import RpcResponse
from blockstore.runtime.loop.slices import run_unsliced
from blockstore.volume.chunks.deletion_queue import FragmentDeletionQueue
from blockstore.volume.journal.block_fetcher import read_blocks
from blockstore.volume.journal.checkpoint import (
    CheckpointDraft,
    CheckpointState,
    MergedRun,
    WrittenExtents,
    journal_from,
    open_written_run,
)
from blockstore.volume.journal.owner import OwnerCore
from blockstore.volume.lsm.compaction import RunMerge, n_to_merge
from blockstore.volume.lsm.run_builder import RunBuilder
from blockstore.volume.lsm.run_reads import may_have_key
from blockstore.volume.lsm.sorted_run import BlockRange, SortedRun
from blockstore.volume.maintenance.packing import (
    ChunkSelection,
    PackedStripe,
    PackItem,
    ValueMove,
    items_of,
    plan_stripes,
    records_of,
)
from tests.support.simulation.cores.owner_record import seal_members, send_to_disk
from tests.support.simulation.cores.owner_takeover import SimTakeoverResult

if TYPE_CHECKING:
    from tests.support.simulation.cores.owner import OwnerRun

PACKED_CHUNKS_MAX = 3
"""Chunks emptied per pass."""


SECURE_SECONDS = 0.02


class SimMaintenance:
    def __init__(self, run: OwnerRun, core: OwnerCore, taken: SimTakeoverResult) -> None:
        self._run, self._core, self._node, self._state = run, core, run.node, taken.state
        self._owned, self._journal, self._settings = run.owned, run.journal, run.settings
        self._checkpoints = CheckpointState(taken.root, taken.runs)
        caller, table = run.node.caller, run.node.table
        self._run_writer = DataWriter(caller, table, run.grant_run, run.rng)
        self._merge_writer = DataWriter(caller, table, run.grant_run, run.rng)
        self._pack_writer = DataWriter(caller, table, run.grant_packed, run.rng)
        self._covered_bytes = 0
        self._garbage = FragmentDeletionQueue()
        self._n_writing = 0
        self._packed: set[ChunkId] = set()  # Chunks with data that nothing references yet.

    def _needed_chunks(self) -> frozenset[ChunkId]:
        journal = frozenset(entry.chunk for entry in self._owned.current().journal)
        return journal | self._checkpoints.needed_chunks() | self._packed

    # --- Garbage collection

    async def clean_up(self) -> None:
        core, node = self._core, self._node
        while True:
            await node.sleep(self._settings.tidy_seconds)
            is_purged = await self._purge()
            now = node.now()
            core.end_idle_grants(now)
            self._state.views.expire(now)
            core.drop_dead(
                self._needed_chunks(), now, runs_too=not self._n_writing and not self._checkpoints.merged
            )
            self._run.wake()
            for chunk, disks, length in core.take_sealed():
                seal_members(node, self._owned.record.epoch, chunk, disks, length)
            for chunk, placement in self._state.chunks.take_dropped():
                if is_purged:  # Otherwise invisible versions restored by replay may remain.
                    node.world.witness.on_dropped(self._state, chunk)
                self._garbage.add(chunk, placement.disks)
            for disk, chunk in self._garbage.next(sorted(node.live_disks())):
                self._delete(disk, chunk)

    async def _purge(self) -> bool:
        """Purge obsolete versions. Return False if index blocks could not be read."""
        while True:
            try:
                if not await self._run.with_blocks(lambda: self._core.purge_some(2)):
                    return True
            except BlockStoreError:
                return False
            await self._node.sleep(0.001)

    def _delete(self, disk: DiskId, chunk: ChunkId) -> None:
        def on_answer(outcome: RpcResponse | BlockStoreError) -> None:
            if isinstance(outcome, RpcResponse | NotFound | StaleEpoch):
                self._garbage.on_deleted(disk, chunk)
            else:
                self._garbage.on_failed(disk, chunk)

        epoch = self._owned.record.epoch
        send_to_disk(self._node, disk, lambda disk: DeleteFragment(disk, chunk, epoch), on_answer)

    # --- checkpoints

    async def write_checkpoints(self) -> None:
        node, settings = self._node, self._settings
        while True:
            await node.sleep(settings.checkpoint_seconds)
            n_bytes = self._journal.written_bytes - self._covered_bytes
            is_due = n_bytes >= settings.checkpoint_bytes or self._checkpoints.merged is not None
            if is_due or (self._run.is_full and n_bytes):
                self._n_writing += 1
                try:
                    await self._write_checkpoint()
                except BlockStoreError as error:
                    node.report("volume {}: checkpoint failed ({})", self._state.volume, type(error).__name__)
                finally:
                    self._n_writing -= 1

    async def start_tls(self) -> None:
        """Retry until a checkpoint covers the replayed records."""
        while True:
            await self._node.sleep(SECURE_SECONDS)
            if self._core.applied_to is None:
                continue
            try:
                await self._write_checkpoint()
            except BlockStoreError as error:
                self._node.report("volume {}: not secured ({})", self._state.volume, type(error).__name__)
            else:
                return

    async def _write_checkpoint(self) -> None:
        if self._core.applied_to is None:
            return
        chunk, offset = self._core.applied_to
        written_bytes = self._journal.written_bytes
        checkpoints, state = self._checkpoints, self._state
        draft = checkpoints.begin(state, chunk, offset, self._settings.block_bytes)
        try:
            draft.on_written(await self._write_run(draft), state)
            runs = checkpoints.runs_with(draft)
            head = b"".join(run_unsliced(checkpoints.encode_head(draft, runs)))
            root = checkpoints.root_of(draft, await self._write(self._run_writer, head))
            self._node.world.on_moment("checkpoint", self._node)
            checkpoints.on_committing(root, runs)
            await self._owned.change(
                root=encode_root(root), journal=lambda journal: journal_from(journal, chunk)
            )
        except BaseException:
            checkpoints.on_failed(state)
            raise
        checkpoints.on_committed(state, draft, root, runs)
        self._covered_bytes = written_bytes
        self._node.report(
            "volume {}: checkpoint at sequence {}, {} runs", state.volume, root.sequence, len(runs)
        )

    async def _write_run(self, draft: CheckpointDraft) -> WrittenExtents:
        parts: list[bytes] = []
        for block in draft.blocks(2):
            parts.append(block)
            if self._run.rng.random() < 0.3:
                await self._node.sleep(0.001)  # Let other tasks change the index.
        return await self._write_recorded_run(self._run_writer, b"".join(parts))

    async def _write_recorded_run(self, writer: DataWriter, data: bytes) -> WrittenExtents:
        """Write a sorted run and give its bytes to the invariant checker."""
        written = await self._write(writer, data) if data else WrittenExtents((), {}, 0)
        self._node.world.witness.run_bytes[written.extents] = data
        return written

    async def _write(self, writer: DataWriter, data: bytes) -> WrittenExtents:
        extents = await writer.write(data, self._node.now() + OPERATION_SECONDS)
        return WrittenExtents(extents, self._state.chunks.placements_of(extents), len(data))

    # --- merging

    async def merge(self) -> None:
        node, checkpoints = self._node, self._checkpoints
        while True:
            settings = self._settings
            await node.sleep(settings.checkpoint_seconds)
            n = n_to_merge(checkpoints.runs, settings.small_run_keys, settings.runs_per_size)
            if not n or checkpoints.merged is not None:
                continue
            self._n_writing += 1
            try:
                inputs = self._state.map.runs[:n]
                checkpoints.merged = await self._merge(inputs, self._state.map.runs[n:])
            except BlockStoreError as error:
                node.report("volume {}: merging failed ({})", self._state.volume, type(error).__name__)
            finally:
                self._n_writing -= 1

    async def _merge(self, inputs: tuple[SortedRun, ...], older: tuple[SortedRun, ...]) -> MergedRun:
        state, settings = self._state, self._settings
        n_keys = sum(run.info.n_keys for run in inputs)
        builder = RunBuilder(state.volume, inputs[0].info.sequence, n_keys, settings.block_bytes)
        for run in inputs:
            builder.note_chunks(run.chunks)
        merge, parts = RunMerge(len(inputs), lambda key: may_have_key(older, key)), list[bytes]()
        next_blocks = [0] * len(inputs)
        while not merge.is_done:
            while (source := merge.needs()) is not None:
                run, first = inputs[source], next_blocks[source]
                if first == run.n_blocks:
                    merge.end(source)
                    continue
                deadline = self._node.now() + OPERATION_SECONDS
                (data,) = await read_blocks(self._run.reader, [BlockRange(run, first, first + 1)], deadline)
                next_blocks[source] += 1
                (body,) = run.bodies(first, first + 1, memoryview(data))
                merge.push(source, decode_entries(body))
            parts.append(builder.add(merge.take()))
        self._node.world.witness.n_merged += 1
        if not builder.n_keys:
            return MergedRun(inputs, None)
        rest, index = builder.finish()
        written = await self._write_recorded_run(self._merge_writer, b"".join([*parts, rest]))
        return MergedRun(inputs, open_written_run(state.volume, written, builder, index, state))

    # --- packing

    async def pack(self) -> None:
        """Pack chunks like the product's packer, but without its minimum gain."""
        node, core, run = self._node, self._core, self._run
        while True:
            await node.sleep(self._settings.pack_seconds)
            candidates = core.chunks_to_pack(
                self._needed_chunks(), node.now(), run.policy, journals_too=run.policy.k > 1
            )
            if candidates:
                try:
                    n_moved = await self._empty(candidates[:PACKED_CHUNKS_MAX])
                except BlockStoreError as error:
                    node.report("volume {}: packing failed ({})", self._state.volume, type(error).__name__)
                else:
                    node.report("volume {}: {} values are packed", self._state.volume, n_moved)

    async def _empty(self, chosen: ChunkSelection) -> int:
        chunks = frozenset(chunk for chunk, _ in chosen)
        start = b""
        n_moved = 0
        while True:
            look = partial(self._state.map.versions_in_chunks, chunks, start, 4)
            found, start = await self._run.with_blocks(look)
            stripes, unstriped = plan_stripes(items_of(found), self._run.policy.k)
            for stripe in stripes:
                n_moved += await self._move_stripe(stripe)
            for item in unstriped:
                n_moved += await self._move_alone(item)
            if not start:
                return n_moved
            await self._node.sleep(0.001)

    async def _move_stripe(self, stripe: PackedStripe) -> int:
        values = await self._read([item.version.extents for item in stripe.items])
        (extent,) = await self._write_packed(stripe.content(values))
        await self._commit_moves(list(stripe.moves(extent)))
        return len(stripe.items)

    async def _move_alone(self, item: PackItem) -> int:
        extents: list[Extent] = []
        for extent in item.version.extents:
            (data,) = await self._read([(extent,)])
            extents += await self._write_packed(data)
        await self._commit_moves(list(item.moves(tuple(extents))))
        return 1

    async def _read(self, extent_groups: Sequence[tuple[Extent, ...]]) -> list[bytes]:
        placements = self._state.chunks.placements_of(
            extent for extents in extent_groups for extent in extents
        )
        wants = [
            (extents, placements, 0, sum(extent.length for extent in extents)) for extents in extent_groups
        ]
        deadline = self._node.now() + OPERATION_SECONDS
        return [bytes(data) for data in await self._run.reader.read_many(wants, deadline)]

    async def _write_packed(self, data: bytes) -> tuple[Extent, ...]:
        extents = await self._pack_writer.write(data, self._node.now() + OPERATION_SECONDS)
        self._packed |= {extent.chunk for extent in extents}
        return extents

    async def _commit_moves(self, moves: Sequence[ValueMove]) -> None:
        self._node.world.on_moment("packing", self._node)
        for record in records_of(moves):
            await self._run.applied(self._journal.own_request(), record)
        self._packed.clear()
