"""The owner's task that erases a volume's deleted data (docs/design/erasure.md, invariant 28).

An erasure consists of ordinary merges, purges, checkpoints, seals, moves and drops. It therefore destroys
nothing that is readable, and a crash at any point needs no special recovery.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count

import msgspec
import trio

from blockstore.backoff import backoff_delay
from blockstore.bounded_cache import BoundedDict
from blockstore.codec.messages import EraseVolume, ErasureProgress, Remainder
from blockstore.config import CHUNK_BYTES_MAX, SESSION_IDLE_SECONDS
from blockstore.control.state.erasure_plan import find_clones, find_parents
from blockstore.errors import BlockStoreError, Busy, InvalidRequest, NoSpace
from blockstore.ids import ChunkId
from blockstore.runtime.loop.slices import for_each_slice, run_sliced
from blockstore.volume.chunks.entry import OPEN, PACKED, RUN, ChunkEntry
from blockstore.volume.erasure.chunks import awaits_client, describe_stuck, is_suspect, plan_batches
from blockstore.volume.erasure.disk_cleaner import PAUSE_SECONDS_MAX, PAUSE_SECONDS_MIN, DiskCleaner
from blockstore.volume.erasure.hidden_data_driver import HiddenDataRemover
from blockstore.volume.erasure.index_reader import KEYS_PER_STEP, IndexReader
from blockstore.volume.erasure.survey import KeeperSurvey, describe_files, describe_snapshots
from blockstore.volume.journal.checkpoint_driver import CHANGED_KEYS_MAX, Checkpointer
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.journal.state import ErasureMark
from blockstore.volume.journal.writer_driver import JournalDriver
from blockstore.volume.maintenance.packing import ROUND_BYTES_MAX
from blockstore.volume.maintenance.packing_driver import ValuePacker
from blockstore.volume.maintenance.reclaiming import SHORTLIST_CHUNKS, VolumeReclaimer
from blockstore.volume.maintenance.tasks import VolumeMaintenance
from blockstore.volume.serving.own_writers import OwnWriters

log = logging.getLogger("blockstore.volume")

JOBS_MAX = 64
"""The calls whose outcome is kept until their clients ask again."""
ATTEMPTS_MAX, RETRY_SECONDS = 6, 2.0
FILE_SURVEYS_MAX, FILE_PAUSE_SECONDS = 5, 0.5
"""A tree is surveyed again while files without a name may be in the middle of a write or a deletion."""
LISTING_SECONDS = 75.0
"""How long an erasure waits for older listings. The view of an abandoned one expires after a minute."""
STUCK_SECONDS = 30.0

Obstacles = tuple[Remainder, ...]


class ErasureParts(msgspec.Struct, frozen=True):
    """The components of an owner that an erasure drives."""

    journal: JournalDriver
    checkpointer: Checkpointer
    maintenance: VolumeMaintenance
    reclaimer: VolumeReclaimer
    writers: OwnWriters
    packer: ValuePacker
    disks: DiskCleaner
    wait_for_space: Callable[[int], Awaitable[None]]


class _Job(msgspec.Struct):
    boundary: ChunkId | None
    advanced_at: float
    stage: str = "surveying"
    done_bytes: int = 0
    total_bytes: int = 0
    obstacles: Obstacles | None = None


class VolumeEraser:
    def __init__(self, context: OwnerContext, parts: ErasureParts) -> None:
        self._context, self._parts, self._state = context, parts, context.state
        self._clock, self._control = context.services.clock, context.services.control
        self._index, self._run_writer = IndexReader(context), parts.writers.new_run_writer()
        self._jobs = BoundedDict[int, _Job](JOBS_MAX)
        self._running: _Job | None = None

    @property
    def is_running(self) -> bool:
        return self._running is not None

    def respond(
        self, op: EraseVolume, start: Callable[[Callable[[], Awaitable[None]]], None]
    ) -> ErasureProgress:
        """Report on the call's job, and start it unless another is running. That one began too early."""
        job = self._jobs.get(op.call)
        if job is None and self._running is not None:
            return ErasureProgress("waiting", idle_seconds=self._find_idle_seconds(self._running))
        if job is None:
            if op.boundary is not None and op.boundary >= self._context.core.allocator.next_chunk():
                raise InvalidRequest("Invalid request from the client: no owner has drawn this boundary.")
            job = self._running = _Job(op.boundary, self._clock.now())
            self._jobs.keep(op.call, job)
            start(partial(self._run, job))
        idle_seconds = self._find_idle_seconds(job)
        return ErasureProgress(
            job.stage, job.done_bytes, job.total_bytes, idle_seconds, job.boundary, job.obstacles
        )

    def _find_idle_seconds(self, job: _Job) -> float:
        parts = self._parts
        times = job.advanced_at, self._index.read_at, parts.reclaimer.moved_at, parts.packer.moved_at
        return self._clock.now() - max(times)

    def _advance(self, job: _Job, stage: str) -> None:
        job.stage, job.advanced_at = stage, self._clock.now()

    async def _run(self, job: _Job) -> None:
        began = self._clock.now()
        try:
            for n_attempts in count(1):
                try:
                    job.obstacles = await self._erase(job)
                    break
                except BlockStoreError as error:
                    if not error.retry or n_attempts == ATTEMPTS_MAX:
                        kind = "space" if isinstance(error, NoSpace) else "error"
                        job.obstacles = (Remainder(kind, "", f"The erasure stopped: {error}"),)
                        break
                await trio.sleep(RETRY_SECONDS)
        finally:
            self._running = None
        log.info(
            "erasure_ended volume=%d obstacles=%d bytes=%d seconds=%.3f",
            self._state.volume, len(job.obstacles or ()), job.done_bytes, self._clock.now() - began,
        )  # fmt: skip

    async def _erase(self, job: _Job) -> Obstacles:
        state = self._state
        # This makes the replica of the control plane current, and applies the changes that are queued.
        await self._context.control_record.change()
        await self._context.commit(self._context.control_record.note())
        job.boundary = job.boundary or state.find_erasure_boundary()
        if job.boundary is None:
            self._advance(job, "surveying")
            views = self._control.views
            if related := (*find_parents(views, state.volume), *find_clones(views, state.volume)):
                return related
            changed, obstacles = await self._find_keepers(job)
            if obstacles:
                return obstacles
            await self._clean_index(job)
            self._parts.writers.seal_idle_chunks()
            job.boundary = self._context.core.allocator.next_chunk()
            state.erasure_mark = ErasureMark(job.boundary, changed)
        with_tails: set[ChunkId] = set()
        while not (obstacles := await self._empty_chunks(job, job.boundary, with_tails)):
            self._advance(job, "verifying")
            outcome = await self._parts.disks.run(job.boundary, partial(self._advance, job, "verifying"))
            if isinstance(outcome, tuple):
                return outcome
            with_tails = outcome
        return obstacles

    # --- what must stay

    async def _find_keepers(self, job: _Job) -> tuple[int, Obstacles]:
        """Return the last change that the survey covers, and what keeps anything that was deleted by then."""
        state, remover = self._state, HiddenDataRemover(self._context, self._index, self._parts.packer)
        changed = state.changed
        if (sweeper := self._parts.maintenance.undo) is not None:
            await sweeper.run_once()
        await remover.run()
        if remover.has_committed:  # A run that changes nothing lets a later call resume from the boundary.
            changed = state.changed
            await remover.run()
        survey = await self._survey()
        orphans, unreferenced = survey.orphans, survey.unreferenced
        for _ in range(FILE_SURVEYS_MAX):
            if orphans or unreferenced:
                await trio.sleep(FILE_PAUSE_SECONDS)
                survey = await self._survey()
                orphans, unreferenced = orphans & survey.orphans, unreferenced & survey.unreferenced
        obstacles = (
            *describe_snapshots(state.snapshots, survey.keepers | remover.keepers),
            *survey.describe_versions(),
            *survey.backlogs.describe(),
            *survey.describe_undo(),
            *describe_files(orphans, unreferenced),
            *sorted(remover.obstacles, key=lambda each: each.kind),
        )
        if remover.keepers and not obstacles:
            raise Busy("a snapshot was deleted during the erasure's survey")
        return changed, obstacles or await self._wait_for_readers(job, survey.keepers)

    async def _survey(self) -> KeeperSurvey:
        state = self._state
        reader = state.views.new_reader(self._context.record.epoch)
        at = state.open_view(math.inf, reader)
        try:
            survey = KeeperSurvey(self._context.record.kind, at, state.retained_sequences(), state.feeds)
            async for states in self._index.walk(b""):
                survey.add(states)
            if not state.retains(at):
                raise Busy("too many listings are in progress")
        finally:
            state.views.leave(at, reader)
        return survey

    async def _wait_for_readers(self, job: _Job, keepers: set[int]) -> Obstacles:
        """Wait until the listings that still show deleted data have ended."""
        deadline = self._clock.now() + LISTING_SECONDS
        while not keepers.isdisjoint(self._state.retained_sequences()):
            if clones := tuple(find_clones(self._control.views, self._state.volume)):
                return clones
            if self._clock.now() > deadline:
                text = "A listing that began before a deletion is still in progress. Wait until it has ended."
                return (Remainder("listing", "", text),)
            self._advance(job, "waiting")
            await trio.sleep(PAUSE_SECONDS_MAX)
        return ()

    # --- the index

    async def _clean_index(self, job: _Job) -> None:
        """Write an index and a checkpoint that hold nothing of what the survey has covered."""
        state, parts, start = self._state, self._parts, b""
        self._advance(job, "merging")
        while start := await self._index.read(partial(state.purge_some, start, KEYS_PER_STEP)):
            if state.map.n_changed >= CHANGED_KEYS_MAX:
                await parts.maintenance.checkpoint_urgently()
        await parts.maintenance.segments.collect_all()
        # A pass that has read a value before its deletion would write it above the boundary.
        relocations = set(state.relocations)
        while not relocations.isdisjoint(state.relocations):  # noqa: ASYNC110  (one pass)
            await trio.sleep(PAUSE_SECONDS_MIN)
        state.sessions.redact_failures()
        await self._wait_for_space(sum(run.info.size for run in state.map.runs))
        await parts.checkpointer.rewrite_runs(self._run_writer, parts.maintenance.checkpoint_urgently)

    async def _wait_for_space(self, n_bytes: int) -> None:
        """Wait like a client's write, because copying frees nothing. The reserve is left to deletions."""
        await self._parts.wait_for_space(n_bytes)
        if self._parts.journal.is_full:
            raise self._context.no_space()

    # --- chunks

    async def _find_suspects(
        self, boundary: ChunkId, with_tails: set[ChunkId]
    ) -> list[tuple[ChunkId, ChunkEntry]]:
        table, suspects = self._state.chunks, list[tuple[ChunkId, ChunkEntry]]()

        def add(chunks: list[ChunkId]) -> None:
            checkpoint = self._parts.checkpointer.needed_chunks()
            for chunk in chunks:
                entry = table.find(chunk)
                if entry and (chunk in with_tails or is_suspect(chunk, entry, boundary, checkpoint)):
                    suspects.append((chunk, entry))

        await run_sliced(for_each_slice(table.walk(), add))
        return suspects

    async def _empty_chunks(self, job: _Job, boundary: ChunkId, with_tails: set[ChunkId]) -> Obstacles:
        """Seal, empty and drop the suspect chunks. Clients may commit further references meanwhile."""
        fewest, n_pauses, stuck_since = (math.inf, 0), 0, self._clock.now()
        while suspects := await self._find_suspects(boundary, with_tails):
            if clones := tuple(find_clones(self._control.views, self._state.volume)):
                return clones
            n_bytes = sum(entry.distinct_bytes for _, entry in suspects)
            job.total_bytes = job.done_bytes + n_bytes
            if (len(suspects), n_bytes) < fewest:
                fewest, n_pauses, stuck_since = (len(suspects), n_bytes), 0, self._clock.now()
            is_waiting = all(awaits_client(entry) for _, entry in suspects)
            if self._clock.now() - stuck_since > STUCK_SECONDS + is_waiting * SESSION_IDLE_SECONDS:
                return tuple(describe_stuck(suspects))
            self._advance(job, "waiting" if is_waiting else "rewriting")
            await self._unpin(suspects)
            await self._move_values(job, suspects)
            await self._parts.maintenance.release_dead_chunks()
            await trio.sleep(backoff_delay(n_pauses, PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX))
            n_pauses += 1
        return ()

    async def _unpin(self, suspects: list[tuple[ChunkId, ChunkEntry]]) -> None:
        """Seal the open chunks, and move the start of the journal past its suspect ones."""
        journal = self._context.control_record.journal_chunks()
        pinned = {chunk: entry for chunk, entry in suspects if entry.length == OPEN or chunk in journal}
        if any(entry.purpose in (PACKED, RUN) for entry in pinned.values()):
            self._parts.writers.seal_idle_chunks()
        await self._parts.reclaimer.unpin(tuple(pinned))

    async def _move_values(self, job: _Job, suspects: list[tuple[ChunkId, ChunkEntry]]) -> None:
        """Empty the chunks in batches, and delete each batch, so that little extra space is needed."""
        packer, table = self._parts.packer, self._state.chunks
        movable = [(chunk, entry) for chunk, entry in suspects if entry.opened > table.retained_through]
        bytes_max = CHUNK_BYTES_MAX // 4 if self._context.is_space_short() else ROUND_BYTES_MAX
        batches = list(plan_batches(movable, bytes_max))
        for index, batch in enumerate(batches):
            if self._state.anchors:
                return
            upcoming = [chunk for later in batches[index + 1 : index + SHORTLIST_CHUNKS] for chunk in later]
            await self._wait_for_space(0)
            async with self._context.services.memory.packing_slots:
                await packer.empty(frozenset(batch), upcoming[:SHORTLIST_CHUNKS])
            job.done_bytes = min(job.total_bytes, job.done_bytes + packer.pass_bytes)
            await self._parts.maintenance.release_dead_chunks()
