"""Machine names in the control plane, and join credentials for the nodes of one machine."""

from __future__ import annotations

import pytest

from blockstore.codec.feature_level import LEVEL
from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import CreateCredential
from blockstore.control.transactions import commands, credentials, decommission
from blockstore.control.transactions.commands import NodeEndpoints
from blockstore.errors import InvalidRequest, PermissionDenied
from blockstore.ids import GiB, NodeId
from blockstore.runtime.interfaces import Peer
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint

CREATED = 10_000.0


def endpoints(number: int) -> NodeEndpoints:
    return NodeEndpoints("10.0.9.1", 7000 + 2 * number, 7001 + 2 * number, "", "", b"%040d" % number)


def create_credential(cluster: ControlStateHarness) -> None:
    further = fingerprint(72), fingerprint(73)
    message = CreateCredential(
        "new", "join", fingerprint(70), cluster.requests.next(), fingerprint(71), further
    )
    cluster.apply(credentials.create_join_credential(cluster.views, message, CREATED))


def join(cluster: ControlStateHarness, number: int, machine: str = "m", now: float = CREATED) -> NodeId:
    """Join with the node certificate `number` and start the node."""
    views, at, certificate = cluster.views, endpoints(number), fingerprint(number)
    peer = Peer("client", "new", "join", fingerprint(70))
    record = credentials.check_joining_machine(views, peer, certificate, at.curve_public, now, machine)
    joining = commands.join_node(
        views, listening=at, zone=(), fingerprint=certificate, disk_bytes=(GiB,),
        request=cluster.requests.next(), level=LEVEL, machine=machine,
    )  # fmt: skip
    cluster.apply(credentials.consume_join_credential(views, record, joining, certificate))
    node = views.node_by_fingerprint(certificate).node
    cluster.apply(
        commands.record_node_start(
            views, node=node, listening=at, capacities={}, request=cluster.requests.next()
        )
    )
    return node


@pytest.fixture
def cluster() -> ControlStateHarness:
    return ControlStateHarness(2)


def test_each_certificate_admits_one_node_in_any_order(cluster) -> None:
    create_credential(cluster)
    assert [join(cluster, number) for number in (72, 71, 73)] == [3, 4, 5]
    assert cluster.views.machines() == {"node 1": (1,), "node 2": (2,), "m": (3, 4, 5)}
    for number in (71, 72, 73, 74):
        with pytest.raises(PermissionDenied):
            join(cluster, number)


@pytest.mark.parametrize("removed", [71, 72])
def test_certificate_of_a_removed_node_cannot_join_again(cluster, removed: int) -> None:
    create_credential(cluster)
    nodes = {number: join(cluster, number) for number in (71, 72)}
    cluster.apply(
        decommission.remove_node(cluster.views, node=nodes[removed], request=cluster.requests.next())
    )
    with pytest.raises(PermissionDenied):
        join(cluster, removed)


def test_further_nodes_need_the_same_machine_and_hour(cluster) -> None:
    create_credential(cluster)
    join(cluster, 71)
    with pytest.raises(PermissionDenied, match="one machine"):
        join(cluster, 72, machine="other")
    with pytest.raises(PermissionDenied, match="expired"):
        join(cluster, 72, now=CREATED + credentials.JOIN_SECONDS)


def test_announced_name_applies_only_to_an_unnamed_node(cluster) -> None:
    def announce(machine: str) -> Transaction | None:
        return commands.update_level(
            cluster.views, node=NodeId(1), request=cluster.requests.next(), machine=machine
        )

    def rename(machine: str) -> Transaction | None:
        return commands.change_machine(
            cluster.views, node=NodeId(1), machine=machine, request=cluster.requests.next()
        )

    cluster.apply(announce("saved"))
    assert cluster.views.machine_of(NodeId(1)) == "saved"
    cluster.apply(rename("renamed"))
    assert announce("saved") is None
    for invalid in ("", "node 2", "a\nb"):
        with pytest.raises(InvalidRequest):
            rename(invalid)
