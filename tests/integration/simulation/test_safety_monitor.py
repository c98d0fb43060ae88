"""The simulation gives the fault tolerance oracle the observations that explain a correct report."""

from __future__ import annotations

import random
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from blockstore.config import NODE_LEASE_SECONDS
from blockstore.ids import NodeId
from tests.support.simulation.faults import ClusterFaultInjector
from tests.support.simulation.plan import FaultPlan
from tests.support.simulation.safety_oracle import CALM_SECONDS, DEATH_SECONDS, SafetyClaim
from tests.support.simulation.scenario import SimScenario, run
from tests.support.simulation.seed import _Seed
from tests.support.simulator.bus import BusFaults

NODES = frozenset({1, 2, 3})
FULLY_REDUNDANT = SafetyClaim("node 1", 2, False, NODES, NODES, False)
UNDERSTATED = replace(FULLY_REDUNDANT, margin=1)


def is_accepted(case: SimScenario, claim: SafetyClaim) -> bool:
    """Observe the cluster, and return whether the oracle accepts the report."""
    n_violations = len(case.watch.violations)
    case.watch.see_safety()
    case.watch.safety.check_images.check_claim(claim)
    return len(case.watch.violations) == n_violations


async def observe_calm_period(case: SimScenario) -> None:
    await case.settled()
    for _ in range(6):
        await trio.sleep(CALM_SECONDS / 5)
        case.watch.see_safety()
    assert is_accepted(case, FULLY_REDUNDANT)
    assert not is_accepted(case, UNDERSTATED)


def test_slow_link_explains_an_understated_report() -> None:
    """Such a link can make a node appear offline between two observations."""

    async def script(case: SimScenario) -> None:
        await observe_calm_period(case)
        case.cluster.world.bus.set_link(NodeId(2), NodeId(1), BusFaults(delay_max=NODE_LEASE_SECONDS))
        assert is_accepted(case, UNDERSTATED)

    run("replicated(3)", 3, script)


def test_connection_reset_explains_an_understated_report() -> None:
    """A reset can fail a new owner's listing, and the owner does not count a disk that it has not listed."""

    async def script(case: SimScenario) -> None:
        await observe_calm_period(case)
        plan = FaultPlan((), (), is_storm=False, victim=0)
        policies = {"x": "replicated(3)"}
        faults = ClusterFaultInjector(case.cluster, plan, case.watch, case.store, policies, random.Random(1))
        fault: Any = SimpleNamespace(hold=0.5)
        await faults._reset(case.cluster.node(2), fault)
        assert is_accepted(case, UNDERSTATED)

    run("replicated(3)", 3, script)


@pytest.mark.parametrize("step", ["stop", "restart"])
def test_fragments_are_observed_before_their_node_is_stopped(step: str) -> None:
    """A report may count fragments that reached a node after the last periodic observation."""

    async def script(case: SimScenario) -> None:
        await case.settled()
        [volume] = case.cluster.running[0].control.views.volumes()
        follower = next(member for member in case.cluster.nodes if member.number != volume.owner)
        seed: Any = SimpleNamespace(
            world=case.cluster.world,
            _cluster=case.cluster,
            _watch=case.watch,
            _rng=SimpleNamespace(sample=lambda *_: [follower]),
            _workloads=[(SimpleNamespace(book=SimpleNamespace(policy="replicated(3)")), None)],
            _has_latent_damage=False,
            _pause=AsyncMock(),
        )
        if step == "stop":
            await _Seed._stop_some(seed, AsyncMock())
        else:
            assert follower.node is not None
            for disk in follower.node.disks.values():
                disk.suspect = True
            _Seed._restart_failing(seed)
        assert is_accepted(case, FULLY_REDUNDANT)
        if step == "stop":
            await trio.sleep(2 * DEATH_SECONDS)
            assert not is_accepted(case, FULLY_REDUNDANT)

    run("replicated(3)", 3, script)
