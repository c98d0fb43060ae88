"""Replacing dead nodes: liveness, credentials, voters, last copies and audit events."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import asdict, replace

from blockstore.codec.feature_level import LEVEL
from blockstore.codec.files.control_record import Transaction, encode_record
from blockstore.codec.messages import (
    ChangeNode,
    CreateCredential,
    FetchAuditTrail,
    JoinNode,
    ReplaceNodes,
    RevokeCredential,
)
from blockstore.control.bootstrap import bootstrap_node
from blockstore.control.health.disk_loss import DiskLoss, single_out_nodes
from blockstore.control.health.safety import NodeReport, classify_disks, members_digest
from blockstore.control.state.membership_audit import with_drain_event
from blockstore.control.state.views import node_key
from blockstore.control.transactions import decommission, replacement
from blockstore.errors import (
    AlreadyExists,
    InvalidRequest,
    LastCopy,
    NotFound,
    NotLeader,
    PermissionDenied,
    TransactionConflict,
    Unavailable,
)
from blockstore.ids import GiB
from blockstore.placement.fault_tolerance import fault_tolerance_of
from blockstore.runtime.interfaces import Peer
from tests.unit.control.cluster_state import ControlStateHarness
from tests.unit.control.sim_cluster import ADMIN, SimControlCluster, refused, sim_cluster
from tests.unit.control.test_join_credentials import join_credential, request_of
from tests.unit.mentions import mentions

SILENT_SECONDS = 2.0


@pytest.fixture(autouse=True)
def _short_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replacement, "SILENT_SECONDS_MIN", SILENT_SECONDS)


def replacing(node: int, request, **changes) -> ReplaceNodes:
    """Return a request to replace the node at its own address."""
    at = "10.0.0.1", 7000 + node, 8000 + node, "", "", b""
    return replace(ReplaceNodes(b"", *at, (), (GiB,), request, LEVEL, replaces=(node,)), **changes)


async def trail(cluster: SimControlCluster, code: str) -> list[tuple[str, str]]:
    events = (await cluster.ask(cluster.leader, FetchAuditTrail(code=code))).events
    return [(event.subject, event.text) for event in events]


async def test_dead_leader_is_replaced_once_by_a_node_with_a_new_identity(autojump_clock) -> None:
    async with sim_cluster(3) as cluster:
        cluster.kill(1)
        await trio.sleep(SILENT_SECONDS + 1)
        leader, message = cluster.leader, replacing(1, cluster.request())
        plain = JoinNode(*(getattr(message, name) for name in JoinNode.__struct_fields__))
        with pytest.raises(AlreadyExists, match="--replace 1"):
            await cluster.ask(leader, plain)
        assert isinstance(await refused(cluster, 5 - leader, message), NotLeader)
        assert isinstance(await refused(cluster, leader, replace(message, replaces=(1, 4))), NotFound)
        for number in (leader, leader, 5 - leader):
            channel = cluster.network.as_peer(ADMIN, "admin").channel(cluster.machines[number].address)
            response = await channel.call(message, (), cluster.clock.now() + 10)
            assert (response.message.node, response.message.disks) == (4, (4,))
        await cluster.until(lambda: all(control.members == ({2, 3}, {4}) for control in cluster.running))

        old, new = cluster.machines[1], cluster.machines.setdefault(4, cluster._machine(4))
        old.listening, new.listening = new.listening, old.listening
        bootstrap_node(new.disk, bytes(response.payload.view), cluster.rng)
        await cluster.start(4)
        await cluster.until(lambda: all(control.voters == {2, 3, 4} for control in cluster.running))
        await cluster.start(1)
        cluster.kill(leader)
        await trio.sleep(6)
        assert cluster.leader in (4, 5 - leader)
        assert not old.running.has_started
        assert [node.node for node in new.running.views.nodes()] == [2, 3, 4]
        assert await trail(cluster, "node-replaced") == [("1", mentions("10.0.0.1:7001", "node 4"))]
        assert [subject for subject, _ in await trail(cluster, "node-joined")].count("4") == 1


@pytest.mark.parametrize(
    "cut_from", [[], [1], [1, 2]], ids=["connected", "heard by a peer", "data port only"]
)
async def test_running_node_is_not_replaced(autojump_clock, cut_from: list[int]) -> None:
    async with sim_cluster(3) as cluster:
        cluster.bus_carrier.cut([3], cut_from)
        if cut_from == [1]:
            cluster.machines[3].listener.close()
            digest = members_digest(cluster.running[0].views)
            cluster.machines[2].facts = NodeReport(tolerances=(), members=digest)
        await trio.sleep(SILENT_SECONDS + 1)
        with pytest.raises(InvalidRequest, match="still running"):
            await cluster.ask(1, replacing(3, cluster.request(), accept_loss=True))


async def test_restarting_node_is_not_replaced(autojump_clock) -> None:
    async with sim_cluster(2) as cluster:
        cluster.kill(2)
        await trio.sleep(SILENT_SECONDS - 0.5)
        with pytest.raises(Unavailable, match="may still be running"):
            await cluster.ask(1, replacing(2, cluster.request()))


async def test_interrupted_join_does_not_get_the_identity_of_the_old_node(autojump_clock) -> None:
    async with sim_cluster(2) as cluster:
        cluster.kill(2)
        await trio.sleep(SILENT_SECONDS + 1)
        request = cluster.request()
        await cluster.ask(1, replacing(9, request, replaces=()))
        with pytest.raises(InvalidRequest, match="already joined"):
            await cluster.ask(1, replacing(2, request))


async def test_join_credential_replaces_only_the_nodes_that_it_names(autojump_clock) -> None:
    async def register(keys: str, *nodes: int) -> None:
        own, of_node = join_credential(keys).client.fingerprint, join_credential(keys).node.fingerprint
        await cluster.ask(1, CreateCredential("new", "join", own, cluster.request(), of_node, (), nodes))

    async def send(keys: str, *nodes: int, accept_loss: bool = False) -> object:
        fields = asdict(request_of(cluster, 1, keys)) | {"level": LEVEL}
        peer = Peer("client", "new", "join", join_credential(keys).client.fingerprint)
        message = ReplaceNodes(**fields, replaces=nodes, accept_loss=accept_loss)
        channel = cluster.network.as_peer(peer, keys).channel(cluster.machines[1].address)
        return (await channel.call(message, (), cluster.clock.now() + 10)).message

    async with sim_cluster(1) as cluster:
        for number in (2, 3):
            await cluster.ask(1, replacing(number, cluster.request(), replaces=()))
        await register("first", 2)
        for nodes, accept_loss in (((3,), False), ((2, 3), False), ((2,), True)):
            with pytest.raises(PermissionDenied):
                await send("first", *nodes, accept_loss=accept_loss)
        await cluster.ask(1, RevokeCredential("new", cluster.request()))
        await register("second")
        with pytest.raises(PermissionDenied, match="--replace 2"):
            await send("second", 2)
        await cluster.ask(1, RevokeCredential("new", cluster.request()))
        await register("third", 2)
        assert (await send("third", 2)).node == 4
        assert [node.node for node in cluster.running[0].views.nodes()] == [1, 3, 4]


async def test_removals_are_audited(autojump_clock) -> None:
    async with sim_cluster(4) as cluster:
        cluster.kill(4)
        await trio.sleep(2)
        removal = ChangeNode(node=4, state="gone", request=cluster.request(), accept_loss=True)
        for number in (1, 2):
            await cluster.ask(number, removal)
        cluster.machines[3].facts = NodeReport(used_bytes=((3, 0),))
        await cluster.ask(1, ChangeNode(node=3, state="retiring", request=cluster.request()))
        await cluster.until(lambda: cluster.running[0].views.node(3) is None)
        assert await trail(cluster, "node-state") == [("3", mentions("retiring"))]
        assert await trail(cluster, "node-removed") == [
            ("4", mentions("--accept-loss")),
            ("3", mentions("drained")),
        ]


@pytest.mark.parametrize(
    ("disks", "spare", "is_last_copy"),
    [
        ((1, 4, 5), 2, False),
        ((4, 5), 1, True),  # Either node alone could be removed.
        ((1, 4, 5), 1, True),
        ((1, 2, 4, 5), 2, False),
        ((3, 4), 1, True),  # Node 3 is offline too.
        ((3,), 0, False),
    ],
)
def test_last_copies_are_judged_for_all_old_nodes_together(disks, spare, is_last_copy) -> None:
    where = single_out_nodes(classify_disks(ControlStateHarness(5).views, {1, 2}, ()), {4, 5})
    assert (0 in fault_tolerance_of([(disks, spare)], where).only_on) == is_last_copy


def test_certain_and_unknown_losses_are_refused() -> None:
    cluster = ControlStateHarness(3)
    cluster.create("photos")
    for error, field in ((LastCopy, "losing"), (Unavailable, "unknown")):
        with pytest.raises(error, match="photos"):
            replacement.check_no_loss(cluster.views, [3], DiskLoss(**{field: frozenset({1})}))


def change(cluster: ControlStateHarness, node: int, **fields) -> None:
    record = encode_record(replace(cluster.views.node(node), **fields))
    cluster.apply(Transaction(cluster.requests.next(), (), ((node_key(node), record),)))


def test_dead_member_of_an_older_release_prevents_no_replacement_or_event() -> None:
    cluster = ControlStateHarness(3)
    change(cluster, 3, level=5)
    views, request = cluster.views, cluster.requests.next()
    for node in (2, 3):
        replacement.check_request(views, ADMIN, replacing(node, request), [views.node(node)])
        removal = decommission.remove_node(views, node=node, request=request)
        assert len(with_drain_event(views, removal, views.node(node), 1, 0.0).puts) == 1


def test_other_class_and_several_machines_are_refused() -> None:
    cluster = ControlStateHarness(3)
    change(cluster, 2, machine="b")
    change(cluster, 3, machine="c")
    views, message = cluster.views, replacing(3, cluster.requests.next())
    with pytest.raises(InvalidRequest, match="--class default"):
        replacement.check_request(views, ADMIN, replace(message, disk_class="hdd"), [views.node(3)])
    with pytest.raises(InvalidRequest, match="one machine"):
        replacement.check_request(views, ADMIN, message, [views.node(2), views.node(3)])


def test_replacement_conflicts_with_a_start_of_the_old_node() -> None:
    cluster = ControlStateHarness(3)
    planned = replacement.with_removals(cluster.views, Transaction(cluster.requests.next(), (), ()), [2, 3])
    cluster.start(3)
    with pytest.raises(TransactionConflict):
        cluster.apply(planned)
