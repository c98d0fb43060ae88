"""After a crash of all nodes, one voter's outdated control plane log undoes no acknowledged change."""

from __future__ import annotations

import random

import pytest
import trio

from blockstore.codec.files.generation_file import DirectoryGeneration
from blockstore.consensus.raft_log import FOLDER
from blockstore.daemon.setup.generation_files import read_generation, write_generation
from blockstore.daemon.setup.node_directory import CONTROL
from tests.support.simulation.cluster import SimNode
from tests.support.simulation.control_loss import force_recovery, lose_control
from tests.support.simulation.scenario import SimScenario, run

SETTINGS: dict[str, int | float] = {"LOST_AFTER_SECONDS": 600.0}  # No disk is declared lost.
LATE_SECONDS = 2.5
"""Long enough for two voters to elect a leader, and shorter than their wait for the third."""


@pytest.mark.parametrize("files", ["segment", ""], ids=["log", "log and vote"])
def test_older_log_and_lagging_voter_do_not_outvote_the_intact_voter(files: str) -> None:
    async def script(scenario: SimScenario) -> None:
        cluster = scenario.cluster
        await scenario.settled()
        lagging, damaged, intact = cluster.nodes
        disk = damaged.machine.disk(CONTROL)
        backup = disk.backup()
        cluster.kill(lagging, power=False)
        bucket = await scenario.store.create_bucket("new", policy="replicated(2)", timeout=20.0)
        await bucket.put("key", b"acknowledged", timeout=20.0)
        for sim_node in (damaged, intact):
            cluster.kill(sim_node, power=False)
        for name in disk.names(FOLDER):
            if name.startswith(files):
                disk.restore_file(f"{FOLDER}/{name}", backup)
        cluster.start(lagging)
        cluster.start(damaged)
        await trio.sleep(LATE_SECONDS)
        cluster.start(intact)
        assert await bucket.get("key", timeout=30.0) == b"acknowledged"
        assert await scenario.has_all_values()
        await scenario.settled()

    run("replicated(3)", 3, script, SETTINGS)


def list_fragments(sim_node: SimNode) -> set[bytes]:
    """Return the first block of every slot that holds a fragment."""
    disk = sim_node.machine.disk(sim_node.node_file.disks[0].directory)
    blocks = {(disk.read_file(f"fragments/{name}") or b"")[:4096] for name in disk.names("fragments")}
    return {block for block in blocks if any(block)}


@pytest.mark.parametrize("remedy", ["recover", "rejoin"])
def test_late_voter_rejects_a_leader_without_its_commits(
    remedy: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(scenario: SimScenario) -> None:
        cluster = scenario.cluster
        await scenario.settled()
        lagging, damaged, intact = cluster.nodes
        backup = damaged.machine.disk(CONTROL).backup()
        cluster.kill(lagging, power=False)
        bucket = await scenario.store.create_bucket("new", policy="replicated(2)", timeout=20.0)
        await bucket.put("key", b"acknowledged", timeout=20.0)
        await scenario.bucket.put("late", b"acknowledged", timeout=20.0)
        await trio.sleep(2.0)  # The copies get the new bucket.
        for sim_node in (damaged, intact):
            cluster.kill(sim_node, power=False)
        damaged.machine.disk(CONTROL).restore(backup)
        fragments = list_fragments(intact)
        cluster.start(lagging)
        cluster.start(damaged)
        await trio.sleep(10.0)
        cluster.start(intact)
        await trio.sleep(10.0)
        assert cluster.n_exits >= 2, "a restart does not make the node follow the leader"
        assert f"raft_committed_entries_lost node={intact.number}" in caplog.text
        cluster.kill(intact, power=False)
        assert list_fragments(intact) >= fragments

        cluster.n_exits = 0
        if remedy == "recover":
            for sim_node in (lagging, damaged):
                cluster.kill(sim_node, power=False)
            lose_control([lagging, damaged])
            force_recovery(intact, random.Random(1))
        else:
            disk = intact.machine.disk(CONTROL)
            disk.power_on()
            number = read_generation(disk, intact.number).number
            write_generation(disk, intact.number, DirectoryGeneration(number, is_copy=True))
        for sim_node in cluster.nodes:
            cluster.start(sim_node)
        await trio.sleep(10.0)
        assert [node.control.has_started for node in cluster.running] == [True] * 3
        assert await scenario.has_all_values()
        assert not cluster.n_exits
        if remedy == "recover":
            assert await bucket.get("key", timeout=30.0) == b"acknowledged"
            assert await scenario.bucket.get("late", timeout=30.0) == b"acknowledged"
            await scenario.settled()  # A rejoin leaves the forgotten bucket's fragments behind.

    run("replicated(3)", 3, script, SETTINGS)
