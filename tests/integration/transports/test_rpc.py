"""The RPC connection contract, tested on every transport."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
import trio.testing

from blockstore.codec.messages import Event, Events, FragmentAppended, ListFragments, Ok, Ping
from blockstore.config import CALLS_PER_CONNECTION_MAX, FRAME_PAYLOAD_BYTES_MAX
from blockstore.errors import (
    BlockStoreError,
    Busy,
    ConnectionLost,
    DeadlineExceeded,
    InvalidRequest,
    NotOwner,
    OffsetMismatch,
    PermissionDenied,
)
from blockstore.ids import DiskId, NodeId
from blockstore.runtime.interfaces import Address, IncomingCall, RpcChannel, RpcResponse
from blockstore.runtime.trio_caller import TrioCaller
from tests.support.rpc_harness import KINDS, RpcHarness
from tests.support.waiting import LIMIT_SECONDS, async_wait_until

Outcome = RpcResponse | BlockStoreError


@pytest.fixture(params=KINDS)
def lanes(request: pytest.FixtureRequest, tmp_path: Path) -> RpcHarness:
    return RpcHarness(request.param, tmp_path)


def echo(call: IncomingCall) -> None:
    call.respond(call.message, [bytes(call.payload.view)])


def ignore(call: IncomingCall) -> None:
    pass


class Outcomes:
    """Collects the outcomes passed to `on_answer`."""

    def __init__(self, n_expected: int) -> None:
        self.found: list[tuple[int, Outcome]] = []
        self._n_expected = n_expected
        self._complete = trio.Event()

    def on_answer(self, tag: int) -> Callable[[Outcome], None]:
        def record(outcome: Outcome) -> None:
            self.found.append((tag, outcome))
            if len(self.found) >= self._n_expected:
                self._complete.set()

        return record

    async def all(self) -> list[tuple[int, Outcome]]:
        with trio.fail_after(LIMIT_SECONDS):
            await self._complete.wait()
        return self.found


# --- requests and responses


async def test_response_carries_message_and_payload(lanes: RpcHarness) -> None:
    async with lanes.network() as network, lanes.serve(echo) as listener:
        response = await network.channel(listener.address).call(
            FragmentAppended(7), [b"abc", memoryview(b"def")], lanes.soon()
        )
        assert response.message == FragmentAppended(7)
        assert bytes(response.payload.view) == b"abcdef"


@pytest.mark.parametrize(
    "size", [0, 1, 16 * 1024, 16 * 1024 + 1, 64 * 1024, 65_537, 1 << 20, FRAME_PAYLOAD_BYTES_MAX]
)
async def test_payloads_of_every_size_arrive_intact(lanes: RpcHarness, size: int) -> None:
    data = random.Random(size).randbytes(size)
    async with lanes.network() as network, lanes.serve(echo) as listener:
        lane = network.channel(listener.address)
        for _ in range(2):  # The second call uses a pooled buffer.
            response = await lane.call(Ping(), [data], lanes.soon())
            assert response.payload.view == data
            response.payload.release()


async def test_mixed_sizes_in_flight_are_not_confused(lanes: RpcHarness) -> None:
    rng = random.Random(1)
    sizes = [rng.choice([0, 10, 3_000, 17_000, 70_000, 300_000, 2_000_000]) for _ in range(150)]
    data = [rng.randbytes(size) for size in sizes]
    async with lanes.network() as network, lanes.serve(echo) as listener:
        flight = TrioCaller(network, lanes.clock).call_group()
        for index, piece in enumerate(data):
            flight.start(index, listener.address, FragmentAppended(index), [piece], lanes.soon())
        seen: set[int] = set()
        while (completed := await flight.next(lanes.soon())) is not None:
            index, response = completed
            assert isinstance(response, RpcResponse), response
            assert response.message == FragmentAppended(index)
            assert response.payload.view == data[index]
            response.payload.release()
            seen.add(index)
        assert seen == set(range(len(data)))


async def test_a_large_header_arrives(lanes: RpcHarness) -> None:
    events = Events(tuple(Event(number, 0.0, NodeId(1), "code", "x" * 300_000) for number in range(3)), 3)
    async with lanes.network() as network, lanes.serve(echo) as listener:
        lane = network.channel(listener.address)
        for message in (events, Ping(), events, events, Ping()):
            response = await lane.call(message, [b"payload"], lanes.soon())
            assert response.message == message
            assert bytes(response.payload.view) == b"payload"


async def test_requests_arrive_in_the_order_posted(lanes: RpcHarness) -> None:
    arrived: list[int] = []

    def handler(call: IncomingCall) -> None:
        arrived.append(call.message.length)
        call.respond(Ok())

    async with lanes.network() as network, lanes.serve(handler) as listener:
        lane = network.channel(listener.address)
        outcomes = Outcomes(500)
        for number in range(500):
            payload = [b"x" * (40_000 if number % 50 == 0 else 10)]
            lane.post(FragmentAppended(number), payload, lanes.soon(), outcomes.on_answer(number))
        await outcomes.all()
        assert arrived == list(range(500))


async def test_responses_may_be_deferred_and_reordered(lanes: RpcHarness) -> None:
    waiting: list[IncomingCall] = []
    async with lanes.network() as network, lanes.serve(waiting.append) as listener:
        outcomes = Outcomes(3)
        for number in range(3):
            network.channel(listener.address).post(
                FragmentAppended(number), [], lanes.soon(), outcomes.on_answer(number)
            )
        while len(waiting) < 3:
            await trio.testing.wait_all_tasks_blocked(0.01)
        for call in reversed(waiting):
            call.respond(FragmentAppended(call.message.length + 100))
            call.respond(Ok())  # Only the first response counts.
            call.fail(NotOwner(1, 2, 3))
        results = await outcomes.all()
        assert [tag for tag, _ in results] == [2, 1, 0]
        assert all(
            isinstance(response, RpcResponse) and response.message == FragmentAppended(tag + 100)
            for tag, response in results
        )


async def test_handler_may_keep_payload_after_responding(lanes: RpcHarness) -> None:
    held: list[IncomingCall] = []

    def handler(call: IncomingCall) -> None:
        held.append(call)
        call.respond(Ok())

    async with lanes.network() as network, lanes.serve(handler) as listener:
        lane = network.channel(listener.address)
        buffer = bytearray(100_000)
        for number in range(5):
            buffer[:] = bytes([number]) * len(buffer)
            await lane.call(Ping(), [buffer], lanes.soon())  # After the response, the buffer may be reused.
        assert [set(call.payload.view) for call in held] == [{0}, {1}, {2}, {3}, {4}]


async def test_on_sent_is_called_once(lanes: RpcHarness) -> None:
    sent: list[int] = []

    def handler(call: IncomingCall) -> None:
        call.respond(Ok(), [bytearray(300_000)], on_sent=lambda: sent.append(1))

    async with lanes.network() as network, lanes.serve(handler) as listener:
        response = await network.channel(listener.address).call(Ping(), [], lanes.soon())
        response.payload.release()
        response.payload.release()
        await async_wait_until(lambda: sent, poll_seconds=0)
        assert sent == [1]


async def test_handler_sees_peer_and_deadline(lanes: RpcHarness) -> None:
    calls: list[IncomingCall] = []

    def handler(call: IncomingCall) -> None:
        calls.append(call)
        call.respond(Ok())

    async with lanes.network() as network, lanes.serve(handler) as listener:
        deadline = lanes.soon(60)
        await network.channel(listener.address).call(Ping(), [], deadline)
        assert calls[0].peer.name == "tester"
        assert abs(calls[0].deadline - deadline) < 20


# --- errors


async def test_errors_arrive_as_types_with_fields(lanes: RpcHarness) -> None:
    def handler(call: IncomingCall) -> None:
        if isinstance(call.message, Ping):
            call.fail(OffsetMismatch(4096))
        else:
            raise NotOwner(3, 2, 17)

    async with lanes.network() as network, lanes.serve(handler) as listener:
        lane = network.channel(listener.address)
        with pytest.raises(OffsetMismatch) as mismatch:
            await lane.call(Ping(), [b"x"], lanes.soon())
        assert mismatch.value.fields == (4096,)
        with pytest.raises(NotOwner) as not_owner:
            await lane.call(Ok(), [], lanes.soon())
        assert not_owner.value.fields == (3, 2, 17)


async def test_handler_exception_is_logged_and_reported(
    lanes: RpcHarness, caplog: pytest.LogCaptureFixture
) -> None:
    def handler(call: IncomingCall) -> None:
        if isinstance(call.message, ListFragments):
            raise ZeroDivisionError("secret detail")
        call.respond(Ok())

    async with lanes.network() as network, lanes.serve(handler) as listener:
        lane = network.channel(listener.address)
        with pytest.raises(BlockStoreError, match=r"(?i)internal error") as caught:
            await lane.call(ListFragments(DiskId(1)), [], lanes.soon())
        assert "secret" not in str(caught.value)
        assert "ListFragments" in caplog.text
        assert "ZeroDivisionError" in caplog.text
        await lane.call(Ping(), [], lanes.soon())


async def test_call_without_response_fails_at_deadline(lanes: RpcHarness) -> None:
    calls: list[IncomingCall] = []

    def handler(call: IncomingCall) -> None:
        if isinstance(call.message, Ping):
            calls.append(call)
        else:
            call.respond(Ok())

    async with lanes.network() as network, lanes.serve(handler) as listener:
        lane = network.channel(listener.address)
        await lane.call(Ok(), [], lanes.soon())
        began = lanes.clock.now()
        with pytest.raises(DeadlineExceeded, match=str(listener.address)):
            await lane.call(Ping(), [], began + 0.1)
        assert lanes.clock.now() - began >= 0.1
        # The late response is dropped and the connection stays usable.
        calls[0].respond(Ok(), [b"x" * 100_000])
        assert (await lane.call(FragmentAppended(1), [], lanes.soon())).message == Ok()


async def test_expired_deadline_fails_immediately(lanes: RpcHarness) -> None:
    calls: list[IncomingCall] = []
    async with lanes.network() as network, lanes.serve(calls.append) as listener:
        with pytest.raises(DeadlineExceeded):
            await network.channel(listener.address).call(Ping(), [], lanes.clock.now() - 0.001)
        assert not calls


async def test_peer_death_fails_each_call_in_flight_once(lanes: RpcHarness) -> None:
    arrived: list[IncomingCall] = []
    async with lanes.network() as network:
        outcomes = Outcomes(20)
        async with lanes.serve(arrived.append) as listener:
            for number in range(20):
                network.channel(listener.address).post(
                    Ping(), [b"x" * 1000], lanes.soon(), outcomes.on_answer(number)
                )
            await async_wait_until(lambda: len(arrived) >= 20, poll_seconds=0)
        results = await outcomes.all()
        assert sorted(tag for tag, _ in results) == list(range(20))
        for _, outcome in results:
            assert isinstance(outcome, ConnectionLost)
            assert str(listener.address) in str(outcome)
        for call in arrived:  # Responding on a closed connection does nothing.
            call.respond(Ok(), [b"x"])


async def test_on_sent_is_called_after_disconnect(lanes: RpcHarness) -> None:
    arrived: list[IncomingCall] = []
    sent: list[int] = []
    async with lanes.network() as network:
        async with lanes.serve(arrived.append) as listener:
            network.channel(listener.address).post(Ping(), [], lanes.soon(), Outcomes(1).on_answer(0))
            await async_wait_until(lambda: arrived, poll_seconds=0)
        arrived[0].respond(Ok(), [b"x"], on_sent=lambda: sent.append(1))
        assert sent == [1]


async def test_reconnects_after_peer_restarts(lanes: RpcHarness) -> None:
    async with lanes.network() as network:
        async with lanes.serve(echo) as listener:
            address = listener.address
            await network.channel(address).call(Ping(), [], lanes.soon())
        with pytest.raises(ConnectionLost, match=str(address)):
            await network.channel(address).call(Ping(), [], lanes.soon())
        async with lanes.serve(echo, address):
            await call_until_it_works(network.channel(address), lanes)


async def call_until_it_works(lane: RpcChannel, lanes: RpcHarness) -> RpcResponse:
    with trio.fail_after(LIMIT_SECONDS):
        while True:
            try:
                return await lane.call(Ping(), [], lanes.soon())
            except ConnectionLost:
                await trio.lowlevel.checkpoint()


async def test_refused_connection_raises_connection_lost(lanes: RpcHarness) -> None:
    async with lanes.network() as network:
        with pytest.raises(ConnectionLost, match=r"tcp://127\.0\.0\.1:1"):
            await network.channel(Address("127.0.0.1", 1)).call(Ping(), [], lanes.soon())


async def test_oversized_payload_is_rejected_on_both_sides(lanes: RpcHarness) -> None:
    too_large = bytes(FRAME_PAYLOAD_BYTES_MAX + 1)

    def handler(call: IncomingCall) -> None:
        call.respond(Ok(), [too_large])

    async with lanes.network() as network, lanes.serve(handler) as listener:
        lane = network.channel(listener.address)
        with pytest.raises(InvalidRequest, match="too large"):
            await lane.call(Ping(), [too_large], lanes.soon())
        with pytest.raises(InvalidRequest, match="too large"):
            await lane.call(Ping(), [], lanes.soon())


async def test_more_calls_than_the_bound_are_busy(lanes: RpcHarness) -> None:
    async with lanes.network() as network, lanes.serve(ignore) as listener:
        lane = network.channel(listener.address)
        outcomes = Outcomes(3)
        for number in range(CALLS_PER_CONNECTION_MAX + 3):
            lane.post(Ping(), [], lanes.soon(), outcomes.on_answer(number))
        results = await outcomes.all()
        assert [tag for tag, _ in results] == [CALLS_PER_CONNECTION_MAX + more for more in range(3)]
        assert all(isinstance(outcome, Busy) for _, outcome in results)


async def test_more_bytes_than_the_bound_are_busy(lanes: RpcHarness) -> None:
    """The server neither responds nor reads, so the client's queue must be bounded too."""
    async with lanes.network() as network, lanes.serve(ignore) as listener:
        lane = network.channel(listener.address)
        outcomes = Outcomes(1)
        payload = [bytes(FRAME_PAYLOAD_BYTES_MAX)]
        for number in range(40):
            lane.post(Ping(), payload, lanes.soon(), outcomes.on_answer(number))
        results = await outcomes.all()
        assert isinstance(results[0][1], Busy)


async def test_callbacks_never_run_inside_post(lanes: RpcHarness) -> None:
    async with lanes.network() as network, lanes.serve(ignore) as listener:
        lane, nobody = network.channel(listener.address), network.channel(Address("127.0.0.1", 1))
        with pytest.raises(ConnectionLost):
            await nobody.call(Ping(), [], lanes.soon())
        for number in range(CALLS_PER_CONNECTION_MAX):
            lane.post(Ping(), [], lanes.soon(), Outcomes(1).on_answer(number))
        outcomes = Outcomes(4)
        lane.post(Ping(), [], lanes.soon(), outcomes.on_answer(0))  # Busy
        lane.post(Ping(), [], lanes.clock.now(), outcomes.on_answer(1))  # late
        lane.post(Ping(), [bytes(FRAME_PAYLOAD_BYTES_MAX + 1)], lanes.soon(), outcomes.on_answer(2))
        nobody.post(Ping(), [], lanes.soon(), outcomes.on_answer(3))  # This connection just failed.
        assert not outcomes.found
        assert sorted(tag for tag, _ in await outcomes.all()) == [0, 1, 2, 3]


async def test_revoked_client_receives_reason(lanes: RpcHarness) -> None:
    calls: list[IncomingCall] = []
    async with lanes.network() as network, lanes.serve(calls.append) as listener:
        outcomes = Outcomes(1)
        network.channel(listener.address).post(Ping(), [], lanes.soon(), outcomes.on_answer(0))
        await async_wait_until(lambda: calls, poll_seconds=0)
        listener.drop("of somebody else", PermissionDenied("not this one"))
        listener.drop(calls[0].peer.fingerprint, PermissionDenied("client tester was revoked"))
        [(_, outcome)] = await outcomes.all()
        assert isinstance(outcome, PermissionDenied)
        assert "client tester was revoked" in str(outcome)


# --- cancelling and closing


async def test_cancelling_drops_response_but_sends_request(lanes: RpcHarness) -> None:
    calls: list[IncomingCall] = []

    def handler(call: IncomingCall) -> None:
        if isinstance(call.message, FragmentAppended):
            call.respond(Ok())
        else:
            calls.append(call)

    async with lanes.network() as network, lanes.serve(handler) as listener:
        lane = network.channel(listener.address)
        with trio.CancelScope() as scope:
            scope.cancel()
            await lane.call(Ping(), [], lanes.soon())
        assert scope.cancelled_caught
        await lane.call(FragmentAppended(1), [], lanes.soon())
        assert len(calls) == 1
        calls[0].respond(Ok(), [b"x" * 100_000])
        await lane.call(FragmentAppended(1), [], lanes.soon())


async def test_closing_network_fails_calls_in_flight(lanes: RpcHarness) -> None:
    outcomes = Outcomes(2)
    async with lanes.network() as network, lanes.serve(ignore) as listener:
        lane = network.channel(listener.address)
        lane.post(Ping(), [], lanes.soon(), outcomes.on_answer(0))
        await trio.lowlevel.checkpoint()
    lane.post(Ping(), [], lanes.soon(), outcomes.on_answer(1))
    assert all(isinstance(outcome, ConnectionLost) for _, outcome in await outcomes.all())


async def test_exception_in_block_is_not_wrapped(lanes: RpcHarness) -> None:
    with pytest.raises(ValueError, match="mine"):
        async with lanes.network(), lanes.serve(echo):
            raise ValueError("mine")


# --- flights


async def test_flight_returns_calls_in_completion_order(lanes: RpcHarness) -> None:
    waiting: dict[int, IncomingCall] = {}

    def handler(call: IncomingCall) -> None:
        waiting[call.message.length] = call
        if len(waiting) == 3:
            waiting[2].respond(Ok())
            waiting[0].fail(OffsetMismatch(5))

    async with lanes.network() as network, lanes.serve(handler) as listener:
        flight = TrioCaller(network, lanes.clock).call_group()
        for number in range(3):
            flight.start(number, listener.address, FragmentAppended(number), [], lanes.soon())
        first = await flight.next(lanes.soon())
        second = await flight.next(lanes.soon())
        assert first is not None
        assert first[0] == 2
        assert second is not None
        assert second[0] == 0
        assert isinstance(second[1], OffsetMismatch)
        assert await flight.next(lanes.soon(0.05)) is None  # The third response has not arrived yet.
        waiting[1].respond(Ok())
        third = await flight.next(lanes.soon())
        assert third is not None
        assert third[0] == 1
        assert await flight.next(lanes.soon()) is None  # nothing is left


async def test_flight_honors_call_deadlines(lanes: RpcHarness) -> None:
    async with lanes.network() as network, lanes.serve(ignore) as listener:
        flight = TrioCaller(network, lanes.clock).call_group()
        flight.start("a", listener.address, Ping(), [], lanes.soon(0.1))
        completed = await flight.next(lanes.soon(60))
        assert completed is not None
        assert isinstance(completed[1], DeadlineExceeded)


async def test_abandoned_flight_drops_responses_and_is_reusable(lanes: RpcHarness) -> None:
    calls: list[IncomingCall] = []

    def handler(call: IncomingCall) -> None:
        calls.append(call)
        if isinstance(call.message, Ping):
            calls[0].respond(FragmentAppended(0), [b"x" * 50_000])
            call.respond(Ok())

    async with lanes.network() as network, lanes.serve(handler) as listener:
        flight = TrioCaller(network, lanes.clock).call_group()
        flight.start("old", listener.address, FragmentAppended(0), [], lanes.soon())
        flight.abandon()
        assert await flight.next(lanes.soon()) is None
        flight.start("new", listener.address, Ping(), [], lanes.soon())
        completed = await flight.next(lanes.soon())
        assert completed is not None
        assert completed[0] == "new"
        assert await flight.next(lanes.soon()) is None


async def test_waiting_for_a_flight_can_be_cancelled(lanes: RpcHarness) -> None:
    calls: list[IncomingCall] = []
    scope = trio.CancelScope()

    def take(call: IncomingCall) -> None:
        calls.append(call)
        scope.cancel()

    async with lanes.network() as network, lanes.serve(take) as listener:
        flight = TrioCaller(network, lanes.clock).call_group()
        flight.start("a", listener.address, Ping(), [], lanes.soon())
        with scope:
            await flight.next(lanes.soon())
        assert scope.cancelled_caught
        calls[0].respond(Ok())
        completed = await flight.next(lanes.soon())
        assert completed is not None
        assert completed[0] == "a"
