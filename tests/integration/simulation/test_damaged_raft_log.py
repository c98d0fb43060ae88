"""After a crash of all nodes, one voter's outdated control plane log undoes no acknowledged change."""

from __future__ import annotations

import pytest
import trio

from blockstore.consensus.raft_log import FOLDER
from blockstore.daemon.setup.node_directory import CONTROL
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
