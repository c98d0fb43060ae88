"""A node whose data port is blocked still sends heartbeats. No other node may stop meanwhile."""

from __future__ import annotations

import pytest
import trio

from blockstore.codec.messages import Status
from blockstore.control.health.eviction import PROBATION_SECONDS
from tests.support.simulation.large_cluster import LargeCluster
from tests.support.simulation.scenario import SimScenario, run
from tests.support.simulator.packet_filter import ANY

DETECTION_SECONDS = 10.0


def block_requests(case: SimScenario | LargeCluster, target: int, source: int | None = None) -> None:
    """Drop requests to the data port of `target`: from the node `source`, or from all other machines."""
    sender = ANY if source is None else case.cluster.node(source).machine.name
    case.cluster.world.packet_filter.blocked_data_ports.add((sender, case.cluster.node(target).machine.name))


def stoppable(status: Status) -> set[int]:
    return {node.node for node in status.nodes if node.may_stop}


@pytest.mark.parametrize("blocked_path", ["to a follower", "to the leader", "between followers"])
def test_only_the_blocked_node_may_stop(blocked_path: str) -> None:
    async def script(case: SimScenario) -> None:
        await case.settled()
        leader = (await case.store.status()).leader
        follower, other = sorted({1, 2, 3} - {leader})
        target = leader if blocked_path == "to the leader" else follower
        block_requests(case, target, other if blocked_path == "between followers" else None)
        await trio.sleep(DETECTION_SECONDS)
        status = await case.store.status()
        case.cluster.world.packet_filter.blocked_data_ports.clear()
        assert stoppable(status) <= {target}
        assert status.severity >= 1
        assert [fact.subject for fact in status.facts if fact.code == "port-unreachable"] == [str(target)]
        await trio.sleep(DETECTION_SECONDS + PROBATION_SECONDS)
        await case.settled()
        status = await case.store.status()
        assert (stoppable(status), status.severity) == ({1, 2, 3}, 0)
        assert await case.has_all_values()

    run("replicated(3)", 3, script)


def test_restarted_node_is_not_reported() -> None:
    async def script(case: SimScenario) -> None:
        node = case.cluster.node(3)
        case.cluster.kill(node, power=True)
        await trio.sleep(DETECTION_SECONDS)
        case.cluster.start(node)
        for _ in range(40):
            await trio.sleep(0.25)
            assert "port-unreachable" not in [fact.code for fact in (await case.store.status()).facts]

    run("replicated(3)", 3, script)
