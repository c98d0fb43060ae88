"""Keeps a node's address table, bus peers and trusted authorities in step with the cluster metadata."""

from __future__ import annotations

import trio

from blockstore.chunk.client import NodeTable
from blockstore.codec.messages import NodeView, View
from blockstore.control.service import ControlPlane
from blockstore.control.state.views import node_view
from blockstore.control.transactions.node_keys import next_bus_key
from blockstore.daemon.backends import NodeBackend, NodeBus
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import BusPeer

PEER_REFRESH_SECONDS = 0.2
"""How often the node table refreshes liveness when the metadata does not change."""

PEER_REFRESH_SECONDS_MAX = 1.0
"""The longest interval between refreshes in a large cluster, which also picks up new keys and authorities."""


class PeerRefresher:
    """Copies the members and their liveness from the control plane to the transports."""

    def __init__(
        self,
        control: ControlPlane,
        backend: NodeBackend,
        cluster: str,
        nodes: NodeTable,
        bus: NodeBus,
    ) -> None:
        self._control, self._backend, self._cluster = control, backend, cluster
        self._nodes, self._bus = nodes, bus

    def refresh(self) -> None:
        """Update node addresses and bus peers from the metadata, or else from the saved members."""
        views = self._control.last_known_views
        self._backend.trust(views.authorities())
        node_views: list[NodeView] = []
        peers: dict[NodeId, BusPeer] = {}
        for node in views.nodes():
            node_views.append(node_view(views, node, self._control.is_live(node.node)))
            if node.node != self._control.me:
                next_key = next_bus_key(views, node.node)
                peers[node.node] = BusPeer(node.host, node.bus_port, node.curve_public, next_key)
        self._nodes.update(
            View("", views.revision, self._control.leader, tuple(node_views), None, self._cluster)
        )
        self._bus.set_peers(peers)

    async def run(self) -> None:
        """Refresh the node table whenever the metadata changes, and periodically for liveness."""
        while True:
            revision = self._control.revision
            self.refresh()
            if self._control.is_relayed:
                await self._wait_for_peer_change()
                continue
            if not await self._control.idle.wait():
                with trio.move_on_after(PEER_REFRESH_SECONDS):
                    await self._control.changed(revision)

    async def _wait_for_peer_change(self) -> None:
        """Poll for a change of members or liveness. A refresh per commit is too costly in a large cluster."""

        def peer_state() -> object:
            state = self._control.last_known_views.state
            return state.folder_modified("node/"), state.folder_modified("disk/"), self._control.live_nodes()

        before = peer_state()
        with trio.move_on_after(PEER_REFRESH_SECONDS_MAX):
            while peer_state() == before:
                if not await self._control.idle.wait():
                    await trio.sleep(PEER_REFRESH_SECONDS)
