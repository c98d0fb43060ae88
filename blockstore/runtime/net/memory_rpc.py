"""In-process RPC, for embedded stores, a daemon's calls to itself and the simulator.

A `RpcTransport` delivers each message later, never from within the call that sent it. Errors, ordering and
limits match those of real connections. Messages are frozen and are passed by reference.

A request payload that is a single `bytes` object, or a view of one, is not copied. Any other is copied once,
because the sender may reuse its buffer after the response while the receiver still holds the payload. A
response with a single buffer is not copied, and `on_sent` is called when the receiver releases it. Several
buffers are joined.

There are no pulses. A channel asks the transport and the listener for the progress of each pending call.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from types import TracebackType
from typing import Final, Protocol, Self

import outcome
import trio

from blockstore.config import (
    CALLS_PER_CONNECTION_MAX,
    FRAME_PAYLOAD_BYTES_MAX,
    QUEUED_BYTES_PER_CONNECTION_MAX,
    RECEIVED_BYTES_PER_CONNECTION_MAX,
)
from blockstore.error_codes import peer_closed
from blockstore.errors import (
    AddressInUse,
    BlockStoreError,
    Busy,
    ConnectionLost,
    DeadlineExceeded,
    InvalidRequest,
)
from blockstore.runtime.deadlines import Attempt, CallDeadline
from blockstore.runtime.handler_errors import dispatch_call, has_advanced
from blockstore.runtime.interfaces import (
    Address,
    Buffer,
    BulkAddress,
    Clock,
    FindProgress,
    Handler,
    Message,
    Network,
    OnResponse,
    Payload,
    Peer,
    RpcChannel,
    RpcResponse,
    find_no_progress,
)
from blockstore.runtime.loop.deadline_sweeper import DeadlineSweeper
from blockstore.runtime.loop.owned_nursery import OwnedNursery
from blockstore.runtime.loop.response_waiter import ResponseWaiter
from blockstore.runtime.loop.step import LoopStep, current_step
from blockstore.runtime.net.frame_reader import NO_PAYLOAD
from blockstore.runtime.net.frame_writer import buffer_bytes

_BYTES_MAX: Final = QUEUED_BYTES_PER_CONNECTION_MAX + RECEIVED_BYTES_PER_CONNECTION_MAX
"""The amount that both ends of a real connection buffer before calls fail with Busy."""


class RpcTransport(Protocol):
    """A transport for in-process RPC that preserves the order between each source and target."""

    def transmit(
        self,
        source: str,
        target: str,
        deliver: Callable[[], None],
        *,
        may_repeat: bool,
        about: Message = None,
        payload_bytes: int = 0,
        is_bulk: bool = False,
    ) -> None:
        """Call `deliver` later: at most once, or any number of times if `may_repeat` is set.

        `about` is the request, response or error, for transports that inspect their traffic. `is_bulk`
        selects the connection for large transfers.
        """
        ...

    def is_moving(self, deliver: Callable[[], None]) -> bool:
        """Return True if the message is in a queue that advances."""
        ...

    def withdraw(self, deliver: Callable[[], None]) -> None:
        """Drop the message if a real connection could."""
        ...

    def is_heard(self, source: str, target: str) -> bool:
        """Return True if pulses from `source` would reach `target`."""
        ...

    async def run(self) -> None:
        """Deliver messages while the network is open."""
        ...


class LosslessTransport:
    """A lossless transport that delivers at the end of the current step (`step.py`) or on the next tick."""

    __slots__ = ("_queue", "_step", "_task")

    def __init__(self) -> None:
        self._queue: deque[Callable[[], None]] = deque()
        self._step: LoopStep | None = None  # None until `run` starts
        self._task: trio.lowlevel.Task | None = None

    def transmit(
        self,
        source: str,
        target: str,
        deliver: Callable[[], None],
        *,
        may_repeat: bool,
        about: Message = None,
        payload_bytes: int = 0,
        is_bulk: bool = False,
    ) -> None:
        """Schedule `deliver` for the end of the current step or for the delivery task."""
        if not self._queue and self._step is not None and self._step.is_open:
            self._step.at_end(deliver)
            return
        self._queue.append(deliver)
        task, self._task = self._task, None
        if task is not None:
            trio.lowlevel.reschedule(task, outcome.Value(None))

    def is_moving(self, deliver: Callable[[], None]) -> bool:
        return False

    def withdraw(self, deliver: Callable[[], None]) -> None:
        """Do nothing, because no message waits for longer than a tick."""

    def is_heard(self, source: str, target: str) -> bool:
        return True

    async def run(self) -> None:
        """Run queued deliveries in order until cancelled."""

        def abort(_: object) -> trio.lowlevel.Abort:
            self._task = None
            return trio.lowlevel.Abort.SUCCEEDED

        queue = self._queue
        step = self._step = current_step()
        while True:
            step.begin()
            try:
                for _ in range(len(queue)):  # messages sent by these callbacks wait for the next tick
                    queue.popleft()()
            finally:
                step.end()
            if queue:
                await trio.lowlevel.checkpoint()
            else:
                self._task = trio.lowlevel.current_task()
                await trio.lowlevel.wait_task_rescheduled(abort)


class MemoryNetwork:
    """An in-process `Network`. Leaving its `async with` block fails pending calls with ConnectionLost."""

    def __init__(
        self,
        clock: Clock,
        *,
        carrier: RpcTransport | None = None,
        calls_max: int = CALLS_PER_CONNECTION_MAX,
        listeners: dict[tuple[str, int], MemoryListener] | None = None,
        soon: Callable[[Callable[[], None]], None] | None = None,
    ) -> None:
        """Create a network.

        Networks that share `listeners`, keyed by host and port, can reach each other while using their own
        clocks. `soon` schedules a call on a later tick and defaults to trio's scheduler.
        """
        self.clock = clock
        self.transport: RpcTransport = carrier if carrier is not None else LosslessTransport()
        self.calls_max = calls_max
        self.listeners: dict[tuple[str, int], MemoryListener] = {} if listeners is None else listeners
        self._call_soon = soon
        self._channels: dict[tuple[str, Address], MemoryChannel] = {}
        self._tasks = OwnedNursery()
        self.sweeper = DeadlineSweeper(clock, self._sweep)
        self._token: trio.lowlevel.TrioToken | None = None
        self.is_closed = False

    async def __aenter__(self) -> Self:
        await self._tasks.open()
        self._token = trio.lowlevel.current_trio_token()
        self._tasks.start_soon(self.transport.run)
        self._tasks.start_soon(self.sweeper.run)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self._tasks.close()
        finally:
            self.is_closed = True
            for lane in list(self._channels.values()):
                lane.fail_all(ConnectionLost(f"{lane.address}: the connection was closed locally"))

    def attach(
        self, address: Address, handler: Handler, peer: Peer, find_progress: FindProgress = find_no_progress
    ) -> MemoryListener:
        """Serve `address` until the listener is closed.

        Callers appear as `peer` unless they use `as_peer`.
        """
        if address.endpoint in self.listeners:
            raise AddressInUse(str(address))
        listener = self.listeners[address.endpoint] = MemoryListener(
            self, address, handler, peer, find_progress
        )
        return listener

    def channel(self, address: Address) -> MemoryChannel:
        """Return the channel to `address` from an unnamed source."""
        return self.channel_from("", None, address)

    def as_peer(self, peer: Peer, source: str) -> Network:
        """Return a view of the network whose calls come from `peer` on the machine named `source`."""
        return _PeerView(self, peer, source)

    def channel_from(self, source: str, peer: Peer | None, address: Address) -> MemoryChannel:
        """Return the channel from `source` to `address`, creating it on first use."""
        lane = self._channels.get((source, address))
        if lane is None:
            lane = self._channels[source, address] = MemoryChannel(self, source, peer, address)
        return lane

    def fail_soon(self, on_answer: OnResponse, error: BlockStoreError) -> None:
        """Report an error on a later tick, bypassing the transport, which may be lossy or stopped."""
        if self._call_soon is not None:
            self._call_soon(partial(on_answer, error))
            return
        token = self._token or trio.lowlevel.current_trio_token()
        token.run_sync_soon(on_answer, error)

    def has_pending_calls(self, source: str) -> bool:
        """Return True if calls from `source` are in flight."""
        return any(
            lane.has_pending for (lane_source, _), lane in self._channels.items() if lane_source == source
        )

    # --- fault injection

    @property
    def addresses(self) -> frozenset[Address]:
        """The addresses that were called through this network."""
        return frozenset(lane.address for lane in self._channels.values())

    def drop_connections(self, address: Address, error: BlockStoreError) -> None:
        """Simulate the loss of all connections to `address`, failing their pending calls."""
        for lane in list(self._channels.values()):
            if lane.address.endpoint == address.endpoint:
                lane.fail_all(error)

    def power_off(self) -> None:
        """Simulate a power failure of this machine. Neither its callers nor its peers are notified."""
        self.is_closed = True
        for lane in self._channels.values():
            lane.forget_all()
        for listener in [candidate for candidate in self.listeners.values() if candidate.network is self]:
            listener.power_off()

    def _sweep(self, now: float) -> float:
        """Expire overdue calls on all channels and return the time of the next sweep."""
        busy = [lane for lane in self._channels.values() if lane.has_pending]
        return min((lane.sweep(now) for lane in busy), default=math.inf)


class _PeerView:
    __slots__ = ("_network", "_peer", "_source")

    def __init__(self, network: MemoryNetwork, peer: Peer, source: str) -> None:
        self._network = network
        self._peer = peer
        self._source = source

    def channel(self, address: Address) -> RpcChannel:
        """Return the channel to `address` that carries this peer's identity."""
        return self._network.channel_from(self._source, self._peer, address)


class MemoryChannel:
    __slots__ = (
        "_bytes",
        "_is_bulk",
        "_last_id",
        "_network",
        "_peer",
        "_pending",
        "_source",
        "_stages",
        "_target",
        "address",
    )

    def __init__(self, network: MemoryNetwork, source: str, peer: Peer | None, address: Address) -> None:
        self.address = address
        self._target = str(address)
        self._network = network
        self._source = source
        self._peer = peer
        self._pending: dict[int, tuple[OnResponse, CallDeadline, int]] = {}
        self._stages: dict[int, MemoryCall | Callable[[], None]] = {}
        """Where each pending call is: at the listener, or in transit as the delivery of a message."""
        self._is_bulk = isinstance(address, BulkAddress)
        self._last_id = 0
        self._bytes = 0  # payload bytes of pending calls

    @property
    def has_pending(self) -> bool:
        """Whether any call is awaiting its response."""
        return bool(self._pending)

    def post(
        self, message: Message, payload: Sequence[Buffer], deadline: CallDeadline, on_answer: OnResponse
    ) -> None:
        """Send a request without waiting; `on_answer` receives the response or error."""
        network = self._network
        size = buffer_bytes(payload) if payload else 0
        expiry = float(deadline)
        budget = expiry - network.clock.now()
        refusal = self._find_refusal(size, budget)
        if refusal is not None:
            network.fail_soon(on_answer, refusal)
            return
        self._last_id = call_id = self._last_id + 1
        self._pending[call_id] = (on_answer, deadline, size)
        network.sweeper.schedule(expiry)
        self._bytes += size
        deliver = partial(self._deliver, call_id, message, _request_view(payload) if size else None, budget)
        self._stages[call_id] = deliver
        network.transport.transmit(
            self._source,
            self._target,
            deliver,
            may_repeat=True,
            about=message,
            payload_bytes=size,
            is_bulk=self._is_bulk,
        )

    @trio.lowlevel.enable_ki_protection
    async def call(self, message: Message, payload: Sequence[Buffer], deadline: CallDeadline) -> RpcResponse:
        """Send a request and wait for its response."""
        waiter = ResponseWaiter()
        self.post(message, payload, deadline, waiter)
        return await waiter.wait()

    def sweep(self, now: float) -> float:
        """Fail expired calls and return the earliest remaining deadline."""
        for call_id, (_, deadline, _) in list(self._pending.items()):
            if isinstance(deadline, Attempt) and call_id in self._stages:
                self._update_attempt(deadline, self._stages[call_id], now)
            if float(deadline) <= now:
                self.complete(call_id, DeadlineExceeded(f"{self.address}: the request timed out"))
        return min((float(deadline) for _, deadline, _ in self._pending.values()), default=math.inf)

    def _update_attempt(self, attempt: Attempt, stage: MemoryCall | Callable[[], None], now: float) -> None:
        """Record a call's progress, and withdraw its message if it has expired."""
        transport = self._network.transport
        if not isinstance(stage, MemoryCall):
            if transport.is_moving(stage):
                attempt.on_moved(now)
            if float(attempt) <= now:
                transport.withdraw(stage)
        elif stage in stage.listener.calls and transport.is_heard(self._target, self._source):
            attempt.on_heard(now)
            if has_advanced(stage, stage.listener.find_progress):
                attempt.on_moved(now)

    def complete(self, call_id: int, answer: RpcResponse | BlockStoreError) -> None:
        """Pass an outcome to its pending call, or release it if the call has ended."""
        entry = self._pending.pop(call_id, None)
        if entry is not None:
            on_answer, _, size = entry
            self._bytes -= size
            del self._stages[call_id]
            on_answer(answer)
        elif isinstance(answer, RpcResponse):
            answer.payload.release()

    def fail_all(self, error: BlockStoreError) -> None:
        """Fail every pending call with `error`."""
        for call_id in list(self._pending):
            self.complete(call_id, error)

    def forget_all(self) -> None:
        """Discard all pending calls without running their callbacks."""
        self._pending.clear()
        self._stages.clear()
        self._bytes = 0

    def send_response(self, call_id: int, answer: RpcResponse | BlockStoreError) -> None:
        """Transmit a call's response or error back to the caller."""
        deliver = partial(self.complete, call_id, answer)
        if call_id in self._stages:
            self._stages[call_id] = deliver
        about, size = (
            (answer.message, len(answer.payload.view)) if isinstance(answer, RpcResponse) else (answer, 0)
        )
        self._network.transport.transmit(
            self._target,
            self._source,
            deliver,
            may_repeat=False,
            about=about,
            payload_bytes=size,
            is_bulk=self._is_bulk,
        )

    def _find_refusal(self, size: int, budget: float) -> BlockStoreError | None:
        """Return the error that prevents sending a request now, or None."""
        network, address = self._network, self.address
        if budget <= 0:
            return DeadlineExceeded(f"{address}: the request timed out before it was sent")
        if network.is_closed:
            return ConnectionLost(f"{address}: the connection was closed locally")
        if len(self._pending) >= network.calls_max:
            return Busy(f"{len(self._pending)} requests to {address} are in flight")
        # In one process, this channel leads to all disks. The writers' windows bound their appends.
        if self._bytes + size > _BYTES_MAX and not (
            self._is_bulk and isinstance(network.transport, LosslessTransport)
        ):
            return Busy(f"{self._bytes} bytes are in flight to {address}")
        if size > FRAME_PAYLOAD_BYTES_MAX:
            return InvalidRequest(
                f"The payload of {size} bytes is too large. The limit is {FRAME_PAYLOAD_BYTES_MAX} bytes."
            )
        return None

    def _deliver(self, call_id: int, message: Message, view: memoryview | None, budget: float) -> None:
        """Hand a request to the listener, or fail the call if nothing is listening."""
        listener = self._network.listeners.get(self.address.endpoint)
        if listener is None:
            self.complete(call_id, ConnectionLost(f"{self.address}: Connection refused"))
            return
        payload = NO_PAYLOAD if view is None else Payload(view)
        now, peer = listener.network.clock.now(), self._peer or listener.peer
        call = MemoryCall(listener, self, call_id, peer, message, payload, now + budget, now)
        if call_id in self._stages:
            self._stages[call_id] = call
        listener.take(call)


class MemoryListener:
    def __init__(
        self,
        network: MemoryNetwork,
        address: Address,
        handler: Handler,
        peer: Peer,
        find_progress: FindProgress,
    ) -> None:
        self.find_progress = find_progress
        self.address = address
        self.peer = peer
        self.calls: dict[MemoryCall, None] = {}
        self.network = network
        self._handler = handler

    def take(self, call: MemoryCall) -> None:
        """Register an incoming call and dispatch it to the handler."""
        self.calls[call] = None
        dispatch_call(self._handler, call)

    def drop(self, fingerprint: str, reason: BlockStoreError) -> None:
        """Fail the open calls of the peer with this certificate fingerprint."""
        for call in list(self.calls):
            if call.peer.fingerprint == fingerprint:
                call.fail(reason)

    def close(self) -> None:
        """Stop serving as if the process had died. Pending calls fail with ConnectionLost."""
        self._unregister()
        for call in list(self.calls):
            call.fail(peer_closed(self.address))

    def power_off(self) -> None:
        """Stop serving as if the machine had lost power. Callers are not notified."""
        self._unregister()
        self.calls.clear()

    def _unregister(self) -> None:
        """Remove this listener from the network unless another one has replaced it."""
        if self.network.listeners.get(self.address.endpoint) is self:
            del self.network.listeners[self.address.endpoint]


class MemoryCall:
    """The `IncomingCall` of an in-process connection."""

    __slots__ = ("_call_id", "_channel", "deadline", "listener", "message", "moved_at", "payload", "peer")

    def __init__(
        self,
        listener: MemoryListener,
        lane: MemoryChannel,
        call_id: int,
        peer: Peer,
        message: Message,
        payload: Payload,
        deadline: float,
        now: float,
    ) -> None:
        self.listener = listener
        self._channel: MemoryChannel | None = lane
        self._call_id = call_id
        self.peer = peer
        self.message = message
        self.payload = payload
        self.deadline = deadline
        self.moved_at = now

    def respond(
        self, message: Message, payload: Sequence[Buffer] = (), on_sent: Callable[[], None] | None = None
    ) -> None:
        """Send the response, unless the call has already been answered."""
        lane = self._settle()
        size = buffer_bytes(payload) if payload else 0
        if lane is None or size == 0 or size > FRAME_PAYLOAD_BYTES_MAX:
            if on_sent is not None:
                on_sent()
            if lane is None:
                return
        if size > FRAME_PAYLOAD_BYTES_MAX:
            answer: RpcResponse | BlockStoreError = InvalidRequest(
                f"The payload of {size} bytes is too large. The limit is {FRAME_PAYLOAD_BYTES_MAX} bytes."
            )
        elif size == 0:
            answer = RpcResponse(message, NO_PAYLOAD)
        elif len(payload) == 1:
            answer = RpcResponse(message, Payload(memoryview(payload[0]).cast("B"), on_sent))
        else:
            answer = RpcResponse(message, Payload(memoryview(b"".join(payload))))
            if on_sent is not None:
                on_sent()
        lane.send_response(self._call_id, answer)

    def fail(self, error: BlockStoreError) -> None:
        """Send `error` as the response, unless the call has already been answered."""
        lane = self._settle()
        if lane is not None:
            lane.send_response(self._call_id, error)

    def _settle(self) -> MemoryChannel | None:
        """Mark the call as answered and return its channel, or None if it already was."""
        lane, self._channel = self._channel, None
        self.listener.calls.pop(self, None)
        return lane


class RoutedNetwork:
    """A `Network` that reaches the daemon itself through `local` and all other nodes through `remote`.

    An address with the daemon's host and port but another node ID goes to `remote`, which detects the
    mismatch.
    """

    __slots__ = ("_local", "_remote")

    def __init__(self, local: MemoryNetwork, remote: Network) -> None:
        self._local = local
        self._remote = remote

    def channel(self, address: Address) -> RpcChannel:
        """Return an in-memory channel for a local listener, and a remote one otherwise."""
        own = self._local.listeners.get(address.endpoint)
        is_own = own is not None and address.node in (0, own.address.node)
        return self._local.channel(address) if is_own else self._remote.channel(address)


def _request_view(payload: Sequence[Buffer]) -> memoryview:
    """Return the payload as one immutable view, copying it only if necessary."""
    if len(payload) == 1:
        buffer = payload[0]
        if isinstance(buffer, bytes) or (isinstance(buffer, memoryview) and isinstance(buffer.obj, bytes)):
            return memoryview(buffer).cast("B")
    return memoryview(b"".join(payload))
