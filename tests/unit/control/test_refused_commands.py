"""Validation of control plane commands."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from blockstore.control.capacities import DiskSpace
from blockstore.control.transactions import commands, credentials
from blockstore.control.transactions.commands import NodeEndpoints, find_joined
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound
from blockstore.ids import DiskId, GiB, NodeId
from tests.unit.control.cluster_state import ControlStateHarness, fingerprint, listening


def join(cluster: ControlStateHarness, at: NodeEndpoints, mark: str = fingerprint(9), disks: int = 1) -> None:
    cluster.apply(
        commands.join_node(
            cluster.views, listening=at, zone=(), fingerprint=mark, disk_bytes=(GiB,) * disks,
            request=cluster.requests.next(),
        )
    )  # fmt: skip


@pytest.mark.parametrize(
    ("changes", "is_fine"),
    [
        ({}, True),
        ({"host": "2001:db8::1"}, True),
        ({"host": ""}, False),
        ({"host": "a b"}, False),
        ({"port": 0}, True),
        ({"port": 65_535}, True),
        ({"port": 65_536}, False),
        ({"port": -1}, False),
        ({"bus_port": 65_536}, False),
        ({"bus_port": -1}, False),
        ({"unix": "x" * 107}, True),
        ({"unix": "x" * 108}, False),
        ({"host_id": "x" * 255}, True),
        ({"host_id": "x" * 256}, False),
        ({"curve_public": b""}, True),
        ({"curve_public": b"x" * 39}, False),
    ],
)
def test_node_address_is_validated(changes: dict[str, Any], is_fine: bool) -> None:
    """When it joins, and whenever it starts."""
    cluster, at = ControlStateHarness(1), replace(listening(9), **changes)

    def start() -> None:
        commands.record_node_start(
            cluster.views, node=NodeId(1), listening=at, capacities={}, request=cluster.requests.next()
        )

    if is_fine:
        start()
        join(cluster, at)
        assert cluster.nodes == {1, 2}
        return
    for attempt in (start, lambda: join(cluster, at)):
        with pytest.raises(InvalidRequest):
            attempt()


@pytest.mark.parametrize(
    ("port", "bus_port", "taken"),
    [(7001, 1, 7001), (8001, 1, 8001), (1, 8001, 8001), (1, 7001, 7001), (1, 2, 0)],
)
def test_two_nodes_do_not_listen_at_one_port(port: int, bus_port: int, taken: int) -> None:
    cluster = ControlStateHarness(1)
    at = replace(listening(1), port=port, bus_port=bus_port)
    if taken:
        with pytest.raises(AlreadyExists, match=f"127.0.0.1:{taken}.*node 1"):
            join(cluster, at)
    else:
        join(cluster, at)
    join(cluster, replace(at, host="other"), fingerprint(10))


def test_joined_node_is_found_by_certificate_or_address() -> None:
    views = ControlStateHarness(3).views
    assert find_joined(views, listening(2), fingerprint(3)) == views.node(NodeId(3))
    assert find_joined(views, listening(2), fingerprint(7)) is None
    assert find_joined(views, listening(2), "") == views.node(NodeId(2))
    assert find_joined(views, listening(7), "") is None


def test_the_number_of_disks_has_a_bound() -> None:
    cluster = ControlStateHarness(1)
    with pytest.raises(InvalidRequest, match="256 disks"):
        join(cluster, listening(9), disks=257)
    join(cluster, listening(9), disks=256)


def test_starting_node_updates_only_its_own_disks() -> None:
    cluster = ControlStateHarness(2, n_disks=2)
    capacities = {DiskId(1): DiskSpace(0, 5 * GiB), DiskId(3): DiskSpace(0, 9 * GiB)}
    cluster.apply(
        commands.record_node_start(
            cluster.views, node=NodeId(1), listening=listening(1), capacities=capacities,
            request=cluster.requests.next(),
        )
    )  # fmt: skip
    assert [disk.capacity // GiB for disk in cluster.views.disks()] == [5, 1, 1, 1]
    with pytest.raises(NotFound, match="node 9"):
        commands.record_node_start(
            cluster.views, node=NodeId(9), listening=listening(9), capacities={},
            request=cluster.requests.next(),
        )  # fmt: skip


def credential(cluster: ControlStateHarness, name: str, number: int, role: str = "read") -> None:
    cluster.apply(
        credentials.create_credential(
            cluster.views,
            name=name,
            role=role,
            fingerprint=fingerprint(number),
            request=cluster.requests.next(),
        )
    )


def test_a_certificate_has_one_holder_and_a_revoked_name_is_free() -> None:
    cluster = ControlStateHarness(2)
    credential(cluster, "a", 50)
    for name, number in (("a", 51), ("b", 50), ("b", 2)):  # a name, a client's certificate, a node's
        with pytest.raises(AlreadyExists):
            credential(cluster, name, number)
    cluster.apply(credentials.revoke_credential(cluster.views, name="a", request=cluster.requests.next()))
    assert credentials.revoke_credential(cluster.views, name="a", request=cluster.requests.next()) is None
    with pytest.raises(AlreadyExists):
        credential(cluster, "b", 50)  # A revoked certificate cannot be reused under another name.
    credential(cluster, "a", 52, "write")
    result = cluster.views.credential("a")
    assert result is not None
    assert (result.role, result.fingerprint, result.revoked) == ("write", fingerprint(52), False)


def test_last_admin_cannot_be_revoked() -> None:
    cluster = ControlStateHarness(1)
    for number, (name, role) in enumerate((("root", "admin"), ("second", "admin"), ("w", "write")), 50):
        credential(cluster, name, number, role)
    cluster.apply(
        credentials.revoke_credential(cluster.views, name="second", request=cluster.requests.next())
    )
    with pytest.raises(InvalidRequest, match=r"'root'.*last admin"):
        credentials.revoke_credential(cluster.views, name="root", request=cluster.requests.next())
    cluster.apply(credentials.revoke_credential(cluster.views, name="w", request=cluster.requests.next()))
