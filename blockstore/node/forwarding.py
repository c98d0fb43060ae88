"""A member's side of forwarded appends (decision 0097): it exchanges slices, and assembles their payload.

An assembled append passes through the fragment server like a direct one, with the identity and the checksum
that the client sent to this node. Forwarding thus has no part in authority, fences or durability. Its own
failures are `ForwardingFailed`, after which the client sends directly.

A slice from another node is answered immediately, and a node that is short of memory refuses instead of
waiting. Nodes therefore never wait for each other in a cycle.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Protocol

import trio

from blockstore import config
from blockstore.codec.messages import AppendFragment, AppendStaged, Ok, StageSlice
from blockstore.errors import BlockStoreError, ForwardingFailed, InvalidRequest
from blockstore.ids import ChunkId, DiskId
from blockstore.metrics import Metric, counter, gauge
from blockstore.node.server import WRITER_ROLES, FragmentServer
from blockstore.node.staging import PartialPayload, StagedFragment, WaitingAppend
from blockstore.runtime.buffers import BufferPool
from blockstore.runtime.deadlines import Attempt
from blockstore.runtime.interfaces import (
    Address,
    Clock,
    IncomingCall,
    Network,
    Payload,
    RpcResponse,
    bulk_address,
)
from blockstore.runtime.roles import authorize_call

STAGING_SHARE: Final = 4
"""Payloads take at most 1/STAGING_SHARE of the memory budget."""
TARGET_SILENT_SECONDS: Final = 3 * config.MEMBER_LATE_SECONDS


class DiskRoutes(Protocol):
    def address_of_disk(self, disk: DiskId) -> Address | None: ...

    def is_live(self, disk: DiskId) -> bool: ...


class _AssembledCall:
    """A call as it would have arrived if the client had sent the payload itself."""

    def __init__(self, waiting: WaitingAppend, payload: Payload) -> None:
        call, self.message = waiting
        self.payload, self.peer, self.deadline = payload, call.peer, call.deadline
        self.respond, self.fail = call.respond, call.fail


class SliceForwarder:
    def __init__(
        self,
        server: FragmentServer,
        network: Network,
        nodes: DiskRoutes,
        clock: Clock,
        pool: BufferPool,
        find_budget_bytes: Callable[[], int],
    ) -> None:
        self._server, self._network, self._nodes, self._clock, self._pool = (
            server,
            network,
            nodes,
            clock,
            pool,
        )
        self._find_budget_bytes = find_budget_bytes
        self._fragments: dict[tuple[DiskId, ChunkId], StagedFragment] = {}
        self._forwards: dict[StageSlice, dict[DiskId, Attempt]] = {}
        self._has_fragments = trio.Event()
        self._held_bytes = self._forwarded_bytes = self._n_failures = 0
        server.defer_append = self._defer

    def handle(self, call: IncomingCall) -> bool:
        """Handle a message of a forwarded append, or return False for any other message."""
        message: object = call.message
        if not isinstance(message, StageSlice | AppendStaged):
            return False
        if authorize_call(call, WRITER_ROLES):
            try:
                if isinstance(message, StageSlice):
                    self._on_slice(call, message)
                else:
                    call.payload.release()
                    self._server.check_append(call.peer, message.append, message.length)
                    self._enqueue(call, message.append, message.length)
            except BlockStoreError as error:
                call.payload.release()
                call.fail(error)
        return True

    def find_progress(self, message: StageSlice | AppendStaged) -> float:
        """Return when a pending request last advanced. Raise if a slice waits for a dead node."""
        if isinstance(message, AppendStaged):
            append = message.append
            moved_at, fragment = (
                self._server.find_progress(append),
                self._fragments.get((append.disk, append.chunk)),
            )
            return -math.inf if fragment is not None and append.offset in fragment.payloads else moved_at
        attempts = self._forwards.get(message, {})
        for disk, attempt in attempts.items():
            is_silent = self._clock.now() - attempt.heard_at > config.STALL_CHECK_SECONDS
            if is_silent and not self._nodes.is_live(disk):
                attempt.abandon()
                raise ForwardingFailed(f"cannot forward to disk {disk}: its node is down")
        return max(
            (attempt.moved_at for attempt in attempts.values() if attempt.has_moved), default=-math.inf
        )

    async def run(self) -> None:
        """Discard the fragments that receive no more slices, until cancelled."""
        while True:
            await self._has_fragments.wait()
            while self._fragments:
                await self._clock.sleep_until(self._clock.now() + config.STAGING_SECONDS / 6)
                for key, fragment in list(self._fragments.items()):
                    if self._clock.now() - fragment.active_at > config.STAGING_SECONDS:
                        del self._fragments[key]
                        fragment.fail(ForwardingFailed("the slices of a forwarded append did not arrive"))
                        self._hold(fragment, -fragment.held_bytes)  # A hung disk never returns its payloads.
            self._has_fragments = trio.Event()

    def metrics(self) -> Iterator[Metric]:
        yield gauge(
            "staged_bytes", "Bytes of forwarded appends that are not yet on a disk.", self._held_bytes
        )
        yield counter(
            "forwarded_bytes_total",
            "Bytes of clients' appends that this node sent to other members.",
            self._forwarded_bytes,
        )
        yield counter(
            "forwarding_failures_total",
            "Slices and appends that this node could not forward or had no memory for.",
            self._n_failures,
        )

    # --- assembly

    def _on_slice(self, call: IncomingCall, message: StageSlice) -> None:
        append = AppendFragment(
            message.disk, message.chunk, message.chunk.epoch, message.offset, 0, None, message.grant
        )
        self._server.check_append(call.peer, append, message.length)
        if not len(message.targets) < len({message.disk, *message.targets}) <= config.FORWARDING_MEMBERS_MAX:
            raise InvalidRequest("Invalid request from the client: a slice has too many or repeated targets.")
        if len(call.payload):
            fragment = self._open_fragment(append)
            if message.offset >= fragment.started_end:
                self._open_payload(fragment, message.offset, message.length).add(
                    message.start, call.payload.view
                )
                self._start_ready(fragment)
            if message.targets:
                self._forward(call, message)
                return
        elif waiting := self._fragments.get((message.disk, message.chunk)):
            waiting.active_at = self._clock.now()
        call.payload.release()
        call.respond(Ok())

    def _defer(self, call: IncomingCall, append: AppendFragment) -> bool:
        """Take over a direct append if it must follow appends that wait for their slices."""
        fragment = self._fragments.get((append.disk, append.chunk))
        if (
            fragment is None
            or not (fragment.waiting or fragment.has_failed)
            or isinstance(call, _AssembledCall)
        ):
            return False
        try:
            self._enqueue(call, append, len(call.payload))
            fragment.payloads[append.offset].add(0, call.payload.view)
        except BlockStoreError as error:
            call.fail(error)
        call.payload.release()
        return True

    def _enqueue(self, call: IncomingCall, append: AppendFragment, length: int) -> None:
        fragment = self._open_fragment(append)
        if fragment.is_requested(append.offset):
            raise ForwardingFailed("a forwarded append arrived out of order")
        self._open_payload(fragment, append.offset, length)
        fragment.waiting.append(WaitingAppend(call, append))
        self._start_ready(fragment)

    def _open_fragment(self, append: AppendFragment) -> StagedFragment:
        key, now = (append.disk, append.chunk), self._clock.now()
        if (fragment := self._fragments.get(key)) is None:
            fragment = self._fragments[key] = StagedFragment(now)
            self._has_fragments.set()
        fragment.check_room()
        fragment.active_at = now
        return fragment

    def _open_payload(self, fragment: StagedFragment, offset: int, length: int) -> PartialPayload:
        existing = fragment.payloads.get(offset)
        if length <= 0 or (existing is not None and len(existing.payload) != length):
            raise InvalidRequest("Invalid request from the client: a forwarded append has the wrong length.")
        if existing is None:
            # Deferred appends must not close the receive gate to the slices that they wait for.
            if self._held_bytes + length > min(
                self._find_budget_bytes() // STAGING_SHARE, config.RECEIVED_BYTES_MAX
            ):
                self._n_failures += 1
                reason = "this node has no memory for more forwarded appends"
                fragment.fail(ForwardingFailed(reason))
                raise ForwardingFailed(reason)
            self._hold(fragment, length)
            buffer = self._pool.take(length)
            existing = fragment.payloads[offset] = PartialPayload(
                Payload(buffer.view, partial(self._release, fragment, buffer))
            )
        return existing

    def _release(self, fragment: StagedFragment, buffer: Payload) -> None:
        self._hold(fragment, -min(len(buffer), fragment.held_bytes))
        buffer.release()

    def _hold(self, fragment: StagedFragment, n_bytes: int) -> None:
        fragment.held_bytes += n_bytes
        self._held_bytes += n_bytes

    def _start_ready(self, fragment: StagedFragment) -> None:
        for waiting, payload in fragment.take_ready():
            self._server.handle(_AssembledCall(waiting, payload))

    # --- exchange

    def _forward(self, call: IncomingCall, message: StageSlice) -> None:
        """Send a client's slice to its targets, and answer the call when all have it."""
        addresses = [address for disk in message.targets if (address := self._nodes.address_of_disk(disk))]
        if len(addresses) < len(message.targets):
            self._n_failures += 1
            raise ForwardingFailed(f"cannot forward to disks {message.targets}: the node of one is unknown")
        now, has_failed = self._clock.now(), False
        attempts = self._forwards[message] = {
            disk: Attempt(now, math.inf, TARGET_SILENT_SECONDS, config.STALL_SECONDS_MAX)
            for disk in message.targets
        }

        def on_response(disk: DiskId, outcome: RpcResponse | BlockStoreError) -> None:
            nonlocal has_failed
            del attempts[disk]
            if isinstance(outcome, RpcResponse):
                outcome.payload.release()
            elif not has_failed:
                has_failed = True
                self._n_failures += 1
                error = ForwardingFailed(f"cannot forward to disk {disk}: {outcome}")
                call.fail(error)
                if fragment := self._fragments.get((message.disk, message.chunk)):
                    fragment.fail(error)  # The chunk ends, and other clients may need the memory.
            if not attempts:
                self._forwards.pop(message, None)
                if not has_failed:  # Otherwise a socket may still read the buffer, so it is not reused.
                    call.payload.release()
                    call.respond(Ok())

        for disk, address in zip(message.targets, addresses, strict=True):
            self._forwarded_bytes += len(call.payload)
            onward = StageSlice(disk, message.chunk, message.offset, message.length, message.start)
            self._network.channel(bulk_address(address)).post(
                onward, (call.payload.view,), attempts[disk], partial(on_response, disk)
            )
