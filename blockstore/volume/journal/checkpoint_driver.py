"""The I/O driver that writes checkpoints and merges runs.

`checkpoint.py` and `compaction.py` decide the contents and describe crash recovery.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import contextmanager
from functools import partial

import trio

from blockstore.chunk.client import DataWriter
from blockstore.codec.files.run_file import Anchor, CheckpointRoot, RunInfo, encode_root
from blockstore.codec.messages import FEED_KEYS_END, Extent, Placement
from blockstore.errors import Busy
from blockstore.ids import ChunkId, DiskId, KiB, MiB
from blockstore.placement.policy import Policy
from blockstore.runtime.deadlines import SoftDeadline
from blockstore.runtime.loop.slices import Sliced, for_each_slice, run_sliced
from blockstore.volume.chunks.node_services import OwnerServices
from blockstore.volume.journal.block_fetcher import read_blocks
from blockstore.volume.journal.checkpoint import (
    CheckpointState,
    MergedRun,
    WrittenExtents,
    build_clone_root,
    can_be_clone_base,
    encode_clone_head,
    journal_from,
    omit_dead_entries,
    open_written_run,
)
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.journal.state import VolumeState
from blockstore.volume.lsm.compaction import RUNS_MAX, SMALL_KEYS, RunMerge, n_to_merge, n_to_merge_within
from blockstore.volume.lsm.run_builder import RunBuilder
from blockstore.volume.lsm.run_reads import may_have_key
from blockstore.volume.lsm.sorted_run import BlockRange, SortedRun

log = logging.getLogger("blockstore.volume")

PIECE_BYTES = 256 * KiB
"""Size of one append.

It is small enough to go through the page cache, because lookups read the blocks of a new run immediately.
"""
WRITE_BYTES = 2 * MiB
"""Bytes written concurrently.

Sequential appends each wait for busy disks: a run of 100,000 keys takes 7 s instead of 2, and all changes in
that time add to the replay after a takeover.
"""
READ_BYTES = MiB
"""Read size for the inputs of a merge."""
CHANGED_KEYS_MAX = 100_000
"""Memtable size that triggers a checkpoint (about 40 MB)."""
PAUSE_RATIO = 3
"""Ratio of pause to work while clients write and the next checkpoint is far from due."""
MERGE_PAUSE_RATIO = 8
"""Ratio of pause to work for a merge while there are few runs."""
PAUSE_SECONDS_MAX = 0.1
LAG_UNTHROTTLED = 0.25
"""A checkpoint stops pausing once the new memtable reaches this fraction of `CHANGED_KEYS_MAX`."""
LAG_MAX = 2
"""Multiple of `CHANGED_KEYS_MAX` at which clients wait for the checkpoint in progress.

This bounds the replay after a takeover.
"""
BLOCKS_PER_STEP = 8
"""Blocks per run that are merged between two yields to the event loop (about 3 ms)."""

PaceMerge = Callable[[int], Awaitable[bool]]
"""Gets the bytes that a merge is about to write, and returns whether it continues."""


class Checkpointer:
    """The writer of a volume's checkpoints and merged runs.

    `new_writer` creates a writer for run data. `on_committed` is called as soon as the control plane has a
    new root.
    """

    def __init__(
        self,
        tenure: OwnerContext,
        new_writer: Callable[[], DataWriter],
        root: CheckpointRoot | None,
        runs: tuple[RunInfo, ...],
        on_committed: Callable[[], None],
    ) -> None:
        self.covered_bytes = self.covered_records = 0  # Replayed records count as negative.
        self.written_bytes = 0
        """Bytes of runs and heads before replication."""
        self.n_written_keys = 0
        """The changed keys that checkpoints have stored."""
        self.merged_at = float("-inf")
        """When a merge last advanced."""
        self.flatten_runs = False
        """Whether the next merge includes foreign runs. Set once no value refers to foreign chunks."""
        self.wait_for_space: Callable[[int], Awaitable[None]] | None = None
        """Called with the bytes that a merge is about to write."""
        self._merging = (0, 0)
        self._n_writing = 0
        self._n_urgent = 0
        self._merge_lock = trio.Lock()
        self._superseded = trio.CancelScope()  # Ends the wait of an ordinary merge for space.
        self._owner = tenure.core
        self.lock = trio.Lock()
        """The lock that serializes checkpoints."""
        self._services, self._control_record, self._state = (
            tenure.services,
            tenure.control_record,
            tenure.state,
        )
        self._writer, self._merge_writer = new_writer(), new_writer()
        self._core = CheckpointState(root, runs)
        self._is_quiet = tenure.is_quiet
        self._on_committed = on_committed
        self.on_placed()  # Replayed records may have moved fragments.

    @property
    def is_writing(self) -> bool:
        """Whether there are run chunks that no checkpoint refers to yet, which must not be dropped."""
        return self._n_writing > 0 or self._core.merged is not None

    def needed_chunks(self) -> frozenset[ChunkId]:
        return self._core.needed_chunks()

    @property
    def head_bytes(self) -> int:
        return 0 if self._core.root is None else self._core.root.size

    @property
    def is_stale(self) -> bool:
        """Whether fragments of the last checkpoint have moved since it was written."""
        return self._core.is_stale

    @property
    def is_obsolete(self) -> bool:
        """Whether the last checkpoint holds state that has been discarded."""
        return self._core.is_obsolete

    def forget_runs(self) -> None:
        """Omit all runs from the next checkpoint, because the volume's contents were discarded."""
        self._core.forget_runs()

    def on_placed(self) -> None:
        """Update the runs' placements after fragments have moved."""
        self._core.on_placed(self._state.chunks, self._state.map.runs)

    def foreign_placements(self) -> dict[ChunkId, Placement]:
        """Return the last known placements of the foreign chunks that hold a clone's runs and head."""
        return self._core.foreign_placements(self._state.chunks)

    def on_located(self, placements: dict[ChunkId, Placement]) -> None:
        """Record new placements of foreign chunks for the next checkpoint."""
        self._core.located |= placements
        self.on_placed()

    def chunks_on_disk(self, disk: DiskId) -> frozenset[ChunkId]:
        """Return the chunks that the last checkpoint locates on the disk."""
        return self._core.chunks_on_disk(disk)

    @property
    def n_foreign_runs(self) -> int:
        """The number of foreign runs in the last checkpoint."""
        return sum(run.as_of > 0 for run in self._core.runs)

    @property
    def needs_own_head(self) -> bool:
        """Whether flattening still has to move the checkpoint head out of the parent's chunks."""
        return self.flatten_runs and self._core.root is not None and self._core.root.volume != 0

    @property
    def has_merged(self) -> bool:
        """Whether a merged run is waiting for the next checkpoint."""
        return self._core.merged is not None

    # --- checkpoints

    async def write(
        self, journal_chunk: ChunkId, journal_offset: int, written_bytes: int, written_records: int
    ) -> None:
        """Write and commit a checkpoint of the current state, which reflects the given journal position.

        `written_bytes` and `written_records` measure this owner's journal up to that position.
        """
        self._n_writing += 1
        try:
            await self._write_all(journal_chunk, journal_offset)
        finally:
            self._n_writing -= 1
        self.covered_bytes, self.covered_records = written_bytes, written_records

    async def _write_all(self, journal_chunk: ChunkId, journal_offset: int) -> None:
        """Write a checkpoint's run and manifest, then commit its root to the control plane."""
        started = self._services.clock.now()
        core, state = self._core, self._state
        draft = core.begin(state, journal_chunk, journal_offset)
        try:
            run = ExtentWriter(self._writer, state, self._services)
            began = self._services.clock.now()
            for blocks in draft.blocks():
                await run.add(blocks)
                if (lag := state.map.n_changed / CHANGED_KEYS_MAX) < LAG_MAX:
                    await self._throttle(began, PAUSE_RATIO * (1 - lag / LAG_UNTHROTTLED))
                began = self._services.clock.now()
            draft.on_written(await run.finish(), state)
            runs = core.runs_with(draft)
            head = await self._write_head(core.encode_head(draft, runs))
            root = core.root_of(draft, head)
            core.on_committing(root, runs)
            await self._control_record.change(
                root=encode_root(root), journal=lambda journal: journal_from(journal, journal_chunk)
            )
        except BaseException:
            core.on_failed(state)
            raise
        core.on_committed(state, draft, root, runs)
        self._on_committed()  # No task has run since the commit, so no old chunk was dropped.
        self.written_bytes += run.size + head.size
        self.n_written_keys += len(draft.frozen)
        if draft.merged is not None:
            state.dead_index_bytes = 0  # The next survey measures what remains.
        log.info(
            "checkpoint volume=%d sequence=%d keys=%d runs=%d seconds=%.3f",
            state.volume, root.sequence, len(draft.frozen), len(runs), self._services.clock.now() - started,
        )  # fmt: skip

    async def _write_head(self, encoding: Sliced[list[bytes]]) -> WrittenExtents:
        """Encode a manifest and write it.

        A large one uses large extents, because the root lists them all and must fit a control plane record.
        """
        parts = deque(await run_sliced(encoding))
        piece_bytes = WRITE_BYTES if sum(map(len, parts)) > WRITE_BYTES else PIECE_BYTES
        head = ExtentWriter(self._writer, self._state, self._services, piece_bytes)
        while parts:
            await head.add(parts.popleft())
        return await head.finish()

    @contextmanager
    def unthrottled(self) -> Generator[None]:
        """Disable throttling while a caller waits for a checkpoint."""
        self._n_urgent += 1
        try:
            yield
        finally:
            self._n_urgent -= 1

    async def _throttle(self, began: float, n_times: float) -> None:
        """Pause in proportion to the work since `began`, to give clients priority.

        The pause is capped, because slow work was usually waiting for a disk anyway.
        """
        if self._is_quiet() or self._n_urgent:
            n_times = 0
        await trio.sleep(min(max(0, n_times) * (self._services.clock.now() - began), PAUSE_SECONDS_MAX))

    # --- clones

    async def write_base(self, anchor: Anchor, checkpoint: Callable[[], Awaitable[None]]) -> bytes:
        """Write the head of a clone durably and return its encoded root.

        `checkpoint` is called first if the last checkpoint cannot serve as the base.
        """
        core, state = self._core, self._state
        with self.unthrottled():
            if not can_be_clone_base(state, core.root, anchor):
                await checkpoint()
        self._n_writing += 1
        try:
            async with self.lock:
                if not can_be_clone_base(state, core.root, anchor):
                    raise Busy("the source volume is still being prepared for cloning")
                head = await self._write_head(encode_clone_head(state, core.runs, anchor))
                return encode_root(build_clone_root(state.volume, anchor.at, head))
        finally:
            self._n_writing -= 1

    # --- merging

    @property
    def merging(self) -> tuple[int, int]:
        """The merged and total keys of the running merge, or else of the next idle-time merge."""
        if self._merging[1]:
            return self._merging
        runs = self._core.runs
        return 0, sum(run.n_keys for run in runs[len(runs) - n_to_merge(runs, is_idle=True) :])

    async def merge(
        self, policy: Policy, *, is_idle: bool, bytes_max: int | None = None, all_runs: bool = False
    ) -> bool:
        """Merge the newest runs if a merge is due, and return True if one was performed.

        The next checkpoint includes the result. All runs are merged with `all_runs`, or if one is stored
        under a policy other than `policy`. With `bytes_max`, the merge starts early and its input is limited
        to that size.
        """
        core = self._core
        if core.merged is not None or self._merge_lock.locked():
            return False
        n = len(core.runs) if all_runs else self.n_runs_to_merge(policy, is_idle=is_idle, bytes_max=bytes_max)
        if not n:
            return False
        self._merge_lock.acquire_nowait()
        try:
            await self._merge_newest(n, self._merge_writer, self._pace_merge)
        finally:
            self._merge_lock.release()
        return core.merged is not None

    async def _merge_newest(self, n_runs: int, writer: DataWriter, pace: PaceMerge | None) -> None:
        runs = self._state.map.runs
        self._n_writing += 1
        try:
            self._core.merged = await self._merge(runs[:n_runs], runs[n_runs:], writer, pace)
        finally:
            self._n_writing -= 1
            self._merging = (0, 0)

    async def _pace_merge(self, n_bytes: int) -> bool:
        """Wait for space, and return False if `rewrite_runs` waits for the merge to end."""
        if self.wait_for_space is not None and not self._merge_lock.statistics().tasks_waiting:
            with trio.CancelScope() as self._superseded:
                await self.wait_for_space(n_bytes)
        return not self._merge_lock.statistics().tasks_waiting

    def _finish_granted(self, chunks: tuple[tuple[ChunkId, int], ...]) -> None:
        self._owner.finish_granted(self._owner.journal.session, chunks)

    async def rewrite_runs(self, writer: DataWriter, checkpoint: Callable[[], Awaitable[None]]) -> None:
        """Merge all own runs into chunks of `writer`, after which the index needs none of its other chunks.

        The caller must have made room for the result. An ordinary merge in progress is given up.
        """
        self._superseded.cancel()
        async with self._merge_lock:
            with self.unthrottled():
                await checkpoint()  # The memtable may hold the deleted keys.
                async with self.lock:
                    self._finish_granted(self._writer.finish() + self._merge_writer.finish())
                if n_runs := len(self._core.runs) - self.n_foreign_runs:
                    try:
                        await self._merge_newest(n_runs, writer, None)
                    finally:
                        self._finish_granted(writer.finish())
                await checkpoint()

    def n_runs_to_merge(self, policy: Policy, *, is_idle: bool, bytes_max: int | None = None) -> int:
        """Return the number of runs that `merge` would merge now."""
        core = self._core
        n = n_to_merge(core.runs, is_idle=is_idle)
        placements = (
            placement for run in core.runs if not run.volume for placement in run.placements.values()
        )
        if (self.flatten_runs and self.n_foreign_runs) or any(
            placement.m != policy.m for placement in placements
        ):
            n = len(core.runs)
        if bytes_max is not None:
            n = n_to_merge_within(core.runs, bytes_max)
        return n

    async def merge_if_small(self, policy: Policy) -> bool:
        """Merge runs if a merge is due and small enough to finish quickly."""
        runs = self._core.runs
        n = n_to_merge(runs, is_idle=False)
        if self._merging != (0, 0) or not 0 < sum(run.n_keys for run in runs[len(runs) - n :]) <= SMALL_KEYS:
            return False
        return await self.merge(policy, is_idle=False)

    async def _merge(
        self,
        inputs: tuple[SortedRun, ...],
        older: tuple[SortedRun, ...],
        writer: DataWriter,
        pace: PaceMerge | None,
    ) -> MergedRun | None:
        """Merge the input runs into one new run at a throttled rate, unless `pace` gives up."""
        world, state = self._services, self._state
        started = world.clock.now()
        n_keys = sum(run.info.n_keys for run in inputs)
        builder = RunBuilder(state.volume, inputs[0].info.sequence, n_keys, cache=state.map.cache)

        def note_existing(chunks: list[ChunkId]) -> None:
            builder.note_chunks(chunk for chunk in chunks if state.chunks.find_placement(chunk) is not None)

        await run_sliced(for_each_slice((chunk for run in inputs for chunk in run.chunks), note_existing))
        merge = RunMerge(len(inputs), partial(may_have_key, older))
        sources = [_MergeInput(run) for run in inputs]
        output = ExtentWriter(writer, state, world)
        n_read, n_omitted, n_dead = 0, 0, state.feeds.n_dead if state.feeds else 0
        while not merge.is_done:
            began = world.clock.now()
            while (source := merge.needs()) is not None:
                entries = await sources[source].next(world)
                n_read += len(entries)
                if entries:
                    merge.push(source, entries)
                else:
                    merge.end(source)
            entries = merge.take()
            if entries and entries[0][0] < FEED_KEYS_END:
                n_omitted += len(entries) - len(entries := omit_dead_entries(state, entries))
            blocks = builder.add(entries)
            if pace is not None and not await pace(len(blocks)):
                return None
            await output.add(blocks)
            self._merging, self.merged_at = (n_read, n_keys), world.clock.now()
            await self._throttle(began, MERGE_PAUSE_RATIO * (1 - len(self._core.runs) / RUNS_MAX))
        if state.feeds is not None:
            state.feeds.n_dead = max(0, state.feeds.n_dead - (n_omitted if older else n_dead))
        if not builder.n_keys:
            return MergedRun(inputs, None)
        rest, index = builder.end()
        for part in rest:
            await output.add(part)
            await trio.lowlevel.checkpoint()
        run = open_written_run(state.volume, await output.finish(), builder, index, state)
        self.written_bytes += output.size
        log.info(
            "merged volume=%d runs=%d keys=%d of=%d bytes=%d seconds=%.3f",
            state.volume, len(inputs), builder.n_keys, n_keys, output.size, world.clock.now() - started,
        )  # fmt: skip
        return MergedRun(inputs, run)


class ExtentWriter:
    """A buffered writer that turns a byte stream into extents."""

    def __init__(
        self, writer: DataWriter, state: VolumeState, world: OwnerServices, piece_bytes: int = 0
    ) -> None:
        """Create the writer. No extent exceeds `piece_bytes`, which defaults to `PIECE_BYTES`."""
        self.size = 0
        self._piece_bytes = piece_bytes or PIECE_BYTES
        self._writer, self._state, self._services = writer, state, world
        self._buffer = bytearray()
        self._extents: list[Extent] = []

    async def add(self, data: bytes) -> None:
        """Buffer the data and write it out in units of `WRITE_BYTES`."""
        self._buffer += data
        self.size += len(data)
        while len(self._buffer) >= WRITE_BYTES:
            await self._write(WRITE_BYTES)

    async def finish(self) -> WrittenExtents:
        """Write the remaining data, mark the extents as committed and return them."""
        if self._buffer:
            await self._write(len(self._buffer))
        extents = tuple(self._extents)
        self._state.chunks.mark_committed(extents)
        return WrittenExtents(extents, self._state.chunks.placements_of(extents), self.size)

    async def _write(self, n_bytes: int) -> None:
        """Write the first `n_bytes` of the buffer and record their extents."""
        data = bytes(self._buffer[:n_bytes])
        del self._buffer[:n_bytes]
        deadline = SoftDeadline(self._services.clock.now())
        self._extents += await self._writer.write(data, deadline, self._piece_bytes)


class _MergeInput:
    """A sequential reader for one input run of a merge."""

    def __init__(self, run: SortedRun) -> None:
        self._run = run
        self._next_block = 0
        self._bodies: deque[bytes] = deque()

    async def next(self, world: OwnerServices) -> list[tuple[bytes, bytes | None, tuple[bytes, ...]]]:
        """Return the entries of the next blocks, or an empty list at the end of the run."""
        if not self._bodies and self._next_block < self._run.n_blocks:
            first, last = self._next_block, self._run.n_ahead(self._next_block, READ_BYTES)
            blocks = [BlockRange(self._run, first, last)]
            (data,) = await read_blocks(world.reader, blocks, SoftDeadline(world.clock.now()))
            self._bodies.extend(self._run.bodies(first, last, memoryview(data)))
            self._next_block = last
        return [entry for body in self._take() for entry in self._run.entries_in(body)]

    def _take(self) -> Iterator[bytes]:
        """Remove and yield up to `BLOCKS_PER_STEP` buffered block bodies."""
        for _ in range(min(BLOCKS_PER_STEP, len(self._bodies))):
            yield self._bodies.popleft()
