"""Simulated driver of one node's control plane replica: state, lease, transactions and leader duties.

The decision logic is the product's. Replication uses Raft (`raft_control.py`) or a single register
(`register.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from blockstore import config
from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import (
    Compare,
    FetchView,
    Heartbeat,
    NodeView,
    View,
    VolumeView,
)
from blockstore.control.assignment import FailoverPlanner, OwnerChange
from blockstore.control.liveness import LeaseGranter, LeaseHolder, LiveSet
from blockstore.control.state.machine import ControlState
from blockstore.control.state.views import CLUSTER, Views
from blockstore.control.transactions import commands
from blockstore.control.transactions.commands import NodeEndpoints
from blockstore.errors import (
    BlockStoreError,
    DeadlineExceeded,
    NotLeader,
    TransactionConflict,
    Unavailable,
)
from blockstore.ids import DiskId, NodeId, RequestId, SessionId
from blockstore.runtime.interfaces import Address
from tests.support.simulation.cores.network import CoreEndpoint, CoreNetwork, SimIncomingCall
from tests.support.simulation.cores.tasks import SimPromise

if TYPE_CHECKING:
    from tests.support.simulation.cores.node import CoreNode

DiskHealthReport = tuple[tuple[DiskId, ...], tuple[DiskId, ...]]
"""A node's suspect disks and its full disks."""
OnOutcome = Callable[[int | BlockStoreError], None]
ROUND_SECONDS = config.HEARTBEAT_SECONDS / 2


def address_of(number: int) -> Address:
    return Address(str(number), 1, "", f"host-{number}")


def listening(number: int) -> NodeEndpoints:
    return NodeEndpoints(str(number), 1, 2, "", f"host-{number}", b"")


class SimLeader:
    """Leader duties: grants leases with `LeaseGranter` and assigns owners with `FailoverPlanner`."""

    def __init__(
        self,
        process: CoreEndpoint,
        views: Views,
        live: LiveSet,
        propose: Callable[[Transaction, OnOutcome], None],
        next_request: Callable[[], RequestId],
        on_moved: Callable[[tuple[OwnerChange, ...]], None],
        on_moving: Callable[[tuple[OwnerChange, ...]], None],
    ) -> None:
        self._on_moving = on_moving
        self.granter = LeaseGranter()
        self._mover = FailoverPlanner(self.granter)
        self._process, self._views, self._live = process, views, live
        self._propose, self._next_request, self._on_moved = propose, next_request, on_moved
        self._term = 0  # Counts leaderships, so that stale callbacks are ignored.
        self._moving = False

    def on_elected(self) -> None:
        self._term += 1
        self._moving = False
        self.granter.on_elected(self._process.now())

    def on_deposed(self) -> None:
        self._term += 1
        self.granter.on_deposed()

    def assign(self) -> None:
        """Start reassigning volumes unless a move is in progress."""
        now = self._process.now()
        if not self._moving:
            planned = self._mover.begin(self._views, self._live.live(now), self._next_request(), now)
            if planned is not None:
                self._moving = True
                self._on_moving(planned[0])
                self._settle(self._term, *planned)

    def _settle(self, term: int, moves: tuple[OwnerChange, ...], transaction: Transaction) -> None:
        """Propose the transaction until its outcome is known."""

        def on_outcome(outcome: int | BlockStoreError) -> None:
            if term != self._term or isinstance(outcome, NotLeader):
                return  # Losing leadership cleared all lease bars.
            if isinstance(outcome, BlockStoreError) and not isinstance(outcome, TransactionConflict):
                self._process.after(ROUND_SECONDS, self._settle, term, moves, transaction)
                return
            if isinstance(outcome, int):
                self._on_moved(moves)
            self._mover.end(moves)
            self._moving = False

        if term == self._term:
            self._propose(transaction, on_outcome)


class SimControlReplica:
    """Base class of a control plane replica. Subclasses implement transactions and heartbeats."""

    def __init__(self, node: CoreNode, network: CoreNetwork) -> None:
        self.node, self.network = node, network
        self.me = node.me
        self.state = ControlState()
        self.views = Views(self.state)
        self.live = LiveSet(self.me, node.now(), node.wall())
        self.holder = LeaseHolder()
        self.incarnation = 0
        self.is_started = False
        self.announced = SimPromise[None]()
        self._session = SessionId(node.rng.getrandbits(62))
        self._n_requests = 0
        self._waiting: list[SimPromise[None]] = []
        self._disk_reports: dict[NodeId, DiskHealthReport] = {}
        self._node_views: tuple[object, object, frozenset[NodeId], tuple[NodeView, ...]] | None = None

    # --- Interface for the node

    @property
    def revision(self) -> int:
        return self.state.revision

    def lease_valid(self, now: float) -> bool:
        return bool(self.incarnation) and self.holder.is_valid(now, self.revision)

    def is_live(self, node: NodeId) -> bool:
        return self.live.is_live(node, self.node.now())

    def next_request(self) -> RequestId:
        self._n_requests += 1
        return RequestId(self._session, self._n_requests)

    def live_disks(self) -> frozenset[DiskId]:
        live = self.live.live(self.node.now())
        return frozenset(
            disk.disk for disk in self.views.disks() if disk.state == "active" and disk.node in live
        )

    def reported_disks(self) -> tuple[frozenset[DiskId], frozenset[DiskId]]:
        """Return the suspect and the full disks, as last reported by live nodes."""
        live = self.live.live(self.node.now())
        reports = [
            self.node.disk_health(),
            *(facts for node, facts in self._disk_reports.items() if node in live),
        ]
        suspect = frozenset(disk for facts in reports for disk in facts[0])
        return suspect, frozenset(disk for facts in reports for disk in facts[1])

    async def changed(self, after_revision: int) -> None:
        while self.revision <= after_revision:
            promise = SimPromise[None]()
            self._waiting.append(promise)
            await promise

    async def submit(self, transaction: Transaction, deadline: float) -> int:
        """Commit a transaction and wait until this replica has applied it, like `Replica.submit`."""
        raise NotImplementedError

    async def transact(
        self,
        compares: Sequence[Compare],
        puts: Sequence[tuple[str, bytes]],
        *,
        request: RequestId,
        deadline: float,
    ) -> int:
        return await self.submit(Transaction(request, tuple(compares), tuple(puts)), deadline)

    async def reached(self, revision: int, deadline: float) -> None:
        while self.revision < revision:
            if self.node.now() >= deadline:
                raise DeadlineExceeded("this copy of control is behind")
            promise = SimPromise[None]()
            self._waiting.append(promise)
            self.node.after(0.1, promise.resolve, None)
            await promise

    def on_changed(self, keys: Sequence[str] = ("node/", "volume/")) -> None:
        """Wake waiters and notify the node that `keys` have changed."""
        if not self.is_started:
            return
        waiting, self._waiting = self._waiting, []
        for promise in waiting:
            promise.resolve(None)
        if any(key.startswith(("node/", "disk/")) for key in keys):
            self.node.update_table()
        if any(key.startswith("volume/") for key in keys):
            self.node.on_volumes_changed()

    # --- Startup and heartbeats

    def start(self) -> None:
        self.is_started = True
        self.node.begin(self._announce())
        self._run_heartbeats()

    def stop(self) -> None:
        """Handle a crash of the node."""

    async def _announce(self) -> None:
        request = self.next_request()
        node = self.node
        while not self.incarnation:
            revision = self.revision
            if self.views.node(self.me) is None:
                await self.changed(revision)
                continue
            start = commands.record_node_start(
                self.views, node=self.me, listening=listening(self.me), capacities={}, request=request
            )
            try:
                await self.submit(start, node.now() + config.OPERATION_SECONDS)
            except BlockStoreError:
                await node.sleep(config.HEARTBEAT_SECONDS)
            else:
                own_record = self.views.node(self.me)
                assert own_record is not None
                self.incarnation = own_record.incarnation
                self.announced.resolve(None)

    def _run_heartbeats(self) -> None:
        if self.incarnation:
            self.send_heartbeat()
        self.node.after(config.HEARTBEAT_SECONDS, self._run_heartbeats)

    def send_heartbeat(self) -> None:
        raise NotImplementedError

    def on_bus_message(self, sender: NodeId, message: Any) -> None:
        """Handle a bus message."""
        raise NotImplementedError

    def heartbeat(self, now: float) -> Heartbeat:
        self.holder.on_requested(now)
        suspect, full = self.node.disk_health()
        return Heartbeat(self.me, self.incarnation, now, suspect=suspect, full=full)

    def counts(self, sender: NodeId, beat: Heartbeat) -> bool:
        record = self.views.node(sender)
        if record is None or beat.node != sender or beat.incarnation < record.incarnation:
            return False
        node = self.node
        if not self.live.on_heartbeat(sender, beat.incarnation, node.now(), node.wall()):
            return False
        self._disk_reports[sender] = (beat.suspect, beat.full)
        return True

    # --- Incoming requests

    def handle(self, call: SimIncomingCall) -> bool:
        message = call.message
        if isinstance(message, FetchView):
            call.respond(self.view(message.volume))
            return True
        return False

    @property
    def leader(self) -> NodeId:
        return NodeId(0)

    def view(self, volume: str) -> View:
        views = self.views
        if not views.modified(CLUSTER):
            raise Unavailable("this copy of control is empty")
        live, all_nodes, all_disks = self.live.live(self.node.now()), views.nodes(), views.disks()
        cached = self._node_views  # Stays valid if only volumes changed.
        if cached is None or cached[0] is not all_nodes or cached[1] is not all_disks or cached[2] != live:
            nodes = tuple(
                NodeView(
                    one.node, one.host, one.port, "", one.host_id, one.zone, one.node in live,
                    tuple(disk.disk for disk in all_disks if disk.node == one.node),
                )
                for one in all_nodes
            )  # fmt: skip
            cached = self._node_views = (all_nodes, all_disks, live, nodes)
        record = views.volume_by_name(volume) if volume else None
        volume_view = None
        if record is not None:
            volume_view = VolumeView(
                record.volume, record.name, record.kind, record.policy, record.epoch, record.owner
            )
        return View("sim", views.revision, self.leader, cached[3], volume_view, level=views.common_level())
