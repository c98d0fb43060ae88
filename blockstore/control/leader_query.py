"""Forwarding of status and durability requests to the control plane leader.

A single node's view can mislead: if the link between two nodes is cut, each considers the other dead. All
nodes report to the leader, so its view is complete. Querying it costs one request, whereas distributing its
view in heartbeats would cost eight messages per second.

A node that knows no leader, because of a cut link or an election, asks peers to forward the request once. It
gives up at the deadline, or immediately if no majority is up, and then reports its own view with a note
(`mark_as_local_view`).
"""

from __future__ import annotations

from collections.abc import Callable

import trio
from msgspec.structs import replace

from blockstore.codec.messages import Durability, FetchDurability, FetchStatus, Status
from blockstore.control.replica import Replica
from blockstore.errors import BlockStoreError
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Clock, Network, RpcResponse

FORWARD_ONCE, ONLY_LEADER = 1, 2
"""Values of `FetchStatus.hops`: the receiver may forward the request once, or must be the leader."""

LEADER_POLL_SECONDS = 0.1
"""Interval between checks for a new leader, which ends the wait for an unresponsive one."""

QUERY_SECONDS_MAX = 4.0
"""Longest wait for the leader, which may itself wait three seconds to hear from all nodes."""

FORWARD_AFTER_SECONDS = 0.4
"""Delay before peers are also queried. With a one-way link failure, the leader may not hear this node."""

FORWARDERS_MAX = 3
"""The number of peers that are queried concurrently, in case one hangs."""

LeaderRequest = FetchStatus | FetchDurability
View = Status | Durability


class LeaderQuery:
    def __init__(
        self, replica: Replica, network: Network, clock: Clock, live_nodes: Callable[[], frozenset[NodeId]]
    ) -> None:
        self._replica, self._network, self._clock, self._live_nodes = replica, network, clock, live_nodes

    async def fetch(self, request: LeaderRequest, deadline: float) -> View | None:
        """Return the leader's view, or None if this node is the leader or no leader is reachable."""
        replica, clock = self._replica, self._clock
        until = min(deadline, clock.now() + QUERY_SECONDS_MAX)
        while clock.now() < until and replica.leader != replica.me:
            view = await self._query(request, until)
            if view is not None or request.hops == FORWARD_ONCE or not self._has_live_majority():
                return view
            await clock.sleep_until(min(until, clock.now() + LEADER_POLL_SECONDS))
        return None

    def _has_live_majority(self) -> bool:
        """Return True if this node sees a majority of the voters as live."""
        voters = self._replica.raft.voters
        return 2 * len(voters & self._live_nodes()) > len(voters)

    async def _query(self, request: LeaderRequest, until: float) -> View | None:
        """Query the leader, and after a delay also peers, and return the first view from the leader.

        Returns None if none arrives, or as soon as the leader changes.
        """
        leader, clock = self._replica.leader, self._clock
        peers = sorted(self._live_nodes() - {self._replica.me, leader})[:FORWARDERS_MAX]
        if request.hops == FORWARD_ONCE:
            peers = []
        pending = _PendingQueries()
        if leader:
            self._post(leader, replace(request, hops=ONLY_LEADER), until, pending)
        forward_at = clock.now() + FORWARD_AFTER_SECONDS
        while self._replica.leader == leader and not pending.views and clock.now() < until:
            if peers and (not pending.n_left or clock.now() >= forward_at):
                for node in peers:
                    self._post(node, replace(request, hops=FORWARD_ONCE), until, pending)
                peers = []
            if not pending.n_left:
                break
            await pending.heard(LEADER_POLL_SECONDS)
        return pending.views[0] if pending.views else None

    def _post(self, node: NodeId, request: LeaderRequest, until: float, pending: _PendingQueries) -> None:
        """Send the request to a node without waiting, if its address is known."""
        address = self._replica.address_of(node)
        if address is not None:
            pending.n_left += 1
            self._network.channel(address).post(request, (), until, pending.on_response)


class _PendingQueries:
    """The outstanding requests and collected responses for one leader."""

    def __init__(self) -> None:
        self.n_left = 0
        self.views: list[View] = []
        self._responded = trio.Event()

    def on_response(self, response: RpcResponse | BlockStoreError) -> None:
        """Count a response, keep its view if it is usable, and wake the waiting task."""
        self.n_left -= 1
        if isinstance(response, RpcResponse):
            response.payload.release()
            view = response.message
            if isinstance(view, View) and view.seen_by:
                self.views.append(view)
        self._responded.set()

    async def heard(self, seconds: float) -> None:
        """Wait for a response, for at most `seconds`."""
        with trio.move_on_after(seconds):
            await self._responded.wait()
        self._responded = trio.Event()


def mark_as_local_view(status: Status, node: NodeId) -> Status:
    """Mark a status as the view of a single node that cannot reach a leader."""
    note = f"This is only the view of node {node}, which cannot reach a control plane leader."
    return replace(status, sentence=f"{status.sentence} {note}", seen_by=node)
