"""In-memory RPC beyond the common contract: copying and routing."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio
import trio.testing

from blockstore.codec.messages import Ok, Ping
from blockstore.errors import AddressInUse
from blockstore.runtime.interfaces import Address, IncomingCall, Peer, RpcResponse, bulk_address
from blockstore.runtime.loop.real_clock import RealClock
from blockstore.runtime.loop.step import current_step
from blockstore.runtime.net.memory_rpc import MemoryNetwork, RoutedNetwork
from tests.support.rpc_harness import RpcHarness
from tests.support.waiting import LIMIT_SECONDS

HERE = Address("memory", 1)
PEER = Peer("local", "me", "admin")


async def test_bytes_are_passed_without_a_copy_and_buffers_are_not() -> None:
    views: list[memoryview] = []

    def handler(call: IncomingCall) -> None:
        views.append(call.payload.view)
        call.respond(Ok())

    clock = RealClock()
    async with MemoryNetwork(clock) as network:
        network.attach(HERE, handler, PEER)
        data, buffer = bytes(100), bytearray(100)
        for payload in ([data], [memoryview(data)[10:20]], [buffer], [memoryview(buffer)], [data, data]):
            await network.channel(HERE).call(Ping(), payload, clock.now() + LIMIT_SECONDS)
        assert [view.obj is data for view in views] == [True, True, False, False, False]
        assert [len(view) for view in views] == [100, 10, 100, 100, 200]


async def test_an_answers_buffer_is_passed_and_comes_back_when_released() -> None:
    buffer, returned = bytearray(b"abc"), list[int]()

    def handler(call: IncomingCall) -> None:
        call.respond(Ok(), [buffer], on_sent=lambda: returned.append(1))

    clock = RealClock()
    async with MemoryNetwork(clock) as network:
        network.attach(HERE, handler, PEER)
        answer = await network.channel(HERE).call(Ping(), [], clock.now() + LIMIT_SECONDS)
        assert answer.payload.view.obj is buffer
        assert not returned
        answer.payload.release()
        assert returned == [1]


async def test_an_address_is_served_once() -> None:
    async with MemoryNetwork(RealClock()) as network:
        listener = network.attach(HERE, lambda call: call.respond(Ok()), PEER)
        with pytest.raises(AddressInUse):
            network.attach(HERE, lambda call: call.respond(Ok()), PEER)
        listener.close()
        network.attach(HERE, lambda call: call.respond(Ok()), PEER)


async def test_handler_sees_caller_identity() -> None:
    seen: list[Peer] = []

    def handler(call: IncomingCall) -> None:
        seen.append(call.peer)
        call.respond(Ok())

    clock = RealClock()
    async with MemoryNetwork(clock) as network:
        network.attach(HERE, handler, PEER)
        node = Peer("node", "3", "node")
        await network.channel(HERE).call(Ping(), [], clock.now() + LIMIT_SECONDS)
        await network.as_peer(node, "machine 3").channel(HERE).call(Ping(), [], clock.now() + LIMIT_SECONDS)
        assert seen == [PEER, node]


async def test_a_daemon_reaches_itself_in_memory_and_others_over_sockets(tmp_path: Path) -> None:
    lanes = RpcHarness("tcp", tmp_path)
    seen: list[str] = []

    def handler(call: IncomingCall) -> None:
        seen.append(call.peer.kind)
        call.respond(Ok())

    async with (
        MemoryNetwork(lanes.clock) as memory,
        lanes.real_network() as real,
        lanes.serve(handler) as own_listener,
        lanes.serve(handler) as other_listener,
    ):
        memory.attach(own_listener.address, handler, PEER)
        network = RoutedNetwork(memory, real)
        await network.channel(own_listener.address).call(Ping(), [], lanes.soon())
        await network.channel(other_listener.address).call(Ping(), [], lanes.soon())
        assert seen == ["local", "client"]


async def test_call_posted_in_step_is_answered_at_its_end() -> None:
    clock, answers = RealClock(), list[object]()
    async with MemoryNetwork(clock) as network:
        network.attach(HERE, lambda call: call.respond(Ok()), PEER)
        await network.channel(HERE).call(Ping(), [], clock.now() + LIMIT_SECONDS)
        step = current_step()
        step.begin()
        network.channel(HERE).post(Ping(), [], clock.now() + LIMIT_SECONDS, answers.append)
        assert not answers  # never from inside `post`
        step.end()
        assert [type(answer) for answer in answers] == [RpcResponse]


async def test_appends_to_many_disks_of_one_process_are_not_refused() -> None:
    clock, data = RealClock(), bytes(4 << 20)
    async with MemoryNetwork(clock) as network, trio.open_nursery() as nursery:
        held: list[IncomingCall] = []
        network.attach(HERE, held.append, PEER)
        for _ in range(48):  # Three copies of two full windows.
            nursery.start_soon(
                network.channel(bulk_address(HERE)).call, Ping(), [data], clock.now() + LIMIT_SECONDS
            )
        await trio.testing.wait_all_tasks_blocked()
        assert len(held) == 48
        for call in held:
            call.respond(Ok())
