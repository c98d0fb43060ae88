"""The state of a node that the handlers of control plane requests share."""

from __future__ import annotations

from dataclasses import replace
from typing import Protocol

import msgspec

from blockstore.codec.feature_level import LEVEL
from blockstore.codec.messages import (
    View,
    WireMessage,
)
from blockstore.control.health.assessment import (
    Health,
    assess_health,
)
from blockstore.control.health.no_leader import VoterProbe
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.replica import Replica
from blockstore.control.state.archive_names import is_archived
from blockstore.control.state.group_table import parity_of
from blockstore.control.state.views import node_view, volume_view
from blockstore.ids import NodeId, VolumeId
from blockstore.placement.assumptions import DEFAULT_ASSUMPTIONS, Assumptions
from blockstore.runtime.interfaces import Buffer, Clock, Network

Response = tuple[WireMessage, tuple[Buffer, ...]]
"""A response message and its payload."""


class ClusterObserver(Protocol):
    """This node's observations of the other nodes."""

    @property
    def has_started(self) -> bool:
        """True once the control plane has recorded this node's start."""
        ...

    def observed(self) -> ClusterObservation: ...

    def check_all_report(self) -> None:
        """Raise an error that the client retries unless `observed` has the report of every live node."""
        ...

    def repair_bytes_per_second(self) -> float:
        """Return the measured repair throughput of the cluster, or 0 if it has not been measured."""
        ...

    def live_nodes(self) -> frozenset[NodeId]: ...

    def read_clocks(self) -> dict[NodeId, float]:
        """Return the Unix time by the clock of each live node whose heartbeats this node receives."""
        ...

    def eligible_owners(self) -> frozenset[NodeId]:
        """Return the live nodes that should own volumes."""
        ...

    def may_live(self, node: NodeId) -> bool:
        """Return True if the node is live, or if this process started too recently to know."""
        ...

    def missed_seconds(self, node: NodeId) -> float:
        """Return how long neither this node nor any peer has heard from `node`."""
        ...

    def is_in_doubt(self) -> bool:
        """Return True if a node has just fallen silent here and peers may not have noticed yet."""
        ...

    def on_lookup(self, volume: VolumeId, owner: NodeId) -> None:
        """Record that a client asked this node for a volume's owner."""
        ...

    def event(self, code: str, text: str) -> None: ...

    async def probe_silent_voters(self, deadline: float) -> VoterProbe:
        """Return what responds at the addresses of the voters that send no heartbeats."""
        ...

    async def probe_address(self, host: str, port: int, word: bytes) -> str:
        """Probe an address for the token `word`. Return the reason for a failure, or "" on success."""
        ...


class CallContext(msgspec.Struct, frozen=True):
    """This node's replica of the control plane state, its network and clock, and its view of its peers."""

    replica: Replica
    network: Network
    clock: Clock
    observer: ClusterObserver

    def view(self, volume_name: str, role: str = "") -> View:
        """Describe the cluster to a client, including the named volume if it exists."""
        replica = self.replica
        views, live = replica.views, self.observer.live_nodes()
        volume = views.volume_by_name(volume_name) if volume_name else None
        return View(
            views.cluster().name,
            views.revision,
            replica.leader,
            tuple(node_view(views, node, node.node in live) for node in views.nodes()),
            None if volume is None else volume_view(views, volume),
            views.cluster().id,
            views.authorities(),
            views.common_level(),
            views.cluster().created,
            LEVEL,
            role,
            volume is None and bool(volume_name) and is_archived(views, volume_name),
        )

    def assumptions(self) -> Assumptions:
        """Return the assumptions of the durability model, with the repair speed that this node measured."""
        measured = self.observer.repair_bytes_per_second()
        return (
            replace(DEFAULT_ASSUMPTIONS, repair_bytes_per_second=measured)
            if measured
            else DEFAULT_ASSUMPTIONS
        )

    def health(self) -> Health:
        """Run the health checks on what this node observes."""
        return assess_health(self.replica.views, self.observer.observed(), parity_of)
