"""Default storage policies are raised as nodes join, and all others stay as they are."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec
import pytest

from blockstore.codec.files.control_record import Transaction, encode_record
from blockstore.codec.messages import Fact
from blockstore.control.health.checks.default_policies import check_default_policies
from blockstore.control.health.findings import Finding
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.default_policies import plan_raises, raise_default_policy
from blockstore.control.state.views import volume_key
from blockstore.control.transactions import commands
from blockstore.control.transactions.decommission import add_disk, remove_node
from blockstore.errors import TransactionConflict
from blockstore.ids import MiB
from tests.unit.control.cluster_state import ControlStateHarness

ONE = "replicated(1,domain=disk)"


class GrowingCluster(ControlStateHarness):
    """A cluster with disks of 1 GiB, whose volume `v` was created on its first node."""

    def __init__(self, n_nodes: int = 3, n_disks: int = 1, policy: str = "", kind: str = "bucket") -> None:
        super().__init__(1, n_disks)
        self.create("v", policy, kind=kind)
        for number in range(2, n_nodes + 1):
            self.join(number)

    def usage(self, used_mib: Mapping[int, int] | None = None) -> dict[int, int]:
        disks = (disk.disk for disk in self.views.disks() if self.views.node(disk.node).incarnation)
        return {disk: (used_mib or {}).get(disk, 0) * MiB for disk in disks}

    def raised(self, used_mib: Mapping[int, int] | None = None, avoided: Collection[int] = ()) -> str:
        """Apply the raises that are due, and return the policy of `v`."""
        for step in plan_raises(self.views, self.usage(used_mib), avoided):
            for volume in self.views.volumes():
                if transaction := raise_default_policy(self.views, volume.volume, step, self.requests.next()):
                    self.apply(transaction)
        return self.views.volume_by_name("v").policy

    def set_policy(self, policy: str) -> None:
        self.apply(commands.change_policy(self.views, name="v", policy=policy, request=self.requests.next()))

    def put(self, key: str, value: bytes) -> None:
        self.apply(Transaction(self.requests.next(), (), ((key, value),)))

    def findings(self, used_mib: Mapping[int, int] | None = None) -> list[Fact]:
        return list(
            map(
                Finding.to_fact,
                check_default_policies(self.views, [NodeReport(tuple(self.usage(used_mib).items()))]),
            )
        )


@pytest.mark.parametrize(
    ("n_disks", "with_two_nodes"),
    [(1, "replicated(2)"), (2, "replicated(2)"), (3, "replicated(3,domain=disk)")],
)
def test_default_follows_the_nodes_and_never_loses_a_replica(n_disks: int, with_two_nodes: str) -> None:
    cluster = GrowingCluster(2, n_disks)
    assert cluster.raised() == with_two_nodes
    cluster.join(3)
    assert cluster.raised() == "replicated(3)"
    cluster.apply(remove_node(cluster.views, node=3, request=cluster.requests.next()))
    assert cluster.raised() == "replicated(3)"
    assert not cluster.findings()


def test_raise_uses_zones_like_a_new_volume() -> None:
    cluster = GrowingCluster(1)
    cluster.join(2, zone=("b",))
    cluster.join(3, zone=("c",))
    assert cluster.raised() == "replicated(3,domain=zone)"


def test_chosen_policy_stays() -> None:
    cluster = GrowingCluster(1, policy="replicated(1)")
    cluster.create("other")
    cluster.join(2)
    assert cluster.raised() == ONE
    assert cluster.views.volume_by_name("other").policy == "replicated(2)"
    assert not cluster.findings()


def test_choice_wins_over_a_concurrent_raise() -> None:
    cluster = GrowingCluster()
    (step,) = plan_raises(cluster.views, cluster.usage(), ())
    transaction = raise_default_policy(cluster.views, 1, step, cluster.requests.next())
    cluster.set_policy(ONE)
    with pytest.raises(TransactionConflict):
        cluster.apply(transaction)
    assert cluster.raised() == ONE


def test_change_without_a_policy_returns_to_the_default() -> None:
    cluster = GrowingCluster(1, policy=ONE)
    cluster.set_policy("")
    cluster.join(2)
    assert cluster.raised() == "replicated(2)"


def test_only_writable_nodes_count() -> None:
    cluster = GrowingCluster(2)
    cluster.join(3, started=False)
    assert cluster.raised(avoided={2}) == ONE
    assert cluster.raised() == "replicated(2)"
    cluster.start(3)
    assert cluster.raised() == "replicated(3)"


def test_raise_waits_for_the_node_with_the_data() -> None:
    assert not plan_raises(GrowingCluster(4).views, {2: 0, 3: 0, 4: 0}, ())


@pytest.mark.parametrize(
    ("used_mib", "expected"), [(200, "replicated(3)"), (400, "replicated(2)"), (500, ONE)]
)
def test_raise_needs_space_on_the_new_nodes(used_mib: int, expected: str) -> None:
    cluster, used = GrowingCluster(1), dict.fromkeys((1, 2, 3, 4), used_mib)
    for disk in (2, 3, 4):
        cluster.apply(
            add_disk(cluster.views, node=1, capacity=1024 * MiB, request=cluster.requests.next())[0]
        )
        assert cluster.raised() == ONE, f"disk {disk} is on the same node"
    cluster.join(2)
    cluster.join(3)
    assert cluster.raised(used) == expected
    assert cluster.raised(used) == expected  # The conversion has not begun, so the usage is the same.
    assert [fact.severity for fact in cluster.findings(used)] == ["warning"] * (expected != "replicated(3)")


@pytest.mark.parametrize(("used_mib", "is_flattened"), [(400, True), (500, False)])
def test_clone_is_raised_and_flattened_if_it_fits(used_mib: int, is_flattened: bool) -> None:
    cluster = GrowingCluster()
    views = cluster.views
    cluster.apply(commands.create_clone(
        views, cluster.nodes, parent=views.volume(1), lineage=commands.lineage_of(views, 1), snapshot="s",
        anchor=1, name="copy", root=b"", created=1.0, request=cluster.requests.next(),
    ))  # fmt: skip
    assert cluster.raised({1: used_mib}) == views.volume(2).policy == "replicated(3)"
    assert views.clone(2).flatten == is_flattened


@pytest.mark.parametrize(("kind", "noun"), [("bucket", "bucket"), ("block", "block"), ("tree", "fs")])
@pytest.mark.parametrize("decision", [ONE, "replicated(3)"])
def test_record_of_an_older_release_gets_a_suggestion(kind: str, noun: str, decision: str) -> None:
    cluster = GrowingCluster(kind=kind)
    released_fields = msgspec.msgpack.decode(encode_record(cluster.views.volume(1))[1:])[:11]
    cluster.put(volume_key(1), b"\x01" + msgspec.msgpack.encode(released_fields))
    assert cluster.raised() == ONE
    (finding,) = cluster.findings()
    assert (finding.severity, finding.subject) == ("info", "v")
    assert f"`blockstore {noun} set-policy v '{decision}'`" in finding.advice
    cluster.set_policy(decision)
    assert (cluster.raised(), cluster.findings()) == (decision, [])
