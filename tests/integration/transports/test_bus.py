"""The peer messaging contract, tested on the real, in-memory and simulated bus."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

import pytest
import trio

from blockstore.errors import AddressInUse, AlreadyExists
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import BusPeer
from blockstore.runtime.loop.real_clock import RealClock
from blockstore.runtime.net.bus_pack import MESSAGE_BYTES_MAX
from blockstore.runtime.net.memory_bus import MemoryBus, MemoryBusTransport
from blockstore.runtime.net.real_bus import BusKeys, RealBus
from tests.support.simulator.bus import SimBusCarrier
from tests.support.waiting import LIMIT_SECONDS

A, B, C = NodeId(1), NodeId(2), NodeId(3)
RESEND_SECONDS = 0.02


class BusInbox:
    """The messages that one node has received."""

    def __init__(self) -> None:
        self.messages: list[tuple[NodeId, bytes]] = []
        self._came = trio.Event()

    def __call__(self, sender: NodeId, message: bytes) -> None:
        self.messages.append((sender, message))
        self._came.set()
        self._came = trio.Event()

    async def came(self) -> None:
        await self._came.wait()

    async def until(self, holds: Callable[[], bool], again: Callable[[], None] = lambda: None) -> None:
        """Wait until `holds` returns True, calling `again` periodically because the bus may drop messages."""
        with trio.fail_after(LIMIT_SECONDS):
            while not holds():
                again()
                with trio.move_on_after(RESEND_SECONDS):
                    await self.came()


AnyBus = RealBus | MemoryBus


def has_received(inbox: BusInbox, sender: NodeId, message: bytes) -> bool:
    return (sender, message) in inbox.messages


class BusCluster:
    """Three nodes that are peers on one kind of bus.

    Each node runs in its own task, so nodes can be stopped in any order.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        make: Callable[[NodeId, BusInbox], AbstractAsyncContextManager[AnyBus]],
    ) -> None:
        self._nursery, self._make = nursery, make
        self._running: dict[NodeId, tuple[trio.Event, trio.Event]] = {}  # (stop requested, stopped)
        self.buses: dict[NodeId, RealBus | MemoryBus] = {}
        self.inboxes: dict[NodeId, BusInbox] = {}
        self.peers: dict[NodeId, BusPeer] = {}

    async def start(self, node: NodeId) -> None:
        inbox, end, ended = BusInbox(), trio.Event(), trio.Event()

        async def live(task_status: trio.TaskStatus[AnyBus]) -> None:
            async with self._make(node, inbox) as bus:
                task_status.started(bus)
                await end.wait()
            ended.set()

        self.buses[node] = await self._nursery.start(live)
        self.inboxes[node], self._running[node] = inbox, (end, ended)

    async def stop(self, node: NodeId) -> None:
        end, ended = self._running.pop(node)
        end.set()
        await ended.wait()

    async def introduce(self, peers: dict[NodeId, BusPeer]) -> None:
        """Give every node the peer list and wait until all pairs have exchanged a message."""
        self.peers = peers
        for bus in self.buses.values():
            bus.set_peers(peers)
        for sender in peers:
            for receiver in peers:
                if sender != receiver:
                    await self.reach(sender, receiver)

    async def reach(self, sender: NodeId, receiver: NodeId, message: bytes = b"hello") -> None:
        inbox = self.inboxes[receiver]
        await inbox.until(
            partial(has_received, inbox, sender, message),
            lambda: self.buses[sender].send(receiver, message),
        )


@asynccontextmanager
async def memory_cluster(simulated: bool) -> AsyncGenerator[BusCluster]:
    carrier = SimBusCarrier(random.Random(7), RealClock()) if simulated else MemoryBusTransport()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(carrier.run)
        cluster = BusCluster(nursery, carrier.bus)
        for node in (A, B, C):
            await cluster.start(node)
        await cluster.introduce({node: BusPeer("", 0) for node in (A, B, C)})
        yield cluster
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def real_cluster(curve: bool) -> AsyncGenerator[BusCluster]:
    keys = {node: BusKeys.generate() if curve else None for node in (A, B, C)}
    ports: dict[NodeId, int] = {}

    def peer_of_key(key: bytes) -> NodeId | None:
        return next((node for node, pair in keys.items() if pair is not None and pair.public == key), None)

    def make(node: NodeId, inbox: BusInbox) -> RealBus:
        return RealBus(node, inbox, keys[node], peer_of_key, RealClock(), port=ports.get(node, 0))

    async with trio.open_nursery() as nursery:
        cluster = BusCluster(nursery, make)
        for node in (A, B, C):
            await cluster.start(node)
            bus = cluster.buses[node]
            assert isinstance(bus, RealBus)
            ports[node] = bus.port
        await cluster.introduce(
            {
                node: BusPeer("127.0.0.1", ports[node], pair.public if pair is not None else b"")
                for node, pair in keys.items()
            }
        )
        yield cluster
        nursery.cancel_scope.cancel()


KINDS: dict[str, Callable[[], AbstractAsyncContextManager[BusCluster]]] = {
    "memory": lambda: memory_cluster(simulated=False),
    "simulated": lambda: memory_cluster(simulated=True),
    "plain": lambda: real_cluster(curve=False),
    "curve": lambda: real_cluster(curve=True),
}


@pytest.fixture(params=list(KINDS))
async def cluster(request: pytest.FixtureRequest) -> AsyncGenerator[BusCluster]:
    async with KINDS[request.param]() as cluster:
        yield cluster


async def test_a_message_comes_with_its_sender(cluster: BusCluster) -> None:
    await cluster.reach(A, B, b"\x00\xffvote")
    await cluster.reach(C, B, b"")
    assert {sender for sender, _ in cluster.inboxes[B].messages} == {A, C}


async def test_publish_reaches_every_other_node(cluster: BusCluster) -> None:
    for node in (B, C):
        inbox = cluster.inboxes[node]
        await inbox.until(
            partial(has_received, inbox, A, b"news"),
            lambda: cluster.buses[A].publish(b"news"),
        )
    assert (A, b"news") not in cluster.inboxes[A].messages


async def test_nothing_is_delivered_from_within_send(cluster: BusCluster) -> None:
    before = {node: len(inbox.messages) for node, inbox in cluster.inboxes.items()}
    cluster.buses[A].send(B, b"x")
    cluster.buses[A].publish(b"y")
    assert {node: len(inbox.messages) for node, inbox in cluster.inboxes.items()} == before


async def test_message_to_unknown_node_is_dropped_and_counted(cluster: BusCluster) -> None:
    bus = cluster.buses[A]
    dropped = bus.dropped
    bus.send(NodeId(9), b"x")
    bus.send(A, b"to myself")
    assert bus.dropped == dropped + 2


async def test_the_longest_message_arrives_and_a_longer_one_is_dropped(cluster: BusCluster) -> None:
    await cluster.reach(A, B, bytes(MESSAGE_BYTES_MAX))
    bus = cluster.buses[A]
    dropped = bus.dropped
    bus.send(B, bytes(MESSAGE_BYTES_MAX + 1))
    assert bus.dropped == dropped + 1
    await cluster.reach(A, B, b"and on it goes")


async def test_removed_peer_is_sent_nothing(cluster: BusCluster) -> None:
    cluster.buses[A].set_peers({node: peer for node, peer in cluster.peers.items() if node != B})
    dropped = cluster.buses[A].dropped
    cluster.buses[A].send(B, b"x")
    assert cluster.buses[A].dropped == dropped + 1
    await cluster.reach(A, C, b"still here")
    cluster.buses[A].set_peers(cluster.peers)
    await cluster.reach(A, B, b"back again")


async def test_a_node_that_restarts_is_reached_again(cluster: BusCluster) -> None:
    await cluster.stop(B)
    cluster.buses[A].send(B, b"into the void")
    await cluster.start(B)
    cluster.buses[B].set_peers(cluster.peers)
    await cluster.reach(A, B, b"welcome back")
    await cluster.reach(B, A, b"thank you")


async def test_node_cannot_be_started_twice(cluster: BusCluster) -> None:
    with pytest.raises((AddressInUse, AlreadyExists)):
        await cluster.start(A)
