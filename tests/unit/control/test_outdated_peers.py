"""A node of a release before the minimum takes no part in the cluster, and holds no feature back."""

from __future__ import annotations

import random

import pytest
import trio
from msgspec.structs import replace

from blockstore.client.cluster import ClusterSession, OutdatedCluster
from blockstore.codec.feature_level import LEVEL, LEVEL_MIN, RELEASE_MIN
from blockstore.codec.messages import FetchStatus
from blockstore.control.handlers.context import CallContext
from blockstore.control.outdated_peers import EXCLUSION_SECONDS, OutdatedPeers
from blockstore.errors import Unavailable
from blockstore.runtime.trio_caller import TrioCaller
from tests.unit.control.sim_cluster import ADMIN, sim_cluster


@pytest.mark.parametrize(
    ("release", "is_excluded"), [("", True), ("0.5.1", True), (RELEASE_MIN, False), ("0.10.0", False)]
)
def test_exclusion_follows_the_last_heartbeat(release, is_excluded):
    peers = OutdatedPeers("0.7.0")
    peers.on_heartbeat(2, "0.4.0", 0.0)
    peers.on_heartbeat(2, release, 10.0)
    assert (peers.excludes(2, 10.1), peers.excludes(3, 10.1)) == (is_excluded, False)
    assert peers.list_releases(10.0 + EXCLUSION_SECONDS) == {}


async def test_outdated_leader_is_replaced_and_offline_until_its_upgrade(autojump_clock):
    async with sim_cluster(3) as cluster:
        await cluster.until(lambda: all(len(control.voters) == 3 for control in cluster.running))
        old = cluster.leader
        for number in range(6):
            await cluster.create_volume(old, f"volume{number}")
        other = cluster.other_than(old)
        assert other.views.volumes_of(old)
        cluster.machines[old].running.heartbeats._release = "0.5.1"
        await cluster.until(lambda: other.leader not in (0, old) and not other.views.volumes_of(old))
        await trio.sleep(3 * EXCLUSION_SECONDS)
        assert not cluster.machines[old].running.lease_valid(cluster.clock.now())
        status = await cluster.ask(other.me, FetchStatus())
        assert [node.node for node in status.nodes if not node.live] == [old]
        [finding] = [fact for fact in status.facts if fact.code == "releases-differ"]
        assert (finding.severity, "0.5.1" in finding.what) == ("warning", True)
        cluster.kill(old)
        await cluster.start(old)
        await cluster.until(lambda: old in other.live_nodes())


async def test_client_refuses_an_older_cluster_but_passes_over_a_late_node(autojump_clock, monkeypatch):
    view, outdated = CallContext.view, {1, 2, 3}

    def view_with_level(self, *args):
        return replace(view(self, *args), level=LEVEL_MIN - 1 if self.replica.me in outdated else LEVEL)

    async with sim_cluster(3) as cluster:
        monkeypatch.setattr(CallContext, "view", view_with_level)
        caller = TrioCaller(cluster.network.as_peer(ADMIN, "admin"), cluster.clock)
        session = ClusterSession(
            caller, [each.address for each in cluster.machines.values()], random.Random(1)
        )
        with pytest.raises(OutdatedCluster):
            await session.fetch_view("", cluster.clock.now() + 5)
        outdated.remove(3)
        assert (await session.fetch_view("", cluster.clock.now() + 5)).level == LEVEL
        outdated.add(3)
        with pytest.raises(Unavailable):  # The cluster was new enough, so another node may respond later.
            await session.fetch_view("", cluster.clock.now() + 5)


@pytest.mark.parametrize("level", [None, LEVEL_MIN - 1])
async def test_client_does_not_take_the_status_from_a_late_node(autojump_clock, monkeypatch, level):
    async with sim_cluster(3) as cluster:
        caller = TrioCaller(cluster.network.as_peer(ADMIN, "admin"), cluster.clock)
        addresses, call = [each.address for each in cluster.machines.values()], TrioCaller.call

        async def call_with_level(self, address, *args):
            response = await call(self, address, *args)
            if address.endpoint == addresses[0].endpoint:
                response.message = replace(response.message, level=level)
            return response

        monkeypatch.setattr(TrioCaller, "call", call_with_level)
        session = ClusterSession(caller, addresses, random.Random(1))
        assert (await session.control(FetchStatus(), cluster.clock.now() + 5)).level == LEVEL
