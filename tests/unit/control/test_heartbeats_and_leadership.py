"""Heartbeat validation, leadership changes and request limits."""

from __future__ import annotations

from dataclasses import replace as replace_fields

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from blockstore import config
from blockstore.codec.feature_level import LEVEL
from blockstore.codec.files.control_record import JournalChunk, encode_record
from blockstore.codec.frame import BusWire
from blockstore.codec.messages import (
    ChangeNode,
    ControlSnapshot,
    DeleteVolume,
    Events,
    FaultTolerance,
    FetchControlSnapshot,
    FetchEvents,
    FetchStatus,
    FetchView,
    Heartbeat,
    JoinNode,
    JoinResponse,
    LeaseGranted,
    Status,
    View,
)
from blockstore.control.health.safety import NodeReport, members_digest
from blockstore.control.liveness import FIRST_HEARING_SECONDS
from blockstore.control.state.views import volume_key
from blockstore.errors import Busy, Unavailable
from blockstore.ids import ChunkId, GiB, NodeId, VolumeId
from blockstore.runtime.interfaces import Peer
from tests.unit.control.sim_cluster import SimControlNode, refused, sim_cluster
from tests.unit.control.summary import state_of


def beat(number: int, incarnation: int = 1, **fields: object) -> bytes:
    heartbeat = Heartbeat(NodeId(number), incarnation, 1.0, release="test", **fields)  # type: ignore[arg-type]
    return BusWire().encode_bus(heartbeat)


async def test_only_own_heartbeat_marks_node_live(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        victim = cluster.other_than(cluster.leader, 1).me
        control = cluster.machines[cluster.leader].running
        cluster.kill(victim)
        await cluster.until(lambda: not control.is_live(victim))
        other = cluster.other_than(control.me).me
        control.on_bus(other, beat(victim))
        control.on_bus(NodeId(77), beat(77))
        control.on_bus(victim, beat(victim, incarnation=0))
        control.on_bus(victim, b"nonsense")
        assert control.live_nodes() == {control.me, other}
        control.on_bus(victim, beat(victim, suspect=(3,)))
        assert control.is_live(victim)
        assert control.suspect_disks() == {3}


async def test_unrequested_lease_is_ignored(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        control = cluster.other_than(cluster.leader)
        cluster.cut(control.me)
        await cluster.until(lambda: not control.lease_valid(cluster.clock.now()))
        granted = LeaseGranted(cluster.clock.now(), config.NODE_LEASE_SECONDS, 1)
        control.on_bus(NodeId(cluster.leader), BusWire().encode_bus(granted))
        assert not control.lease_valid(cluster.clock.now())


async def test_resigning_leader_transfers_leadership(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        control = cluster.machines[cluster.leader].running
        began = cluster.clock.now()
        await control.resign()
        assert control.leader not in (0, control.me)
        assert cluster.clock.now() - began < 0.5
        await cluster.create_volume(1, "v")
        follower = cluster.other_than(control.leader)
        await follower.resign()  # which has nothing to give away
        assert follower.leader


async def test_node_is_lost_sooner_without_redundancy(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "LOST_AFTER_SECONDS", 20.0)
    monkeypatch.setattr(config, "LOST_AFTER_SECONDS_URGENT", 2.0)
    async with sim_cluster(4) as cluster:
        victim = cluster.other_than(cluster.leader, 1).me
        control = cluster.machines[cluster.leader].running
        cluster.kill(victim)

        def is_given_up() -> bool:
            return all(disk.state == "lost" for disk in control.views.disks_of(victim))

        await trio.sleep(4)
        assert not is_given_up()
        reporter = cluster.machines[cluster.other_than(control.me).me]
        reporter.facts = NodeReport(under_protected=((VolumeId(1), 4, 0),))
        assert await cluster.until(is_given_up) < 3


async def test_waiting_readers_are_limited(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "CONTROL_CALLS_MAX", 2)
    async with sim_cluster(1) as cluster:
        last = await cluster.ask(1, FetchEvents(0, 0.0))
        assert isinstance(last, Events)
        responses: list[object] = []

        async def wait() -> None:
            responses.append(await cluster.ask(1, FetchEvents(last.next, 5.0)))

        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(wait)
            await trio.sleep(0.1)
            assert isinstance(await refused(cluster, 1, FetchEvents(last.next, 5.0)), Busy)
            assert isinstance(await cluster.ask(1, FetchView("")), View), "who need not wait is answered"
            await cluster.create_volume(1, "v")
        assert len(responses) == 2
        assert isinstance(await cluster.ask(1, FetchEvents(last.next, 5.0)), Events)


async def test_event_wait_respects_its_timeout(autojump_clock: MockClock) -> None:
    async with sim_cluster(1) as cluster:
        last = await cluster.ask(1, FetchEvents(0, 0.0))
        assert isinstance(last, Events)
        for wait, least, most in (
            (0.0, 0.0, 0.01),
            (2.0, 2.0, 2.3),
            (float("nan"), 0.0, 0.01),
            (60.0, 9.0, 10.0),  # as long as the call may take
        ):
            began = cluster.clock.now()
            result = await cluster.ask(1, FetchEvents(last.next, wait))
            assert isinstance(result, Events)
            assert (result.events, result.next) == ((), last.next)
            assert least <= cluster.clock.now() - began <= most


async def test_a_snapshot_that_is_too_old_is_not_given(autojump_clock: MockClock) -> None:
    async with sim_cluster(2) as cluster:
        connection = cluster.network.as_peer(Peer("node", "2", "node"), "2").channel(
            cluster.machines[1].address
        )
        response = await connection.call(FetchControlSnapshot(0), (), cluster.clock.now() + 5)
        assert isinstance(response.message, ControlSnapshot)
        assert len(response.payload) > 0
        with pytest.raises(Unavailable, match="1000000"):
            await connection.call(FetchControlSnapshot(1_000_000), (), cluster.clock.now() + 5)


async def test_status_waits_briefly_for_new_owner(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        record = await cluster.create_volume(1, "v")
        disks = tuple(disk.disk for disk in cluster.machines[1].running.views.disks())
        written = replace(record, journal=(JournalChunk(ChunkId(record.volume, 1, 1), disks, -1),))
        await cluster.machines[1].running.transact(
            (),
            ((volume_key(record.volume), encode_record(written)),),
            request=cluster.request(),
            deadline=cluster.clock.now() + 5,
        )
        owner = cluster.machines[cluster.owner_of(cluster.machines[1].running, "v")[0]]
        for serves_after, least, most in ((60.0, 1.0, 1.3), (0.4, 0.4, 0.8)):
            owner.facts = NodeReport(tolerances=(), members=members_digest(owner.running.views))
            await trio.sleep(0.5)
            began = cluster.clock.now()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve_after, owner, serves_after)
                status = await cluster.ask(1, FetchStatus())
                nursery.cancel_scope.cancel()
            assert isinstance(status, Status)
            assert least <= cluster.clock.now() - began < most
            assert (state_of(status.sentence) == "unknown") == (serves_after > 1)
            assert ("'v'" in status.sentence) == (serves_after > 1)


async def test_new_leader_waits_for_first_heartbeats(
    autojump_clock: MockClock,
) -> None:
    async with sim_cluster(3) as cluster:
        for dead in (set[int](), {3}):
            for number in cluster.machines:
                cluster.kill(number)
            for number in cluster.machines.keys() - dead:
                await cluster.start(number)
            await cluster.until(lambda: cluster.leader != 0)
            await cluster.machines[cluster.leader].running.started()
            began = cluster.clock.now()
            status = await cluster.ask(cluster.leader, FetchStatus())
            assert isinstance(status, Status)
            assert {entry.node for entry in status.nodes if not entry.live} == dead
            assert cluster.clock.now() - began < FIRST_HEARING_SECONDS + 0.5


async def serve_after(owner: SimControlNode, seconds: float) -> None:
    await trio.sleep(seconds)
    served = FaultTolerance(2, 2, 2)
    owner.facts = replace_fields(owner.facts, tolerances=(((VolumeId(1),), served),))


async def test_delete_at_lagging_node_finds_the_volume(
    autojump_clock: MockClock,
) -> None:
    async with sim_cluster(3) as cluster:
        for number in range(9):
            await cluster.create_volume(cluster.leader, f"v{number}")
            await cluster.ask(1 + number % 3, DeleteVolume(f"v{number}", cluster.request()))
        leader = cluster.machines[cluster.leader].running
        assert leader.views.volumes() == ()


async def test_new_leader_logs_no_node_up_events(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        await trio.sleep(1)
        before = await cluster.ask(2, FetchEvents(0, 0.0))
        assert isinstance(before, Events)
        await cluster.machines[cluster.leader].running.resign()
        await trio.sleep(2)
        after = await cluster.ask(2, FetchEvents(before.next, 0.0))
        assert isinstance(after, Events)
        assert [event.code for event in after.events] == ["leader"]


async def test_concurrent_changes_are_limited(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with sim_cluster(3) as cluster:
        monkeypatch.setattr(config, "CONTROL_CALLS_MAX", 2)
        for number in (2, 3):
            cluster.kill(number)  # so that nothing can be decided
        result: list[object] = []

        async def delete(name: str) -> None:
            result.append(await refused(cluster, 1, DeleteVolume(name, cluster.request())))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(delete, "a")
            nursery.start_soon(delete, "b")
            await trio.sleep(0.5)
            assert isinstance(await refused(cluster, 1, DeleteVolume("c", cluster.request())), Busy)
            nursery.cancel_scope.cancel()


async def test_unstarted_node_is_removed_immediately(autojump_clock: MockClock) -> None:
    async with sim_cluster(2) as cluster:
        join = JoinNode(b"", "10.0.0.1", 7009, 8009, "", "", b"", (), (GiB,), cluster.request(), LEVEL)
        joined = await cluster.ask(1, join)
        assert isinstance(joined, JoinResponse)
        await cluster.ask(1, ChangeNode(joined.node, "gone", cluster.request()))
        assert cluster.machines[1].running.views.node(joined.node) is None


async def test_returning_node_learns_new_members_from_peers(autojump_clock: MockClock) -> None:
    """A new member may be the leader, and nodes refuse unknown peers."""
    async with sim_cluster(3) as cluster:
        away = cluster.other_than(cluster.leader).me
        cluster.kill(away)
        for number in (4, 5):
            await cluster.join(number, through=cluster.leader)
        others = [NodeId(number) for number in cluster.machines if number != away]
        cluster.bus_carrier.cut([away], others)  # The bus carries the leader's messages.
        await cluster.start(away)
        back = cluster.machines[away].running
        assert {node.node for node in back.last_known_views.nodes()} == {1, 2, 3}
        await cluster.until(lambda: {node.node for node in back.last_known_views.nodes()} == {1, 2, 3, 4, 5})
        cluster.heal()
        await cluster.until(lambda: len(back.views.nodes()) == 5)
