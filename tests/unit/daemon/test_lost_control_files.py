"""A node that has lost all of its control plane files returns without a recovery of the cluster."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from trio.testing import MockClock

from blockstore.consensus.raft_log import SNAPSHOT_NAMES
from blockstore.daemon.setup.metadata_copies import NAME, restore_metadata_if_lost
from blockstore.errors import ControlLost
from tests.support.simulation.bootstrap import node_facts
from tests.support.simulator.disk import SimDisk
from tests.unit.control.sim_cluster import CLUSTER, sim_cluster


async def test_node_is_advised_to_start_from_the_copy_of_a_peer(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    async with sim_cluster(3) as cluster:
        cluster.kill(3)
        control, data = (SimDisk(random.Random(1), cluster.clock) for _ in range(2))
        for name in SNAPSHOT_NAMES:
            control.replace_file(name, b"damaged")
        data.replace_file(NAME, b"damaged")
        node_file = replace(node_facts(3), cluster=CLUSTER)
        with pytest.raises(ControlLost) as lost:
            restore_metadata_if_lost(control, node_file, {3: data})
        assert NAME in lost.value.next_step.partition("cluster recover")[0]

        data.replace_file(NAME, cluster.machines[1].running.copy())
        restore_metadata_if_lost(control, node_file, {3: data})
        assert "control_lost" in caplog.text
        assert "cluster recover" not in caplog.text
        cluster.machines[3].disk = control
        await cluster.start(3)
        await cluster.until(lambda: cluster.machines[3].running.lease_valid(cluster.clock.now()))


async def test_copy_of_another_cluster_is_ignored(autojump_clock: MockClock) -> None:
    async with sim_cluster(1) as cluster:
        control, data = (SimDisk(random.Random(1), cluster.clock) for _ in range(2))
        data.replace_file(NAME, cluster.machines[1].running.copy())
    with pytest.raises(ControlLost):
        restore_metadata_if_lost(control, replace(node_facts(3), cluster="another"), {3: data})
    assert not control.names()
