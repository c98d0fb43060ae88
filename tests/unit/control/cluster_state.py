"""Control plane state for tests, built with the same commands as a real cluster."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from blockstore.codec.files.control_record import ClusterRecord, Transaction, encode_record
from blockstore.codec.messages import FaultTolerance
from blockstore.control.health.safety import NodeReport, classify_disks, members_digest
from blockstore.control.state.machine import ControlState
from blockstore.control.state.views import CLUSTER, Views
from blockstore.control.transactions import commands
from blockstore.control.transactions.commands import NodeEndpoints
from blockstore.ids import DiskId, GiB, NodeId, RequestId, SessionId, VolumeId
from blockstore.placement.fault_tolerance import DiskLocations, fault_tolerance_of
from blockstore.placement.policy import Policy


class RequestIdSequence:
    def __init__(self) -> None:
        self._number = 0

    def next(self) -> RequestId:
        self._number += 1
        return RequestId(SessionId(7), self._number)


def fingerprint(number: int) -> str:
    return f"{number:064x}"


def listening(number: int) -> NodeEndpoints:
    return NodeEndpoints("127.0.0.1", 7000 + number, 8000 + number, "", "host", b"x" * 40)


class ControlStateHarness:
    """Control plane state, its views, and methods that change it."""

    def __init__(self, n_nodes: int = 0, n_disks: int = 1, zones: tuple[tuple[str, ...], ...] = ()) -> None:
        self.state = ControlState()
        self.views = Views(self.state)
        self.requests = RequestIdSequence()
        record = ClusterRecord("c0ffee", "test", 0.0, "tls")
        self.apply(Transaction(self.requests.next(), (), ((CLUSTER, encode_record(record)),)))
        for number in range(1, n_nodes + 1):
            self.join(number, n_disks, zones[number - 1] if zones else ())

    def apply(self, transaction: Transaction | None) -> None:
        assert transaction is not None
        self.state.apply(transaction)

    def join(
        self, number: int, n_disks: int = 1, zone: tuple[str, ...] = (), *, started: bool = True
    ) -> None:
        self.apply(
            commands.join_node(
                self.views,
                listening=listening(number),
                zone=zone,
                fingerprint=fingerprint(number),
                disk_bytes=(GiB,) * n_disks,
                request=self.requests.next(),
            )
        )
        if started:
            self.start(number)

    def start(self, number: int) -> None:
        self.apply(
            commands.record_node_start(
                self.views,
                node=NodeId(number),
                listening=listening(number),
                capacities={},
                request=self.requests.next(),
            )
        )

    @property
    def nodes(self) -> frozenset[NodeId]:
        return frozenset(node.node for node in self.views.nodes())

    def create(
        self, name: str, policy: str = "", *, exist_ok: bool = False, kind: str = "bucket", target: int = 0
    ) -> None:
        transaction = commands.create_volume(
            self.views,
            self.nodes,
            name=name,
            kind=kind,
            policy=policy,
            exist_ok=exist_ok,
            created=1.0,
            request=self.requests.next(),
            target=target,
        )
        if transaction is not None:
            self.apply(transaction)


Chunks = tuple[tuple[tuple[int, ...], int], ...]
"""For each chunk, the disks of its fragments (0 if missing) and how many may be lost."""


def build_tolerances(
    views: Views, owner: NodeId, where: DiskLocations, chunks: Mapping[str, Chunks]
) -> tuple[tuple[tuple[VolumeId, ...], FaultTolerance], ...]:
    """Return the fault tolerance of each of the owner's volumes.

    A volume that is absent from `chunks` has its journal and one chunk in each group of its policy.
    """
    rows = []
    for volume in views.volumes_of(owner):
        policy = views.policy(volume.policy)
        m = Policy.parse(volume.policy).m
        usual = [(group, m) for group in (policy.groups if policy else ())]
        usual += [(part.disks, len(part.disks) - 1) for part in volume.journal]
        rows.append(((volume.volume,), fault_tolerance_of(chunks.get(volume.name, usual), where)))
    return tuple(rows)


def build_owner_reports(
    cluster: ControlStateHarness,
    live: Collection[NodeId],
    chunks: Mapping[str, Chunks] | None = None,
    suspect: Collection[DiskId] = (),
) -> dict[NodeId, NodeReport]:
    """Return what live nodes report about the volumes they own."""
    views, chunks = cluster.views, chunks or {}
    where = classify_disks(views, live, suspect)
    reports: dict[NodeId, NodeReport] = {}
    for node in live:
        owned = views.volumes_of(node)
        silent = tuple(cluster.nodes - set(live))
        reports[node] = NodeReport(
            owned=tuple(volume.volume for volume in owned),
            tolerances=build_tolerances(views, node, where, chunks),
            silent=silent,
            members=members_digest(views),
        )
    return reports
