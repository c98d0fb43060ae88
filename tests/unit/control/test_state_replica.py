"""A node's replica of the control plane state: startup, watches and views."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import ChangeNode, ChangeZone, CreateCredential, RevokeCredential
from blockstore.control.health.checks.machines import check_clocks, wrong_clocks
from blockstore.control.state.machine import ControlState
from blockstore.control.state.views import Views, node_view, volume_view
from blockstore.control.state.watches import Watches
from blockstore.control.transactions import commands
from blockstore.errors import PermissionDenied
from blockstore.ids import NodeId, VolumeId
from tests.unit.control.cluster_state import ControlStateHarness
from tests.unit.control.sim_cluster import sim_cluster
from tests.unit.control.test_clones import cloning, delete


async def test_isolated_node_starts_with_latest_members(autojump_clock: MockClock) -> None:
    """With no peer reachable, the node uses the members and credentials it knew at shutdown."""
    async with sim_cluster(3) as cluster:
        marks = {"stays": "ab" * 32, "goes": "cd" * 32}
        for name, mark in marks.items():
            await cluster.ask(1, CreateCredential(name, "read", mark, cluster.request()))
        await trio.sleep(1)
        for change in (
            RevokeCredential("goes", cluster.request()),
            ChangeZone(NodeId(3), ("b",), cluster.request()),
            ChangeNode(NodeId(3), "leaving", cluster.request()),
        ):
            await cluster.ask(1, change)
        await trio.sleep(1)
        for number in (1, 2, 3):
            cluster.kill(number)
        await cluster.start(2)
        control = cluster.machines[2].running
        assert control.peer_of_certificate(marks["stays"], "client", "stays").role == "read"
        with pytest.raises(PermissionDenied, match="revoked"):
            control.peer_of_certificate(marks["goes"], "client", "goes")
        third = control.last_known_views.node(NodeId(3))
        assert third is not None
        assert (third.zone, third.state) == (("b",), "leaving")
        assert [disk.state for disk in control.last_known_views.disks()] == ["active", "active", "leaving"]
        assert not control.lease_valid(cluster.clock.now())


def test_watch_fires_for_its_prefixes() -> None:
    watches = Watches()
    watches.add(("disk/", "node/"), "tables")
    watches.add("volume/00000001", "one")
    assert watches.on_change(1, ("volume/00000002", "name/a")) == ()
    assert watches.on_change(2, ("name/a", "node/1")) == ("tables",)
    assert watches.on_change(3, ("volume/00000001",)) == ("one",)
    for after, prefix, has in (
        (0, "name/", True), (1, "name/", True), (2, "name/", False),
        (1, "volume/", True), (3, "volume/", False),
        (0, ("disk/", "node/"), True), (2, ("disk/", "node/"), False), (2, "", True), (3, "", False),
        (0, "mute/", False),
    ):  # fmt: skip
        assert watches.has_changed(prefix, after) == has, (after, prefix)


def test_views_refresh_after_snapshot_restore() -> None:
    """This holds even if the revision is unchanged."""
    first, second = ControlStateHarness(2), ControlStateHarness(2)
    first.create("mine")
    second.create("theirs")
    assert first.views.revision == second.views.revision
    assert [volume.name for volume in first.views.volumes()] == ["mine"]
    state = ControlState()
    views = Views(state)
    for cluster, name in ((first, "mine"), (second, "theirs")):
        state.restore(cluster.state.to_snapshot())
        assert views.volume_by_name(name) is not None
        result = views.volume(VolumeId(1))
        assert result is not None
        assert result.name == name


def test_lists_follow_every_change() -> None:
    cluster = ControlStateHarness(2)
    assert cluster.views.volumes() == ()
    cluster.create("a")
    cluster.create("b")
    assert [volume.name for volume in cluster.views.volumes()] == ["a", "b"]
    delete(cluster, "a")
    assert [volume.name for volume in cluster.views.volumes()] == ["b"]
    assert [volume.name for volume in cluster.views.deleted_volumes()] == ["a"]
    assert cluster.views.needed_volumes() == {2}
    cluster.join(3)
    assert len(cluster.views.nodes()) == len(cluster.views.disks()) == 3


def test_request_is_deduplicated_after_later_requests() -> None:
    state = ControlState(requests_max=3)
    requests = ControlStateHarness().requests
    first = Transaction(requests.next(), (), (("a", b"1"),))
    assert state.apply(first).revision == 1
    for number in range(2):
        state.apply(Transaction(requests.next(), (), (("a", b"%d" % number),)))
    again = state.apply(first)
    assert (again.revision, again.changed, state.revision) == (1, (), 3)


def test_volume_view_includes_lineage() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("a", target=4)
    cluster.apply(cloning(cluster, "a", "b"))
    cluster.apply(cloning(cluster, "b", "c"))
    views = cluster.views
    a, b, c = (volume_view(views, volume) for volume in views.volumes())
    assert (a.name, a.kind, a.policy, a.target, a.clone_of, a.bases) == (
        "a",
        "bucket",
        "replicated(2)",
        4,
        "",
        (),
    )
    assert (b.clone_of, b.bases, b.target) == ("a@s", (1,), 4)
    assert (c.clone_of, set(c.bases)) == ("b@s", {1, 2})
    assert not any(first.is_flattening for first in (a, b, c))
    flattening = commands.flatten_volume(views, name="c", request=cluster.requests.next())
    cluster.apply(flattening)
    assert [volume_view(views, volume).is_flattening for volume in views.volumes()] == [False, False, True]


def test_node_view_lists_its_disks() -> None:
    cluster = ControlStateHarness(2, n_disks=2, zones=(("a",), ("b",)))
    for number, disks in ((1, (1, 2)), (2, (3, 4))):
        node = cluster.views.node(NodeId(number))
        assert node is not None
        seen = node_view(cluster.views, node, number == 1)
        assert (seen.node, seen.port, seen.disks, seen.live) == (number, 7000 + number, disks, number == 1)
        assert (seen.zone, seen.fingerprint) == (node.zone, node.fingerprint)


@pytest.mark.parametrize(
    ("ahead", "wrong"),
    [
        ((), {}),
        ((500.0,), {}),
        ((0.0, 100.0), {2: 100.0}),
        ((100.0, 0.0), {1: 100.0}),
        ((0.0, 59.9), {}),
        ((0.0, 60.0, 0.0), {2: 60.0}),
        ((-60.0, 0.0, 0.0), {1: -60.0}),
        ((1_000.0, 1_000.0, 0.0), {3: -1_000.0}),  # The observer's own clock is wrong.
    ],
)
def test_clock_that_differs_from_majority_is_wrong(ahead: tuple[float, ...], wrong: dict[int, float]) -> None:
    result = {NodeId(number): seconds for number, seconds in enumerate(ahead, 1)}
    assert wrong_clocks(result) == wrong
    texts = [fact.what for fact in check_clocks(result)]
    assert len(texts) == len(wrong)
    assert all(("most" not in text) == (len(ahead) == 2) for text in texts)
