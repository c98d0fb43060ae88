"""Cluster identity and view handling in `ClusterSession`."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest
import trio
import trio.testing

from blockstore.client.cluster import AttemptLog, ClusterSession
from blockstore.codec.feature_level import LEVEL
from blockstore.codec.messages import NodeView, View
from blockstore.errors import BlockStoreError, Busy, DeadlineExceeded, PermissionDenied, Unavailable
from blockstore.ids import DiskId, NodeId
from blockstore.runtime.interfaces import Address, Handler, IncomingCall, Peer
from blockstore.runtime.net.memory_rpc import MemoryNetwork
from blockstore.runtime.trio_caller import TrioCaller
from tests.unit.client.fake_store import TrioClock

CLIENT = Peer("client", "tester", "admin")


def view(name: str, cluster_id: str, revision: int = 1, port: int = 1) -> View:
    node = NodeView(NodeId(1), "node", port, "/lanes.sock", "here", (), True, (DiskId(1),), "print")
    return View(name, revision, NodeId(1), (node,), None, cluster_id, level=LEVEL)


class Nodes:
    def __init__(self, network: MemoryNetwork) -> None:
        self.answers: dict[int, View | BlockStoreError] = {}  # by port
        self.silent = set[int]()
        self.caller = TrioCaller(network, TrioClock())
        for port in (1, 2):
            network.attach(Address("node", port), self._handle_at(port), CLIENT)

    def _handle_at(self, port: int) -> Handler:
        def handle(call: IncomingCall) -> None:
            if port in self.silent:
                return
            answer = self.answers[port]
            if isinstance(answer, BlockStoreError):
                raise answer
            call.respond(answer)

        return handle

    def session(self, *seeds: Address) -> ClusterSession:
        return ClusterSession(self.caller, seeds or (Address("node", 1),), random.Random(1))


@asynccontextmanager
async def some_nodes() -> AsyncGenerator[Nodes]:
    async with MemoryNetwork(TrioClock()) as network:
        yield Nodes(network)


def soon() -> float:
    return trio.current_time() + 5


async def test_first_view_pins_cluster_id(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with some_nodes() as nodes:
        session = nodes.session(Address("node", 1), Address("balancer", 3))
        nodes.answers[1] = view("dev", "ours")
        assert session.cluster_id == ""
        await session.fetch_view("", soon())
        assert session.cluster_id == "ours"
        assert session.find_address(NodeId(1)) == Address(
            "node", 1, "/lanes.sock", "here", "ours", 1, "print"
        )
        assert session.seeds == (
            Address("node", 1, cluster="ours"),
            Address("balancer", 3, cluster="ours"),
        )
        nodes.answers[1] = view("dev", "theirs", revision=9)
        with pytest.raises(Unavailable, match=r"Expected .*cluster ours.*cluster theirs"):
            await session.fetch_view("", soon())
        assert session.revision == 1


async def test_session_with_pinned_seed_rejects_other_cluster(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Another thread or process may open its session after another cluster took over the address."""
    async with some_nodes() as nodes:
        session = nodes.session(Address("node", 1, cluster="ours"))
        nodes.answers[1] = view("dev", "theirs")
        with pytest.raises(Unavailable, match="cluster ours"):
            await session.fetch_view("", soon())
        nodes.answers[1] = view("dev", "ours")
        await session.fetch_view("", soon())


async def test_first_release_nodes_are_identified_by_cluster_name(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with some_nodes() as nodes:
        session = nodes.session()
        nodes.answers[1] = view("dev", "")
        await session.fetch_view("", soon())
        assert session.cluster_id == "dev"
        nodes.answers[1] = view("another", "")
        with pytest.raises(Unavailable, match="cluster dev"):
            await session.fetch_view("", soon())
        nodes.answers[1] = view("dev", "ours", revision=2)  # the node was upgraded
        await session.fetch_view("", soon())
        assert session.cluster_id == "ours"
        cached_address = session.find_address(NodeId(1))
        assert cached_address is not None
        assert cached_address.cluster == "ours"
        nodes.answers[1] = view("dev", "", revision=3, port=2)  # and downgraded
        await session.fetch_view("", soon())
        address = session.find_address(NodeId(1))
        assert address is not None
        assert (address.port, address.cluster) == (2, "ours")


async def test_seed_of_other_cluster_is_skipped(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with some_nodes() as nodes:
        seeds = Address("node", 1), Address("node", 2)
        refusal = PermissionDenied("the peer's certificate is not of this cluster")
        nodes.answers = {1: refusal, 2: view("dev", "ours", port=2)}
        await nodes.session(*seeds).fetch_view("", soon())
        nodes.answers[2] = refusal
        with pytest.raises(PermissionDenied):
            await nodes.session(*seeds).fetch_view("", soon())


async def test_stale_view_is_last_resort_and_not_cached(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with some_nodes() as nodes:
        nodes.answers = {
            1: view("dev", "ours", revision=5, port=1),
            2: view("dev", "ours", revision=5, port=1),
        }
        session = nodes.session(Address("node", 1), Address("node", 2))
        await session.fetch_view("", soon())
        nodes.answers = {
            1: view("dev", "ours", revision=4, port=9),
            2: view("dev", "ours", revision=6, port=2),
        }
        assert (await session.fetch_view("", soon())).revision == 6
        nodes.answers = {
            1: view("dev", "ours", revision=4, port=9),
            2: view("dev", "ours", revision=5, port=9),
        }
        assert (await session.fetch_view("", soon())).revision in (4, 5)
        cached_address = session.find_address(NodeId(1))
        assert cached_address is not None
        assert (session.revision, cached_address.port) == (6, 2)


async def test_a_silent_node_delays_a_view_by_a_tenth_of_a_second(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with some_nodes() as nodes:
        nodes.answers[2] = view("dev", "ours", port=2)
        nodes.silent.add(1)
        began = trio.current_time()
        await nodes.session(Address("node", 1), Address("node", 2)).fetch_view("", soon())
        assert 0.09 < trio.current_time() - began < 0.15
        with pytest.raises(Unavailable, match="any node"):
            await nodes.session(Address("node", 1)).fetch_view("", trio.current_time() + 0.3)
        assert trio.current_time() - began < 0.5


def test_pauses_between_attempts_grow_to_a_bound() -> None:
    for longest in (0.3, 0.05, 0.016):
        backoff = ClusterSession(
            cast(Any, None), [Address("node", 1)], random.Random(1), max_backoff=longest
        ).new_backoff()
        pauses = [backoff.next() for _ in range(50)]
        assert pauses[0] <= longest / 10
        assert all(0 < pause <= longest for pause in pauses)
        assert min(pauses[10:]) >= longest / 2
        assert len(set(pauses[10:])) > 30, "clients that began together do not go on together"


def test_failure_reports_most_informative_attempt() -> None:
    attempts = AttemptLog()
    assert "timeout" in attempts.describe()
    attempts.add("node a", DeadlineExceeded("no answer in time"))
    assert attempts.describe() == "node a: no answer in time (tried once)"
    attempts.add("node b", Busy("node b"))
    attempts.add("node a", DeadlineExceeded("no answer in time"))
    assert "3 times" in attempts.describe()
    assert "node b" in attempts.describe()
    assert "no answer in time" not in attempts.describe()
    blamed = AttemptLog(lambda: "process 7 has it")
    blamed.add("node a", DeadlineExceeded("no answer in time"))
    assert blamed.describe() == "process 7 has it (tried once)"
