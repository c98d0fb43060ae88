"""Administrative changes apply once, are logged, and affect only their target."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from blockstore import config
from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import (
    ChangeNode,
    ChangePolicy,
    ChangeZone,
    CreateCredential,
    CreateVolume,
    Credentials,
    CredentialView,
    DeleteVolume,
    Events,
    FaultTolerance,
    FetchEvents,
    FetchStatus,
    FetchView,
    FlattenVolume,
    ListCredentials,
    ListVolumes,
    MuteFact,
    RevokeCredential,
    SetBackupSchedule,
    SetSchedule,
    Status,
    UnmuteFact,
    View,
    Volumes,
    WireMessage,
)
from blockstore.control.health.safety import NodeReport, members_digest
from blockstore.errors import InvalidRequest, LastCopy, NotFound, Unavailable
from blockstore.ids import MiB, NodeId, RequestId, SessionId
from tests.unit.control.sim_cluster import SimControlCluster, refused, sim_cluster
from tests.unit.mentions import mentions

NONE = RequestId(SessionId(0), 0)
MARK = "ab" * 32


async def events(cluster: SimControlCluster, number: int = 1, after: int = 0) -> Events:
    response = await cluster.ask(number, FetchEvents(after, 0.0))
    assert isinstance(response, Events)
    return response


async def view(cluster: SimControlCluster, name: str, number: int = 1) -> View:
    response = await cluster.ask(number, FetchView(name))
    assert isinstance(response, View)
    return response


@dataclass(frozen=True)
class Step:
    message: WireMessage
    code: str
    text: str


STEPS = (
    Step(CreateVolume("b", "block", "", False, NONE), "volume-created", mentions("block device 'b'")),
    Step(
        ChangePolicy("v", "replicated(2)", NONE),
        "policy-changed",
        mentions("'v'"),
    ),
    Step(
        SetSchedule("b", "daily=3", "UTC", 0, NONE),
        "schedule",
        mentions("'b'", "daily=3", "client root"),
    ),
    Step(SetSchedule("b", "", "", 0, NONE), "schedule", mentions("'b'", "removed", "client root")),
    Step(
        SetBackupSchedule("s3://x", "daily=3", "UTC", 0, NodeId(0), "secret", (), NONE),
        "schedule",
        mentions("s3://x", "client root", without=("removed",)),
    ),
    Step(
        SetBackupSchedule("s3://x", "", "", 0, NodeId(0), "", (), NONE),
        "schedule",
        mentions("s3://x", "removed", "client root"),
    ),
    Step(DeleteVolume("v", NONE), "volume-deleted", mentions("'v'", "client root")),
    Step(
        ChangeNode(NodeId(2), "leaving", NONE), "node-changed", mentions("node 2", "leaving", "client root")
    ),
    Step(ChangeNode(NodeId(2), "paused", NONE), "node-changed", mentions("node 2", "paused", "client root")),
    Step(ChangeNode(NodeId(2), "active", NONE), "node-changed", mentions("node 2", "active", "client root")),
    Step(
        ChangeZone(NodeId(3), ("b", "r7"), NONE),
        "node-changed",
        mentions("node 3", "b/r7", "client root"),
    ),
    Step(ChangeZone(NodeId(3), (), NONE), "node-changed", mentions("node 3", "removed", "client root")),
    Step(CreateCredential("loader", "read", MARK, NONE), "credential-created", mentions("'loader'", "read")),
    Step(RevokeCredential("loader", NONE), "credential-revoked", mentions("'loader'", "client root")),
    Step(MuteFact("node-down", "2", 60.0, NONE), "muted", mentions("root", "node-down 2", 60)),
    Step(UnmuteFact("node-down", "2", NONE), "unmuted", mentions("root", "node-down 2")),
)


async def test_each_change_is_logged_once_with_its_author(autojump_clock: MockClock) -> None:
    async with sim_cluster(3) as cluster:
        await cluster.create_volume(1, "v")
        seen = (await events(cluster)).next
        for step in STEPS:
            message = replace(step.message, request=cluster.request())  # type: ignore[type-var]
            for number in (1, 2, 1):  # A client retries like this when a response is lost.
                await cluster.ask(number, message)
                await cluster.until(lambda: len({control.revision for control in cluster.running}) == 1)
            page = await events(cluster, after=seen)
            seen = page.next
            listed = [(item.code, item.text) for item in page.events if item.code != "groups"]
            assert listed == [(step.code, step.text)]


async def test_no_op_change_is_not_logged(autojump_clock: MockClock) -> None:
    async with sim_cluster(2) as cluster:
        await cluster.create_volume(1, "v")
        await cluster.ask(1, ChangePolicy("v", "replicated(2)", cluster.request()))  # Records the choice.
        assert "confirmed" in (await events(cluster)).events[-1].text
        seen, revision = (await events(cluster)).next, cluster.machines[1].running.revision
        for message in (
            CreateVolume("v", "bucket", "", True, cluster.request()),
            FlattenVolume("v", cluster.request()),
            ChangePolicy("v", "replicated(2)", cluster.request()),
            ChangeNode(NodeId(2), "active", cluster.request()),
            ChangeZone(NodeId(2), (), cluster.request()),
            SetSchedule("v", "", "", 0, cluster.request()),
            SetBackupSchedule("s3://x", "", "", 0, NodeId(0), "", (), cluster.request()),
        ):
            await cluster.ask(1, message)
        assert (await events(cluster, after=seen)).events == ()
        assert cluster.machines[1].running.revision == revision


async def test_delete_and_flatten_spare_a_recreated_bucket(autojump_clock: MockClock) -> None:
    async with sim_cluster(2) as cluster:
        first = await cluster.create_volume(1, "v")
        await cluster.ask(1, DeleteVolume("v", cluster.request(), first.volume))
        second = await cluster.create_volume(1, "v")
        for message in (
            DeleteVolume("v", cluster.request(), first.volume),
            FlattenVolume("v", cluster.request(), first.volume),
        ):
            assert isinstance(await refused(cluster, 1, message), NotFound)
        listed = await view(cluster, "v")
        assert listed.volume is not None
        assert listed.volume.volume == second.volume
        await cluster.ask(1, DeleteVolume("v", cluster.request(), second.volume))
        assert (await view(cluster, "v")).volume is None


async def test_node_is_removed_only_without_data_loss(autojump_clock: MockClock) -> None:
    async with sim_cluster(4) as cluster:
        victim = cluster.other_than(cluster.leader, 1).me

        def removal(accept_loss: bool = False) -> ChangeNode:
            return ChangeNode(victim, "gone", cluster.request(), accept_loss)

        asked = next(control.me for control in cluster.running if control.me != victim)
        [disk] = cluster.machines[asked].running.views.disks_of(victim)
        cluster.machines[victim].facts = NodeReport(used_bytes=((disk.disk, MiB),))
        await trio.sleep(0.5)
        has_data = await refused(cluster, asked, removal())
        assert isinstance(has_data, InvalidRequest)
        assert str(has_data) == mentions(f"node {victim}", "data", "drain")
        strange = await refused(cluster, asked, ChangeNode(victim, "asleep", cluster.request()))
        assert isinstance(strange, InvalidRequest)
        cluster.kill(victim)
        await trio.sleep(3)
        await cluster.ask(asked, removal())
        assert cluster.machines[asked].running.views.node(victim) is None
        assert isinstance(await refused(cluster, asked, removal()), NotFound)


async def test_refused_change_releases_its_call_slot(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "CONTROL_CALLS_MAX", 2)
    async with sim_cluster(1) as cluster:
        for _ in range(5):
            assert isinstance(await refused(cluster, 1, DeleteVolume("v", cluster.request())), NotFound)
        await cluster.create_volume(1, "v")


async def test_returning_node_gets_lease_after_conflicting_move(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with sim_cluster(3) as cluster:
        for number in range(3):
            await cluster.create_volume(1, f"v{number}")
        leader = cluster.machines[cluster.leader].running
        victim = cluster.other_than(leader.me).me
        replica = leader._replica
        commit, n_refused = replica.commit_here, 0

        async def commit_after_another(transaction: Transaction, deadline: float) -> int:
            """Let another transaction change the same volumes first."""
            nonlocal n_refused
            if any(key.startswith("volume/") for key, _ in transaction.puts) and not n_refused:
                n_refused += 1
                other = replace(transaction, request=replica.next_request())
                await commit(other, deadline)
            return await commit(transaction, deadline)

        monkeypatch.setattr(replica, "commit_here", commit_after_another)
        cluster.kill(victim)
        await cluster.until(lambda: not leader.views.volumes_of(victim))
        await cluster.start(victim)
        assert n_refused == 1
        await cluster.until(lambda: cluster.machines[victim].running.lease_valid(cluster.clock.now()))


async def test_credentials_and_volumes_are_listed_as_they_are(autojump_clock: MockClock) -> None:
    async with sim_cluster(1) as cluster:
        await cluster.ask(1, CreateCredential("loader", "write", MARK, cluster.request()))
        await cluster.ask(1, CreateCredential("gone", "read", "cd" * 32, cluster.request()))
        await cluster.ask(1, RevokeCredential("gone", cluster.request()))
        now = pytest.approx(cluster.clock.wall(), abs=1)
        assert await cluster.ask(1, ListCredentials()) == Credentials(
            (
                CredentialView("gone", "read", "cd" * 32, True, created=now),
                CredentialView("loader", "write", MARK, False, created=now),
                CredentialView("root", "admin", "f" * 64, False, secrets="admin"),
            )
        )
        await cluster.create_volume(1, "photos")
        await cluster.ask(1, CreateVolume("disk", "block", "", False, cluster.request()))
        for kind, names in (
            ("", {"photos", "disk"}),
            ("bucket", {"photos"}),
            ("block", {"disk"}),
            ("file", set()),
        ):
            listed = await cluster.ask(1, ListVolumes(kind))
            assert isinstance(listed, Volumes)
            assert {item.name for item in listed.volumes} == names


async def test_removing_last_copy_needs_accept_loss(autojump_clock: MockClock) -> None:
    async with sim_cluster(4) as cluster:
        volume = (await cluster.create_volume(1, "v")).volume
        owner = cluster.owner_of(cluster.machines[1].running, "v")[0]
        victim = next(control.me for control in cluster.running if control.me not in (owner, cluster.leader))
        cluster.kill(victim)
        await trio.sleep(3)
        views = cluster.machines[owner].running.views
        alone = FaultTolerance(-1, -1, -1, only_on=(victim,), is_whole=False)
        cluster.machines[owner].facts = NodeReport(
            tolerances=(((volume,), alone),), silent=(victim,), members=members_digest(views)
        )
        await trio.sleep(0.5)
        for number in (cluster.leader, owner):
            reason = await refused(cluster, number, ChangeNode(victim, "gone", cluster.request()))
            assert isinstance(reason, LastCopy)
            assert str(reason) == mentions(f"node {victim}", "bucket 'v'", without=("may",))
        status = await cluster.ask(owner, FetchStatus())
        assert isinstance(status, Status)
        assert {node.node: node.last_copies for node in status.nodes if node.last_copies} == {
            victim: ("Bucket 'v'",)
        }
        await cluster.ask(owner, ChangeNode(victim, "gone", cluster.request(), accept_loss=True))
        assert views.node(victim) is None


async def test_recently_started_leader_removes_no_node(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that it has not heard from yet may be alive and hold data."""
    async with sim_cluster(4) as cluster:
        victim = cluster.other_than(cluster.leader, 1).me
        cluster.kill(victim)
        await trio.sleep(3)
        leader = cluster.machines[cluster.leader].running
        with monkeypatch.context() as patched:
            patched.setattr(leader, "may_live", lambda node: True)
            reason = await refused(cluster, leader.me, ChangeNode(victim, "gone", cluster.request()))
            assert isinstance(reason, Unavailable)
            assert leader.views.node(victim) is not None
        await cluster.ask(leader.me, ChangeNode(victim, "gone", cluster.request()))
        assert leader.views.node(victim) is None


async def test_an_empty_node_is_removed_though_it_is_up(autojump_clock: MockClock) -> None:
    async with sim_cluster(4) as cluster:
        victim = cluster.other_than(cluster.leader, 1).me
        await cluster.ask(1, ChangeNode(victim, "gone", cluster.request()))
        await trio.sleep(1)
        for control in cluster.running:
            if control.me != victim:
                assert control.views.node(victim) is None
                assert control.views.disks_of(victim) == ()
        assert not cluster.machines[victim].running.lease_valid(cluster.clock.now() + 1)


async def test_local_view_is_returned_immediately(autojump_clock: MockClock) -> None:
    async with sim_cluster(2) as cluster:
        await cluster.create_volume(1, "v")
        began = cluster.clock.now()
        for revision in (0, cluster.machines[1].running.revision):
            listed = await cluster.ask(1, FetchView("v", revision))
            assert isinstance(listed, View)
            assert listed.volume is not None
            assert (listed.cluster, listed.leader, len(listed.nodes)) == ("test", 1, 2)
        assert (await view(cluster, "")).volume is None
        assert (await view(cluster, "none")).volume is None
        assert cluster.clock.now() - began < 0.1
