"""Crash exploration of a node's disk: appends, seals, deletes, fences, slot reuse and reads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import cache
from random import Random

from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import FragmentSpec, FragmentState
from blockstore.errors import BlockStoreError, FragmentSealed, NotFound, OffsetMismatch, StaleEpoch
from blockstore.ids import ChunkId, DiskId, KiB, MiB, VolumeId
from blockstore.node.disk.formatting import format_disk
from blockstore.node.disk.fragment_store import FragmentStore
from tests.support.crash.losses import DiskState, WatchedDisk
from tests.support.small_files import small_files

DISK = DiskId(3)
CLUSTER = "test"
VOLUME = VolumeId(7)
SPEC = FragmentSpec(shard_index=0, k=1, m=2, capacity=MiB)
N_FENCE_RECORDS = 10
REFUSALS = (FragmentSealed, NotFound, OffsetMismatch, StaleEpoch)


def chunk(number: int, epoch: int = 1) -> ChunkId:
    return ChunkId(VOLUME, epoch, number)


A, B, C = chunk(1), chunk(2), chunk(3)  # open; sealed; deleted, and its slot is the next to be used
D, E, F = chunk(4), chunk(5), chunk(6, epoch=2)  # to be created


@cache
def stream(chunk_id: ChunkId) -> bytes:
    """Return the chunk's test data, derived from its ID."""
    return Random(str(chunk_id)).randbytes(64 * KiB)


@dataclass(frozen=True, slots=True)
class ChunkExpectation:
    """What was requested and acknowledged for one chunk."""

    ends: tuple[int, ...] = ()  # end offsets of unrefused appends, and so the possible lengths
    told: int = -1  # acknowledged length; -1 if creation was not acknowledged
    seals_asked: tuple[int, ...] = ()
    acked_seal: int | None = None
    delete_requested: bool = False
    delete_acked: bool = False
    is_gone: bool = False  # found to be absent after a crash


@dataclass(frozen=True, slots=True)
class NodeExpectation:
    chunks: tuple[tuple[ChunkId, ChunkExpectation], ...]
    acked_epoch: int = 1
    requested_epoch: int = 1


class NodeCrashWorkload:
    def __init__(self, disk: WatchedDisk, facts: NodeExpectation) -> None:
        self.disk = disk
        self.chunks = dict(facts.chunks)
        self.acked_epoch, self.requested_epoch = facts.acked_epoch, facts.requested_epoch
        self.store = FragmentStore(disk, DISK, CLUSTER, _no_event)
        self.store.recover()
        self.store.start()
        self.store.create_spares()
        disk.settle()

    def facts(self) -> NodeExpectation:
        return NodeExpectation(tuple(sorted(self.chunks.items())), self.acked_epoch, self.requested_epoch)

    def ask(self, operation: str) -> None:
        OPERATIONS[operation](self)

    # Each operation records its request and its acknowledgment.

    def append(self, chunk_id: ChunkId, length: int, epoch: int | None = None) -> None:
        epoch = chunk_id.epoch if epoch is None else epoch
        before = self._of(chunk_id)
        offset = max(before.ends, default=0)
        end = offset + length
        # A power failure can leave an empty fragment: the header without the first append.
        self._set(chunk_id, ends=(*(before.ends or (0,)), end), is_gone=False)
        self._record_requested_epoch(epoch)
        data = stream(chunk_id)[offset:end]

        def told(outcome: object) -> None:
            current = self._of(chunk_id)
            if isinstance(outcome, BlockStoreError):
                assert isinstance(outcome, REFUSALS), outcome
                remaining = tuple(
                    known_end for known_end in current.ends if known_end != end or known_end in before.ends
                )
                self._set(chunk_id, ends=remaining if before.ends or len(remaining) > 1 else ())
                return
            assert outcome == end, outcome
            self._set(chunk_id, told=max(current.told, end))
            self._record_acked_epoch(epoch)

        spec = SPEC if offset == 0 else None
        self.store.append(chunk_id, epoch, offset, memoryview(data), crc32c(data), spec, told)

    def seal(self, chunk_id: ChunkId, length: int, epoch: int) -> None:
        self._record_requested_epoch(epoch)
        before = self._of(chunk_id)
        self._set(chunk_id, seals_asked=(*before.seals_asked, length))

        def told(error: BlockStoreError | None) -> None:
            current = self._of(chunk_id)
            if error is not None:
                assert isinstance(error, REFUSALS), error
                self._set(chunk_id, seals_asked=before.seals_asked)
                return
            self._set(chunk_id, acked_seal=length, told=length, ends=(*current.ends, length))
            self._record_acked_epoch(epoch)

        self.store.seal(chunk_id, epoch, length, told)

    def delete(self, chunk_id: ChunkId, epoch: int) -> None:
        self._record_requested_epoch(epoch)
        was_requested = self._of(chunk_id).delete_requested
        self._set(chunk_id, delete_requested=True)

        def told(error: BlockStoreError | None) -> None:
            if error is not None:
                assert isinstance(error, REFUSALS), error
                self._set(chunk_id, delete_requested=was_requested)
                return
            self._set(chunk_id, delete_acked=True)
            self._record_acked_epoch(epoch)

        self.store.delete(chunk_id, epoch, told)

    def fence(self, epoch: int, *chunks: ChunkId) -> None:
        before = self.requested_epoch
        self._record_requested_epoch(epoch)

        def told(states: tuple[FragmentState, ...] | BlockStoreError) -> None:
            if isinstance(states, BlockStoreError):
                assert isinstance(states, StaleEpoch), states
                assert before > epoch
                return
            self._record_acked_epoch(epoch)
            for state in states:
                now = self._of(state.chunk)
                assert state.length in now.ends
                self._set(state.chunk, told=max(now.told, state.length))

        self.store.fence(VOLUME, epoch, chunks, told)

    def read(self, chunk_id: ChunkId) -> None:
        """Read all bytes of the chunk that are durable so far."""
        states = self.store.inventory.states((chunk_id,))
        length = states[0].length if states else 0
        if not length:
            return

        def told(data: memoryview | BlockStoreError) -> None:
            if isinstance(data, BlockStoreError):
                assert isinstance(data, NotFound), data
                assert self._of(chunk_id).delete_requested
                return
            assert data == stream(chunk_id)[:length]
            current = self._of(chunk_id)
            if current.acked_seal is None and not current.seals_asked:
                self._set(chunk_id, told=max(current.told, length))

        self.store.reads.submit_read(chunk_id, 0, length, told)

    def _of(self, chunk_id: ChunkId) -> ChunkExpectation:
        return self.chunks.get(chunk_id, ChunkExpectation())

    def _set(self, chunk_id: ChunkId, **changes: object) -> None:
        self.chunks[chunk_id] = replace(self._of(chunk_id), **changes)  # type: ignore[arg-type]  # names are fields

    def _record_requested_epoch(self, epoch: int) -> None:
        self.requested_epoch = max(self.requested_epoch, epoch)

    def _record_acked_epoch(self, epoch: int) -> None:
        self.acked_epoch = max(self.acked_epoch, epoch)


def _no_event(code: str, text: str) -> None:
    raise AssertionError(f"{code}: {text}")


def _two_appends(story: NodeCrashWorkload) -> None:
    story.append(A, 7)
    story.append(A, 600)


def _two_reads(story: NodeCrashWorkload) -> None:
    story.read(A)
    story.read(B)


OPERATIONS: dict[str, Callable[[NodeCrashWorkload], None]] = {
    "append": lambda story: story.append(A, 100),
    "append-twice": _two_appends,
    "append-over-the-grid": lambda story: story.append(A, 14 * KiB),
    "append-under-2": lambda story: story.append(A, 900, epoch=2),
    "create": lambda story: story.append(D, 300),
    "create-empty": lambda story: story.append(E, 0),
    "create-under-2": lambda story: story.append(F, 1000),
    "seal": lambda story: story.seal(A, max(story.chunks[A].ends), 1),
    "seal-lower-under-2": lambda story: story.seal(A, 100, 2),
    "delete": lambda story: story.delete(A, 1),
    "delete-sealed-under-2": lambda story: story.delete(B, 2),
    "fence-2": lambda story: story.fence(2, A, B),
    "fence-3": lambda story: story.fence(3, A, D),
    "read": _two_reads,
}


class NodeSubject:
    name = "node"
    operations = tuple(OPERATIONS)
    starts = ("few-slots", "many-slots")
    """With "many-slots", freed slots are removed and the fence file is almost full."""

    def small_files(self) -> AbstractContextManager[None]:
        """Shrink the files so that some sequences fill the fence file."""
        return small_files(log_bytes=8 * KiB, fence_bytes=8 * KiB, n_fences=N_FENCE_RECORDS)

    def begin(self, start: str) -> tuple[WatchedDisk, NodeCrashWorkload]:
        state, facts = _start(start)
        disk = WatchedDisk(state)
        return disk, NodeCrashWorkload(disk, facts)

    def is_relevant(self, start: str, operations: Sequence[str]) -> bool:
        """Return True if the operations free a slot or add at least two fence records."""
        return any("delete" in name for name in operations) or (
            sum("under" in name or "fence" in name for name in operations) > 1
        )

    def recover(self, disk: WatchedDisk, facts: NodeExpectation) -> NodeExpectation:
        store, recovered = _recover_and_check(disk, facts)
        store.close()
        return recovered

    def go_on(self, disk: WatchedDisk, facts: NodeExpectation) -> NodeExpectation:
        """Append to every open fragment, create new ones, and raise the fence."""
        story = NodeCrashWorkload(disk, facts)
        for chunk_id, expected in facts.chunks:
            if not (expected.is_gone or expected.seals_asked or expected.delete_acked):
                story.append(chunk_id, 50, epoch=max(chunk_id.epoch, facts.acked_epoch))
        story.append(chunk(20, epoch=facts.acked_epoch), 40)
        story.append(chunk(21, epoch=facts.acked_epoch), 40)
        disk.settle()
        story.fence(facts.acked_epoch + 1, *(chunk_id for chunk_id, _ in facts.chunks))
        disk.settle()
        for expected in story.chunks.values():
            assert (
                expected.is_gone
                or expected.seals_asked
                or expected.delete_acked
                or expected.told == max(expected.ends)
            )
        assert story.acked_epoch == facts.acked_epoch + 1
        story.store.close()
        return story.facts()


@cache
def _start(start: str) -> tuple[DiskState, NodeExpectation]:
    disk = WatchedDisk()
    format_disk(disk, DISK, CLUSTER)
    story = NodeCrashWorkload(disk, NodeExpectation(()))
    extra_chunks = [chunk(number) for number in range(10, 17)] if start == "many-slots" else []
    for chunk_id in (A, B, C, *extra_chunks):
        story.append(chunk_id, 100)
        story.append(chunk_id, 5000)
    disk.settle()
    story.append(A, 20 * KiB)
    disk.settle()
    story.append(A, 1)
    story.seal(B, 5100, 1)
    for chunk_id in (*extra_chunks, C):
        disk.settle()
        story.delete(chunk_id, 1)
    disk.settle()
    story.store.close()
    facts = story.facts()
    return disk.freeze(), NodeExpectation(
        tuple((chunk_id, _settled(expected)) for chunk_id, expected in facts.chunks)
    )


def _settled(expected: ChunkExpectation) -> ChunkExpectation:
    return replace(expected, ends=(100, expected.told) if expected.told > 100 else expected.ends)


# Checking recovery


def _recover_and_check(disk: WatchedDisk, facts: NodeExpectation) -> tuple[FragmentStore, NodeExpectation]:
    chunks = dict(facts.chunks)
    events = list[tuple[str, str]]()
    store = FragmentStore(disk, DISK, CLUSTER, lambda code, text: events.append((code, text)))
    store.recover()
    early = store._early_events or []
    states, is_complete = store.inventory.page(None, 100)
    assert is_complete
    assert not store.suspect
    for code, text in (*events, *early):
        assert code == "fragment-doubtful", text
        assert any(max(expected.ends, default=0) > expected.told for expected in chunks.values()), text
    recovered = {state.chunk: state for state in states}
    n_free = sum(map(len, store._slots.slots._free.values()))
    assert len(disk.names("fragments")) == len(recovered) + n_free, "a slot is neither used nor free"
    assert len(recovered) == len(states)
    for chunk_id in recovered:
        assert chunk_id in chunks, f"{chunk_id} appeared from nowhere"
    after = {
        chunk_id: _check_chunk(store, disk, chunk_id, expected, recovered.get(chunk_id))
        for chunk_id, expected in chunks.items()
    }
    epoch = store.highest_epoch(VOLUME)
    assert facts.acked_epoch <= epoch <= facts.requested_epoch, f"epoch {epoch}"
    assert all(epoch >= chunk_id.epoch for chunk_id in recovered)
    refused = list[object]()
    store.append(chunk(99, epoch - 1), epoch - 1, 0, memoryview(b""), 0, SPEC, refused.append)
    assert isinstance(refused[0], StaleEpoch)
    return store, NodeExpectation(tuple(sorted(after.items())), epoch, epoch)


def _check_chunk(
    store: FragmentStore,
    disk: WatchedDisk,
    chunk_id: ChunkId,
    expected: ChunkExpectation,
    state: FragmentState | None,
) -> ChunkExpectation:
    """Check a recovered chunk and return what counts as acknowledged from now on."""
    if expected.delete_acked:
        assert state is None, f"{chunk_id} was deleted"
        late = list[object]()
        store.append(chunk_id, chunk_id.epoch, 0, memoryview(b"late"), crc32c(b"late"), SPEC, late.append)
        assert late, f"{chunk_id} is created again"
        assert isinstance(late[0], (FragmentSealed, StaleEpoch))
        return expected
    if state is None:
        assert expected.told < 0 or expected.delete_requested or expected.is_gone, f"{chunk_id} is lost"
        return ChunkExpectation(is_gone=True, delete_requested=expected.delete_requested)
    assert not expected.is_gone, f"{chunk_id} came back"
    if state.sealed:
        assert state.length in expected.seals_asked, f"{chunk_id} is sealed at {state.length}"
        assert expected.acked_seal in (None, state.length), f"{chunk_id} is sealed at {state.length}"
    else:
        assert expected.acked_seal is None, f"{chunk_id} is not sealed any more"
        assert state.length in expected.ends, f"{chunk_id} has {state.length} bytes"
        assert state.length >= expected.told, f"{chunk_id} has {state.length} bytes of {expected.told}"
    if state.length:
        data = list[memoryview | BlockStoreError]()
        store.reads.submit_read(chunk_id, 0, state.length, data.append)
        disk.settle()
        assert not isinstance(data[0], BlockStoreError), data[0]
        assert data[0] == stream(chunk_id)[: state.length], f"{chunk_id} has other bytes"
    seals = (state.length,) if state.sealed else ()
    return ChunkExpectation(
        (state.length,),
        state.length,
        seals,
        state.length if state.sealed else None,
        expected.delete_requested,
    )
