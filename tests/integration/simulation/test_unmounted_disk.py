"""A node's only or last disk is unmounted, and mounted again."""

from __future__ import annotations

import pytest
import trio

from blockstore.codec.messages import Fence, FindFragments
from blockstore.errors import DiskFailed
from blockstore.ids import ChunkId
from tests.support.command_line import mentions
from tests.support.simulation.cluster import SimCluster
from tests.support.simulation.disk_changes import DiskCluster, DiskScenario, run_disk_scenario


@pytest.fixture(autouse=True)
def ordinary_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the nodes as the random simulation does, which supports `SimNode.unmount`."""
    monkeypatch.setattr(DiskCluster, "_run", SimCluster._run)


@pytest.mark.parametrize(("n_disks", "with_control"), [(1, False), (1, True), (2, False)])
def test_idle_cluster_reports_the_unmount_and_recovers(n_disks: int, with_control: bool) -> None:
    async def scenario(client: DiskScenario) -> None:
        await client.verify()
        [volume] = (await client.store.status()).volumes
        victim = client.cluster.node(volume.owner)
        for _ in range(2):
            victim.unmount(with_control=with_control)
            with trio.fail_after(10):
                status = await client.wait_for_fact("node-down" if with_control else "disk-missing")
            assert status.severity
            assert "fully redundant" not in status.sentence
            await client.write(10)
            victim.mount()
            await client.verify()

    run_disk_scenario(scenario, n_disks=n_disks)


def test_node_without_disks_vouches_for_nothing() -> None:
    async def scenario(client: DiskScenario) -> None:
        client.cluster.node(2).unmount()
        status = await client.wait_for_fact("disk-missing")
        [fact] = (fact for fact in status.facts if fact.code == "disk-missing")
        assert mentions(fact.advice, "Mount", "replace")
        assert "remove-disk" not in fact.advice
        node, volume = client.cluster.daemon_of(2), client.bucket._view.volume
        channel, deadline = node.network.channel(node.backend.address), node.backend.clock.now() + 5
        found = await channel.call(FindFragments((ChunkId(volume, 1, 1),)), (), deadline)
        assert not found.message.complete
        with pytest.raises(DiskFailed):
            await channel.call(Fence(volume, 9, ()), (), deadline)

    run_disk_scenario(scenario, n_disks=1)


def test_only_disk_returns_after_it_was_declared_lost() -> None:
    async def scenario(client: DiskScenario) -> None:
        client.cluster.node(2).unmount()
        await trio.sleep(10)
        assert "disk-lost" in {event.code for event in await client.store.past_events()}
        await client.write(10)
        client.cluster.node(2).mount()
        await client.verify()

    run_disk_scenario(scenario, n_disks=1, overrides={"LOST_AFTER_SECONDS": 5.0})
