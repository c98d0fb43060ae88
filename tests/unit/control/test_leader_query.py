"""Forwarding status requests to a leader that hangs or is missing."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from trio.testing import MockClock

from blockstore.codec.messages import FetchStatus, Status
from blockstore.control.leader_query import FORWARD_ONCE, ONLY_LEADER, LeaderQuery
from blockstore.errors import BlockStoreError, NotLeader
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import RpcResponse
from tests.unit.control.sim_cluster import MockedClock, sim_cluster
from tests.unit.mentions import mentions


def status(leader: int, seen_by: int) -> Status:
    return Status("lab", 1, NodeId(leader), 1, (), (), (), "So it is.", 0, seen_by=NodeId(seen_by))


class FakeStatusPeers:
    """The peers of node 3. `answers` maps (node, hops) to a response, and other requests hang."""

    def __init__(self, leader: int, answers: dict[tuple[int, int], Status | BlockStoreError | None]) -> None:
        self.replica = SimpleNamespace(
            me=NodeId(3), leader=NodeId(leader), raft=SimpleNamespace(voters=frozenset({1, 2, 3})),
            address_of=lambda node: node,
        )  # fmt: skip
        self.live = frozenset(map(NodeId, (1, 2, 3)))
        self._answers = answers

    def channel(self, node: int) -> Any:
        def post(question: FetchStatus, _: object, until: float, on_answer: Callable[[Any], None]) -> None:
            response = self._answers.get((node, question.hops))
            if isinstance(response, Status):
                on_answer(RpcResponse(response, cast(Any, SimpleNamespace(release=lambda: None))))
            elif response is not None:
                on_answer(response)

        return SimpleNamespace(post=post)

    async def fetch(self, seconds: float = 1.0) -> Status | None:
        view = LeaderQuery(cast(Any, self.replica), cast(Any, self), MockedClock(), lambda: self.live)
        return cast("Status | None", await view.fetch(FetchStatus(), trio.current_time() + seconds))


async def test_view_that_names_no_source_is_ignored(autojump_clock: MockClock) -> None:
    unnamed = {(1, FORWARD_ONCE): status(2, 0), (2, FORWARD_ONCE): status(2, 0)}
    assert await FakeStatusPeers(0, unnamed).fetch() is None


async def test_peer_forwards_request_if_leader_is_unknown(autojump_clock: MockClock) -> None:
    responses = {(1, FORWARD_ONCE): None, (2, FORWARD_ONCE): status(1, 1)}
    assert await FakeStatusPeers(0, responses).fetch() == status(1, 1)


async def test_unresponsive_leader_is_reached_through_peers(
    autojump_clock: MockClock,
) -> None:
    """The link is cut in one direction."""
    responses = {(1, ONLY_LEADER): None, (1, FORWARD_ONCE): None, (2, FORWARD_ONCE): status(1, 1)}
    assert await FakeStatusPeers(1, responses).fetch() == status(1, 1)
    assert trio.current_time() < 1.0


async def test_hung_leader_is_awaited_until_next_election(autojump_clock: MockClock) -> None:
    others = FakeStatusPeers(1, {(1, ONLY_LEADER): None, (2, ONLY_LEADER): status(2, 2)})

    async def elect() -> None:
        await trio.sleep(0.5)
        others.replica.leader = NodeId(2)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(elect)
        assert await others.fetch(5.0) == status(2, 2)
        assert trio.current_time() < 1.0


async def test_no_wait_without_a_majority(autojump_clock: MockClock) -> None:
    others = FakeStatusPeers(0, {(2, FORWARD_ONCE): NotLeader(0)})
    others.live = frozenset({NodeId(3)})
    began = trio.current_time()
    assert await others.fetch(5.0) is None
    assert trio.current_time() == began


@pytest.mark.parametrize("n_left", [1, 2])
async def test_status_without_leader_names_its_source(autojump_clock: MockClock, n_left: int) -> None:
    async with sim_cluster(3) as cluster:
        if n_left == 1:
            left = cluster.other_than(cluster.leader).me
            for number in set(cluster.machines) - {left}:
                cluster.kill(number)
        else:
            left = cluster.leader
            cluster.cut(left)
        control = cluster.machines[left].running
        await cluster.until(lambda: not control.leader)
        result = await cluster.ask(left, FetchStatus())
        assert isinstance(result, Status)
        assert (result.seen_by, result.severity) == (left, 2)
        assert result.sentence.rpartition(". ")[2] == mentions(f"node {left}", "leader")
