"""Invariants on epochs, leases, journals and sealed chunks, checked across all nodes.

Each check raises `InvariantViolation`. `tests/integration/simulation/cores/test_checkers.py` shows each one
failing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, Protocol

from blockstore.codec.files.journal_record import EpochRecord, JournalRecord, MovedRecord, SkipRecord
from blockstore.codec.files.run_file import Result, decode_version
from blockstore.codec.messages import Extent, WriteResponse
from blockstore.ids import ChunkId, DiskId, RequestId, VolumeId
from blockstore.volume.journal.state import VolumeState
from blockstore.volume.lsm.sorted_run import KeyState
from blockstore.volume.lsm.versioned_map import VersionedMap
from tests.support.simulation.cores.history import InvariantViolation
from tests.support.usage_scan import sum_usage

if TYPE_CHECKING:
    from tests.support.simulation.cores.node import CoreNode
    from tests.support.simulation.cores.owner import OwnerRun

USAGE_CHECK_RECORDS = 50
"""The usage counter is compared with a full scan at this interval, and after every takeover."""


class SimLeaseHolder(Protocol):
    """A node that may hold a volume lease."""

    name: str

    def would_serve(self, volume: VolumeId) -> bool:
        """Return True if the node would serve a read of the volume now."""
        ...


class VolumeInvariants:
    def __init__(self) -> None:
        self.n_applied = 0
        self.n_replayed = 0
        self.n_packed = 0
        self.n_merged = 0
        self.n_blocks_fetched = 0
        self.run_bytes: dict[tuple[Extent, ...], bytes] = {}
        """The bytes of every sorted run written, by its extents."""
        self._claims: dict[tuple[VolumeId, int], str] = {}
        self._named: set[ChunkId] = set()
        self._applied: dict[VolumeId, list[tuple[JournalRecord, Result]]] = {}
        self._sequences: dict[VolumeId, list[int]] = {}  # Those of `_applied`. A `SkipRecord` leaves a gap.
        self._n_named: dict[VolumeId, int] = {}  # Applied records in journals known to the control plane.
        self._before: dict[VolumeId, int] = {}  # Last sequence a clone inherited from its parent.
        self._states: dict[VolumeId, VolumeState] = {}  # State of the owner that applied last.
        self._executed_requests: dict[RequestId, int] = {}
        self._sealed: dict[tuple[DiskId, ChunkId], tuple[int, bytes]] = {}
        self._rotten: set[tuple[DiskId, ChunkId]] = set()
        self.holders: list[SimLeaseHolder] = []

    # --- owners

    def on_claimed(self, volume: VolumeId, epoch: int, by: CoreNode) -> None:
        self.claim(volume, epoch, f"{by.name} in its run {by.life}")

    def claim(self, volume: VolumeId, epoch: int, who: str) -> None:
        """Check that each epoch is claimed only once."""
        if (volume, epoch) in self._claims:
            raise InvariantViolation(
                f"epoch {epoch} of volume {volume} belongs to {self._claims[volume, epoch]} and to {who}"
            )
        self._claims[volume, epoch] = who

    def on_chunk_named(self, chunk: ChunkId) -> None:
        """Check that a chunk ID is never reused."""
        if chunk in self._named:
            raise InvariantViolation(f"chunk {chunk} was opened twice")
        self._named.add(chunk)

    def on_serving(self, run: OwnerRun) -> None:
        if run.node.would_serve(run.record.volume):  # An owner that was paused may have lost its lease.
            self.check_alone(run.record.volume, run.node)

    def on_read(self, run: OwnerRun) -> None:
        self.check_alone(run.record.volume, run.node)

    def check_alone(self, volume: VolumeId, holder: SimLeaseHolder) -> None:
        """Check that no node other than `holder` has a lease on the volume."""
        for other in self.holders:
            if other is not holder and other.would_serve(volume):
                raise InvariantViolation(
                    f"{holder.name} serves volume {volume} while {other.name} may answer for it"
                )

    # --- the journal

    def on_applied(
        self,
        state: VolumeState,
        record: JournalRecord,
        sequence: int,
        result: Result,
        *,
        is_named: bool = True,
    ) -> None:
        """Check that replay is deterministic and that each request takes effect only once.

        Records may be discarded until the control plane lists their journal (`is_named`).
        """
        if isinstance(record, EpochRecord) or not sequence % USAGE_CHECK_RECORDS:
            self._check_usage(state)
        applied = self._applied.setdefault(state.volume, [])
        # A clone's journal starts after its parent's records.
        before = self._before.setdefault(state.volume, sequence - 1 if state.chunks.foreign else 0)
        self._states[state.volume] = state
        n_named = self._n_named.get(state.volume, 0)
        sequences = self._sequences.setdefault(state.volume, [])
        index, outcome = bisect_left(sequences, sequence), (record, result)
        is_replay = sequences[index : index + 1] == [sequence] and applied[index] == outcome
        if n_named <= index and not is_replay:
            del applied[index:], sequences[index:]
        if is_named:
            self._n_named[state.volume] = max(n_named, index + 1)
        if index < len(applied):
            self.n_replayed += 1
            if not is_replay:
                raise InvariantViolation(
                    f"volume {state.volume}, sequence {sequence} was applied twice:\n"
                    f"  first {applied[index]}\n  then  {outcome}"
                )
            return
        last = sequences[-1] if sequences else before
        if sequence != max(last + 1, record.to if isinstance(record, SkipRecord) else 0):
            raise InvariantViolation(f"volume {state.volume}: sequence {sequence} follows {last}")
        applied.append(outcome)
        sequences.append(sequence)
        self.n_applied += 1
        if isinstance(record, MovedRecord):
            self.n_packed += len(record.moves)
        request: RequestId | None = getattr(record, "request", None)
        if request is not None and isinstance(result, WriteResponse) and result.sequence == sequence:
            first = self._executed_requests.setdefault(request, sequence)
            if first != sequence:
                raise InvariantViolation(
                    f"request {request} took effect at sequence {first} and at {sequence}"
                )

    def _check_usage(self, state: VolumeState) -> None:
        """Check that the usage counter equals a scan of the keys that it covers."""
        usage = state.map.usage
        if state.quota is not None and not usage.is_known:
            raise InvariantViolation(f"volume {state.volume} enforces a quota without knowing its usage")
        sizes = {
            key: version.size
            for key, (newest, _) in self._keys_of(state.map).items()
            if newest is not None and (usage.counted_to is None or key < usage.counted_to)
            if (version := decode_version(newest)).meta is not None
        }
        if usage.n_bytes != sum_usage(sizes):
            raise InvariantViolation(
                f"volume {state.volume} counts {usage.n_bytes} bytes, but a scan finds {sum_usage(sizes)}"
            )

    def on_dropped(self, state: VolumeState, chunk: ChunkId, others: Collection[VolumeId] = ()) -> None:
        """Check that neither this volume nor any in `others` references a chunk being deleted."""
        self._check_unused(state, chunk)
        for volume in others:
            other = self._states.get(volume)
            # Skip a state that is still replaying.
            if (
                other is not None
                and chunk in other.chunks.foreign
                and [other.sequence] == self._sequences[volume][-1:]
            ):
                self._check_unused(other, chunk)

    def _check_unused(self, state: VolumeState, chunk: ChunkId) -> None:
        for key, (newest, older) in self._keys_of(state.map).items():
            for packed in older if newest is None else (newest, *older):
                version = decode_version(packed)
                if any(extent.chunk == chunk for extent in version.extents):
                    raise InvariantViolation(
                        f"chunk {chunk} is deleted, and {key!r} of volume {state.volume} at sequence "
                        f"{version.sequence} is in it"
                    )

    def _keys_of(self, keys: VersionedMap) -> dict[bytes, KeyState]:
        """Return the state of every key without fetching blocks from nodes."""
        states: dict[bytes, KeyState] = {}
        for run in reversed(keys.runs):
            data = memoryview(self.run_bytes[run.info.extents])
            for body in run.bodies(0, run.n_blocks, data[: run.info.index_at]):
                states |= {key: (newest, older) for key, newest, older in run.entries_in(body)}
        for table in (keys._frozen, keys._recent):
            states |= {} if table is None else table.states
        return states

    # --- disks

    def on_rot(self, disk: DiskId, chunk: ChunkId) -> None:
        """Exempt a deliberately corrupted fragment from the checks."""
        self._rotten.add((disk, chunk))

    def see_sealed(self, disk: DiskId, sealed: Iterable[tuple[ChunkId, int, bytes]]) -> None:
        """Record a disk's sealed fragments and check that they have not changed."""
        for chunk, length, content in sealed:
            if (disk, chunk) in self._rotten:
                continue
            before = self._sealed.setdefault((disk, chunk), (length, content))
            if before[0] != length:
                raise InvariantViolation(
                    f"chunk {chunk} on disk {disk} was sealed at {before[0]} and is {length} long"
                )
            if before[1] != content:
                raise InvariantViolation(
                    f"the bytes of chunk {chunk} on disk {disk} changed after it was sealed"
                )

    def check_replicas(self, is_replicated: Callable[[ChunkId], bool]) -> None:
        by_chunk: dict[ChunkId, list[tuple[DiskId, bytes]]] = {}
        for (disk, chunk), (_, content) in self._sealed.items():
            if (disk, chunk) not in self._rotten and is_replicated(chunk):
                by_chunk.setdefault(chunk, []).append((disk, content))
        for chunk, copies in by_chunk.items():
            first_disk, first = copies[0]
            for disk, content in copies[1:]:
                n = min(len(first), len(content))
                if first[:n] != content[:n]:
                    raise InvariantViolation(f"chunk {chunk} differs between disks {first_disk} and {disk}")
