"""Detecting and reporting that the other nodes reject this node.

A node with the wrong `node.pem` is rejected on every RPC connection, although the bus has separate keys and
may still work. Such a node must not announce itself, lead the control plane or report readiness.

A node knows its registered certificates, so a wrong one is detected locally. Only peers know whether the
node was removed, so they are queried. A peer that does not respond does not count as a rejection, so the
first node to start is accepted.

A rejected node refuses its clients, because it would show outdated metadata and report its peers as down.
"""

from __future__ import annotations

import logging

import msgspec
import trio

from blockstore.backoff import Backoff
from blockstore.codec.messages import NO_SNAPSHOT, FetchControlSnapshot
from blockstore.control.admission import is_own_certificate
from blockstore.control.service import ControlPlane
from blockstore.control.state.views import Views
from blockstore.error_codes import describe
from blockstore.errors import BlockStoreError, PermissionDenied, WrongNode
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Clock, Network, RpcResponse

log = logging.getLogger("blockstore.daemon")

PROBE_SECONDS_MAX = 1.0
CHECK_SECONDS_MIN, CHECK_SECONDS_MAX = 0.5, 10.0
"""The bounds of the backoff between checks."""


class NodeRejection(msgspec.Struct, frozen=True):
    rejected_by: tuple[NodeId, ...]
    reason: str
    next_step: str


def diagnose_certificate(views: Views, me: NodeId, fingerprint: str) -> str:
    """Explain why the node's certificate is wrong. Return "" if it is correct or TLS is not used."""
    record = views.node(me)
    if record is None or is_own_certificate(views, record, fingerprint):
        return ""
    node, client = views.node_by_fingerprint(fingerprint), views.credential_by_fingerprint(fingerprint)
    if node is not None:
        return f"node.pem holds the certificate of node {node.node}, not of node {me}"
    if client is not None:
        return f"node.pem holds the certificate of the client {client.name!r}, not of node {me}"
    return f"node.pem holds an unknown certificate instead of the certificate of node {me}"


class AdmissionMonitor:
    def __init__(self, control: ControlPlane, network: Network, clock: Clock, fingerprint: str) -> None:
        """Create the monitor. `fingerprint` identifies this node's certificate and is "" without TLS."""
        self._control, self._network, self._clock, self._fingerprint = control, network, clock, fingerprint
        self._admitted = trio.Event()
        self.refusal: NodeRejection | None = None

    async def wait_admitted(self) -> None:
        """Wait until this node takes part in the control plane, or no responding peer rejects it."""
        await self._admitted.wait()

    async def run(self) -> None:
        """Keep checking whether peers reject this node, and resign leadership if they do."""
        backoff, previous = Backoff(CHECK_SECONDS_MIN, CHECK_SECONDS_MAX), self.refusal
        while True:
            rejection = None if self._is_participating() else await self._check_admission()
            # Require the same result twice: not every peer knows a new node yet.
            if rejection != self.refusal:
                backoff.reset()
                if rejection in (None, previous):
                    self._report(rejection)
            previous = rejection
            if rejection is None:
                self._admitted.set()
            elif self._control.is_leader:
                await self._control.resign()  # Followers could not reach this leader.
            await self._pause(backoff.next())

    async def _pause(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the control plane starts."""
        if self._control.has_started:
            await self._clock.sleep_until(self._clock.now() + seconds)
        else:
            with trio.move_on_after(seconds):
                await self._control.started()

    def _is_participating(self) -> bool:
        """Return True if this node has registered its start and knows a leader."""
        return self._control.has_started and bool(self._control.leader)

    def _report(self, rejection: NodeRejection | None) -> None:
        """Store and log a new rejection, or the end of one if `rejection` is None."""
        self.refusal = rejection
        self._control.set_rejection("" if rejection is None else rejection.reason)
        me = self._control.me
        if rejection is None:
            log.info("node_accepted node=%d", me)
        else:
            by = ",".join(map(str, rejection.rejected_by)) or "-"
            log.error(
                "node_refused node=%d by=%s why=%r next_step=%r",
                me,
                by,
                rejection.reason,
                rejection.next_step,
            )

    async def _check_admission(self) -> NodeRejection | None:
        """Check this node's certificate and probe all peers; return the rejection, if any."""
        views, me = self._control.last_known_views, self._control.me
        fault = diagnose_certificate(views, me, self._fingerprint)
        refusing: dict[NodeId, str] = {}
        async with trio.open_nursery() as nursery:
            for node in views.nodes():
                if node.node != me:
                    nursery.start_soon(self._probe_peer, node.node, refusing)
        by = tuple(sorted(refusing))
        if fault:
            return NodeRejection(
                by,
                fault,
                f"Stop node {me}, restore its original node.pem, and start it again. If that file is lost, "
                f"run `blockstore node remove {me}` and join the machine to the cluster again.",
            )
        if not refusing:
            return None
        return NodeRejection(
            by,
            refusing[by[0]].rstrip("."),
            "If the node joined while these peers were down, wait until they have caught up. "
            "If the node was removed from the cluster, run `blockstore cluster join` with an empty "
            "directory to add it again. If its key was rotated, start it from its current directory, not "
            "from an older copy.",
        )

    async def _probe_peer(self, node: NodeId, refusing: dict[NodeId, str]) -> None:
        """Send a request that only nodes may send, and record a rejection in `refusing`."""
        address = self._control.address_of(node)
        if address is None:
            return
        deadline = self._clock.now() + PROBE_SECONDS_MAX
        try:
            response: RpcResponse = await self._network.channel(address).call(
                FetchControlSnapshot(NO_SNAPSHOT), (), deadline
            )
            response.payload.release()
        except (PermissionDenied, WrongNode) as error:
            refusing[node] = describe(error)
        except BlockStoreError:
            pass  # The peer accepts this node but has no such snapshot, or it did not respond.
