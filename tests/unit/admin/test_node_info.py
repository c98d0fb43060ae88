"""Concurrent queries for node info: clock skew and unresponsive nodes."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from blockstore.admin.node_info import fetch_node_info, query_all_nodes
from blockstore.client.cluster import ClusterSession
from blockstore.codec.messages import FetchVitals, NodeView, Ok, View, Vitals
from blockstore.errors import BlockStoreError, Unavailable
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Message, Payload, RpcResponse

Respond = Callable[[int, int], Message | None]
"""Maps a node and an attempt number to the response, or to None for no response."""


class Nodes:
    """Four fake nodes, the last of which is down. Each response advances the clock by 0.1 s."""

    def __init__(self, respond: Respond) -> None:
        self._respond, self.time, self.asked, self.released = respond, 100.0, dict[int, int](), 0
        self._wire, self.hanging = list[int](), frozenset[int]()

    def session(self) -> ClusterSession:
        async def repeat(attempt: Callable[[], Any], deadline: float) -> View:
            nodes = (NodeView(NodeId(n), "h", n, "", "", (), n < 4, ()) for n in (3, 1, 2, 4))
            return View("lab", 1, NodeId(1), tuple(nodes), None)

        session = SimpleNamespace(
            caller=self, retry=repeat, fetch_view=None, find_address=lambda node: f"address of {node}"
        )
        return cast(ClusterSession, session)

    def now(self) -> float:
        return self.time

    def wall(self) -> float:
        return 1_000.0 + self.time

    async def sleep(self, seconds: float) -> None:
        self.time += seconds

    def call_group(self) -> Nodes:
        self._wire = []
        return self

    def start(self, node: int, address: str, message: Message, payload: tuple[()], until: float) -> None:
        assert address == f"address of {node}"
        self._wire.append(node)

    async def next(self, until: float) -> tuple[int, RpcResponse | BlockStoreError] | None:
        node = self._wire.pop(0)
        if node in self.hanging:
            self.time = until
            return None
        self.asked[node] = self.asked.get(node, 0) + 1
        answer = self._respond(node, self.asked[node])
        self.time += 0.1
        if answer is None:
            return node, Unavailable("It is away.")
        return node, RpcResponse(answer, Payload(memoryview(b""), self._release))

    def _release(self) -> None:
        self.released += 1

    def abandon(self) -> None:
        pass


def vitals(node: int, wall: float = 0.0) -> Vitals:
    return Vitals(NodeId(node), "1", wall, "", "3.11", "isa-l", 1)


async def test_clock_skew_uses_request_midpoint() -> None:
    nodes = Nodes(lambda node, _: vitals(node, 1_100.0 + 60 * node))
    result = await fetch_node_info(nodes.session(), nodes.wall, 200.0)
    assert [entry.told.node for entry in result] == [1, 2, 3]
    assert [entry.ahead_seconds for entry in result] == pytest.approx([60 - 0.1, 120 - 0.15, 180 - 0.05])
    assert nodes.released == 3


async def test_unresponsive_node_is_retried_then_reported() -> None:
    nodes = Nodes(lambda node, n: vitals(node) if node == 1 or (node == 2 and n == 3) else None)
    result, silent = await query_all_nodes(nodes.session(), FetchVitals(), 200.0, nodes.wall)
    assert [info.node for info, _ in result] == [1, 2]
    assert silent == [3]
    assert nodes.asked[1] == 1
    assert 4 not in nodes.asked, "it is known to be down"
    assert nodes.time < 103.0


async def test_unexpected_response_type_is_an_error() -> None:
    nodes = Nodes(lambda node, _: Ok())
    with pytest.raises(BlockStoreError):
        await query_all_nodes(nodes.session(), FetchVitals(), 200.0, nodes.wall)


async def test_timeout_reports_all_pending_nodes() -> None:
    nodes = Nodes(lambda node, _: vitals(node))
    nodes.hanging = frozenset({1})
    result, silent = await query_all_nodes(nodes.session(), FetchVitals(), 100.5, nodes.wall)
    assert [info.node for info, _ in result] == [3]
    assert silent == [1, 2]
    assert nodes.time <= 100.5
