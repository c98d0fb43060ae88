"""In-memory nodes that implement the fragment protocol, for testing chunk reads and writes.

Each node has one disk with the node's number. Time comes from trio or, with `blocking`, from a counter that
sleeping advances, so that nothing suspends. Appends are applied in order when sent and acknowledged `delay`
seconds later.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

import trio

from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import (
    AppendFragment,
    Failed,
    FragmentAppended,
    FragmentData,
    FragmentSpec,
    Granted,
    NodeView,
    Placement,
    ReadFragments,
    View,
)
from blockstore.errors import (
    BlockStoreError,
    ConnectionLost,
    Corrupt,
    DeadlineExceeded,
    DiskFailed,
    FragmentFull,
    FragmentSealed,
    InvalidRequest,
    NotFound,
    OffsetMismatch,
    StaleEpoch,
    to_wire,
)
from blockstore.ids import ChunkId, DiskId, NodeId, VolumeId
from blockstore.runtime.deadlines import (
    CallDeadline,
)
from blockstore.runtime.interfaces import (
    Address,
    Buffer,
    Message,
    Notifier,
    Payload,
    RpcResponse,
)
from blockstore.runtime.trio_caller import TrioNotifier

VOLUME = VolumeId(7)


@dataclass
class FakeFragment:
    spec: FragmentSpec
    data: bytearray = field(default_factory=bytearray)
    sealed: bool = False
    rotten: bool = False  # its checksum fails when it is read
    misplaced: bool = False  # Reads return wrong bytes with a matching checksum.


class FakeNode:
    def __init__(self, number: int) -> None:
        self.disk = DiskId(number)
        self.fragments: dict[ChunkId, FakeFragment] = {}
        self.delay = 0.001
        self.is_dead = False
        self.is_paused = False
        self.fenced = 0
        self.appends_left = -1  # The disk fails after this many appends.
        self.n_messages = 0
        self.asked: list[tuple[ChunkId, int, int]] = []

    def serve(self, message: Message, payload: bytes) -> tuple[Message, bytes]:
        self.n_messages += 1
        if isinstance(message, AppendFragment):
            return self._append(message, payload), b""
        assert isinstance(message, ReadFragments)
        crcs: list[int] = []
        failed: dict[int, Failed] = {}
        parts: list[bytes] = []
        for index, fragment_range in enumerate(message.ranges):
            assert fragment_range.disk == self.disk
            self.asked.append((fragment_range.chunk, fragment_range.offset, fragment_range.length))
            try:
                parts.append(self._read(fragment_range.chunk, fragment_range.offset, fragment_range.length))
                crcs.append(crc32c(parts[-1]))
            except BlockStoreError as error:
                failed[index] = Failed(*to_wire(error))
                crcs.append(0)
        return FragmentData(tuple(crcs), failed), b"".join(parts)

    def _append(self, message: AppendFragment, payload: bytes) -> FragmentAppended:
        assert message.disk == self.disk
        assert message.chunk.epoch == message.epoch
        if message.epoch < self.fenced:
            raise StaleEpoch(message.chunk.volume, message.epoch, self.fenced)
        if self.appends_left == 0:
            raise DiskFailed(int(self.disk), "Input/output error")
        self.appends_left -= 1
        fragment = self.fragments.get(message.chunk)
        if fragment is None:
            if message.create is None:
                raise OffsetMismatch(0)
            fragment = self.fragments[message.chunk] = FakeFragment(message.create)
        assert crc32c(payload) == message.crc
        if fragment.sealed:
            raise FragmentSealed(len(fragment.data))
        if message.offset != len(fragment.data):
            raise OffsetMismatch(len(fragment.data))
        if message.offset + len(payload) > fragment.spec.capacity:
            raise FragmentFull
        fragment.data += payload
        return FragmentAppended(len(fragment.data))

    def _read(self, chunk: ChunkId, offset: int, length: int) -> bytes:
        fragment = self.fragments.get(chunk)
        if fragment is None:
            raise NotFound(f"fragment of chunk {chunk}")
        if offset + length > len(fragment.data):
            raise InvalidRequest("The range is past the end of the fragment.")
        if fragment.rotten:
            raise Corrupt(f"Fragment of chunk {chunk}", f"disk {self.disk}")
        data = bytes(fragment.data[offset : offset + length])
        return bytes(byte ^ 0x55 for byte in data) if fragment.misplaced else data


class FakeCluster:
    """Nodes, the caller that reaches them, and an owner that grants chunks."""

    def __init__(self, n_nodes: int, *, blocking: bool = False) -> None:
        self.nodes = {number: FakeNode(number) for number in range(1, n_nodes + 1)}
        self.blocking = blocking
        self.placements: dict[ChunkId, Placement] = {}
        self.finished: dict[ChunkId, int] = {}
        self.avoided: list[tuple[DiskId, ...]] = []
        self.n_grants = 0
        self.grant_delay = 0.0
        self.epoch = 1
        self.n_released = 0
        self.n_payloads = 0
        self._clock = 0.0
        self._ticket = itertools.count()

    # --- Caller

    def now(self) -> float:
        return self._clock if self.blocking else trio.current_time()

    def wall(self) -> float:
        return self.now()

    async def sleep(self, seconds: float) -> None:
        await self.sleep_until(self.now() + seconds)

    async def sleep_until(self, when: float) -> None:
        if self.blocking:
            self._clock = max(self._clock, when)
        else:
            await trio.sleep_until(when)

    def new_notifier(self) -> Notifier:
        assert not self.blocking, "blocking calls never wait for each other"
        return TrioNotifier(self)

    def shield(self, seconds: float) -> AbstractContextManager[object]:
        return nullcontext()

    def call_group(self) -> FakeFlight:
        return FakeFlight(self)

    async def call(
        self, address: Address, message: Message, payload: Sequence[Buffer], deadline: CallDeadline
    ) -> RpcResponse:
        flight = self.call_group()
        flight.start(None, address, message, payload, deadline)
        taken = await flight.next(float(deadline) + 1)
        assert taken is not None
        if isinstance(taken[1], BlockStoreError):
            raise taken[1]
        return taken[1]

    def respond(
        self, address: Address, message: Message, payload: Sequence[Buffer], deadline: CallDeadline
    ) -> tuple[float, RpcResponse | BlockStoreError]:
        """Return the arrival time and the response or error."""
        node = self.nodes[address.port]
        now, deadline = self.now(), float(deadline)
        if node.is_dead:
            return now, ConnectionLost(f"{address} hung up")
        if node.is_paused:
            return deadline, DeadlineExceeded(f"{address} did not answer")
        try:
            reply, data = node.serve(message, b"".join(payload))
        except BlockStoreError as error:
            return now + node.delay, error
        if now + node.delay > deadline:
            return deadline, DeadlineExceeded(f"{address} did not answer")
        self.n_payloads += 1
        return now + node.delay, RpcResponse(reply, Payload(memoryview(data), self._on_release))

    def _on_release(self) -> None:
        self.n_released += 1

    # --- control plane and owner

    def view(self, dead: Sequence[int] = ()) -> View:
        nodes = tuple(
            NodeView(NodeId(n), "node", n, "", f"host-{n}", (), n not in dead, (DiskId(n),))
            for n in self.nodes
        )
        return View("test", 1, NodeId(1), nodes, None)

    def place(self, k: int, m: int) -> Placement:
        """Place a chunk on the first usable disks, leaving holes if there are too few."""
        avoided = set(self.avoided[-1]) if self.avoided else set[DiskId]()
        good = [n.disk for n in self.nodes.values() if not n.is_dead and n.disk not in avoided]
        return Placement(k, m, tuple((good + [DiskId(0)] * (k + m))[: k + m]))

    def granter(self, k: int, m: int, capacity: int) -> Any:
        async def grant(
            finished: tuple[tuple[ChunkId, int], ...], avoid: tuple[DiskId, ...], deadline: float
        ) -> Granted:
            if self.grant_delay:
                await self.sleep(self.grant_delay)
            for chunk, length in finished:
                assert chunk not in self.finished, "a chunk is reported only once"
                self.finished[chunk] = length
            self.avoided.append(avoid)
            self.n_grants += 1
            chunk = ChunkId(VOLUME, self.epoch, self.n_grants)
            self.placements[chunk] = self.place(k, m)
            return Granted(chunk, self.epoch, self.placements[chunk], capacity)

        return grant


class FakeFlight:
    def __init__(self, cluster: FakeCluster) -> None:
        self._cluster = cluster
        self._coming: list[tuple[float, int, Any, RpcResponse | BlockStoreError]] = []
        self._ticket = itertools.count()

    def start(
        self,
        tag: object,
        address: Address,
        message: Message,
        payload: Sequence[Buffer],
        deadline: CallDeadline,
    ) -> None:
        due, outcome = self._cluster.respond(address, message, payload, deadline)
        heapq.heappush(self._coming, (due, next(self._ticket), tag, outcome))

    async def next(self, until: float) -> tuple[Any, RpcResponse | BlockStoreError] | None:
        if not self._coming:
            return None
        due = self._coming[0][0]
        await self._cluster.sleep_until(max(min(due, until), self._cluster.now()))
        if due > until:
            return None
        _, _, tag, outcome = heapq.heappop(self._coming)
        return tag, outcome

    def abandon(self) -> None:
        for _, _, _, outcome in self._coming:
            if isinstance(outcome, RpcResponse):
                outcome.payload.release()
        self._coming.clear()


def drive[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, as the blocking client does."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("it waited for an event loop")
