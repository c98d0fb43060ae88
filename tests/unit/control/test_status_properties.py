"""Status margins and stop and removal checks, compared with brute force on random clusters."""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import combinations
from unittest.mock import ANY

import pytest

from blockstore.control.health.assessment import Health, assess_health, check_removal, why_not_stop
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.health.safety import DataSafety
from blockstore.control.state.group_table import parity_of
from blockstore.errors import LastCopy
from blockstore.ids import NodeId
from tests.support.simulation.safety_oracle import Chunk, is_readable, survives
from tests.unit.control.cluster_state import Chunks, ControlStateHarness, build_owner_reports
from tests.unit.control.summary import margins_of, state_of
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_health import observed
from tests.unit.mentions import mentions

N_NODES, N_DISKS = 5, 2
VOTERS = (1, 2, 3)
PROMISED = 2
"""Nodes that may fail, by the volumes' policy."""
WRITTEN_TO = 2
"""The number of nodes that a write needs."""
SEEDS = range(60)


@dataclass
class StatusScenario:
    cluster: ControlStateHarness
    live: frozenset[NodeId]
    chunks: dict[str, Chunks]

    @property
    def observed(self) -> ClusterObservation:
        """The observation, including the owners' counts of degraded chunks."""
        reported = build_owner_reports(self.cluster, self.live, self.chunks)
        for name, chunks in self.chunks_on(self.live).items():
            record = self.cluster.views.volume_by_name(name)
            assert record is not None
            lacking = [
                survives(scenario)
                for scenario, (disks, _) in zip(chunks, self.chunks[name], strict=True)
                if 0 in disks
            ]
            if lacking:
                facts = reported[record.owner]
                entries = (*facts.under_protected, (record.volume, len(lacking), min(lacking)))
                reported[record.owner] = replace(facts, under_protected=entries)
        return observed(self.live, reported, 1, VOTERS)

    @property
    def excluded(self) -> list[NodeId]:
        return sorted(self.cluster.nodes - self.live)

    def fragments(self) -> list[int]:
        """How many each chunk should have."""
        return [len(disks) for chunks in self.chunks.values() for disks, _ in chunks]

    @property
    def health(self) -> Health:
        return assess_health(self.cluster.views, self.observed, parity_of)

    @property
    def safety(self) -> DataSafety:
        return self.observed.safety(self.cluster.views)

    def chunks_on(self, nodes: Iterable[NodeId]) -> dict[str, list[Chunk]]:
        """Return, for each volume, the fragments of its chunks on these nodes."""
        node_of = {disk.disk: disk.node for disk in self.cluster.views.disks() if disk.node in nodes}
        return {
            name: [
                (
                    len(disks) - spare,
                    frozenset((node_of[disk], at) for at, disk in enumerate(disks) if disk in node_of),
                )
                for disks, spare in chunks
            ]
            for name, chunks in self.chunks.items()
        }

    def all_chunks_on(self, nodes: Iterable[NodeId]) -> list[Chunk]:
        return [chunk for chunks in self.chunks_on(nodes).values() for chunk in chunks]


def random_scenario(seed: int) -> StatusScenario:
    """Return a cluster with two volumes, live owners and randomly placed chunks."""
    rng = random.Random(seed)
    cluster = ControlStateHarness(N_NODES, N_DISKS)
    live = cluster.nodes - set(rng.sample(sorted(cluster.nodes - {NodeId(1)}), rng.choice((0, 0, 1, 2))))
    chunks: dict[str, Chunks] = {}
    for name in ("a", "b"):
        cluster.create(name, "replicated(3)")
        with_journal(cluster, name, rng.choice(sorted(live)), (1, 3, 5))
        entries = []
        for _ in range(rng.choice((1, 2, 4))):
            disks = rng.sample(range(1, N_NODES * N_DISKS + 1), rng.choice((3, 4, 5)))
            if rng.random() < 0.2:
                disks[0] = 0
            entries.append((tuple(disks), rng.choice((1, 2, 2))))
        chunks[name] = tuple(entries)
    return StatusScenario(cluster, live, chunks)


@pytest.mark.parametrize("seed", SEEDS)
def test_summary_state_and_margin_are_exact(seed: int) -> None:
    scenario = random_scenario(seed)
    health, now = scenario.health, scenario.all_chunks_on(scenario.live)
    sentence, margin, out = health.sentence, min(map(survives, now)), scenario.excluded
    is_whole = all(len(held) == n for (_, held), n in zip(now, scenario.fragments(), strict=True))
    if len(scenario.live.intersection(VOTERS)) < 2:
        assert state_of(sentence) == "unavailable"
    elif not all(map(is_readable, scenario.all_chunks_on(scenario.cluster.nodes))):
        assert (state_of(sentence), sentence) == ("lost", mentions("bucket"))
    elif margin < 0:
        assert (state_of(sentence), bool(out)) == ("unreadable", True)
    elif margin == 0:
        assert (state_of(sentence), margins_of(sentence)) == ("readable", ("node", 0, 0))
    else:
        # The summary names offline nodes separately.
        is_as_promised = is_whole and (bool(out) or margin >= PROMISED)
        assert state_of(sentence) == ("redundant" if is_as_promised else "readable")
        assert margins_of(sentence) == ("node", margin, ANY)
    if out and len(scenario.live.intersection(VOTERS)) >= 2:
        assert f"node{'s' if len(out) > 1 else ''} {' and '.join(map(str, out))}" in sentence
    assert (health.severity == 0) == (is_whole and not out and margin >= PROMISED)
    assert health.severity == 2 or margin > 0 or not (out or margin < 0)


def is_served(scenario: StatusScenario, gone: Iterable[NodeId]) -> bool:
    """Return True if reads, writes and the control plane's quorum survive the loss of `gone`."""
    left = scenario.live.difference(gone)
    is_read = all(is_readable(chunk, gone) for chunk in scenario.all_chunks_on(scenario.live))
    return is_read and len(left) >= WRITTEN_TO and 2 * len(left.intersection(VOTERS)) > len(VOTERS)


@pytest.mark.parametrize("seed", SEEDS)
def test_availability_margin_is_exact(seed: int) -> None:
    scenario = random_scenario(seed)
    tolerated = min(map(survives, scenario.all_chunks_on(scenario.live)))
    sentence = scenario.health.sentence
    if margins_of(sentence) is None or tolerated < 1:
        return  # The summary reports no margin.
    served = 0
    while served < tolerated and all(
        is_served(scenario, gone) for gone in combinations(sorted(scenario.live), served + 1)
    ):
        served += 1
    assert margins_of(sentence) == ("node", tolerated, served)


@pytest.mark.parametrize("seed", SEEDS)
def test_node_may_stop_iff_data_stays_readable(seed: int) -> None:
    scenario = random_scenario(seed)
    seen, safety = scenario.observed, scenario.safety
    pairs = zip(*map(scenario.all_chunks_on, (scenario.live, scenario.cluster.nodes)), strict=True)
    not_lost = [now for now, with_offline in pairs if is_readable(with_offline)]
    for node in scenario.live:
        held = [chunk for chunk in not_lost if any(holder == node for holder, _ in chunk[1])]
        is_needed = not all(is_readable(chunk, (node,)) for chunk in held)
        n_voters = len(set(VOTERS) & scenario.live - {node})
        may = not is_needed and (n_voters >= 2 or node not in VOTERS)
        assert (why_not_stop(scenario.cluster.views, seen, safety, node) == "") == may


@pytest.mark.parametrize("seed", SEEDS)
def test_dead_node_is_removable_iff_no_data_is_lost(seed: int) -> None:
    scenario = random_scenario(seed)
    safety, all_nodes = scenario.safety, scenario.chunks_on(scenario.cluster.nodes)
    for node in scenario.excluded:
        losing = [
            name
            for name, chunks in all_nodes.items()
            if any(is_readable(chunk) and not is_readable(chunk, (node,)) for chunk in chunks)
        ]
        volumes = [scenario.cluster.views.volume_by_name(name) for name in losing]
        assert safety.only_on(node) == tuple(volume.volume for volume in volumes if volume is not None)
        if losing:
            with pytest.raises(LastCopy, match=f"node {node} would.*'{losing[0]}'"):
                check_removal(scenario.cluster.views, safety, node)
        else:
            check_removal(scenario.cluster.views, safety, node)


@pytest.mark.parametrize("seed", SEEDS)
def test_stale_reports_never_overstate_safety(seed: int) -> None:
    """Another node has died since the owners reported."""
    scenario = random_scenario(seed)
    reported, views = scenario.observed.reports, scenario.cluster.views
    owners = {volume.owner for volume in views.volumes()}
    for died in sorted(scenario.live - owners - {NodeId(1)}):
        live = scenario.live - {died}
        seen = observed(live, {node: facts for node, facts in reported.items() if node != died}, 1, VOTERS)
        safety, now = seen.safety(views), scenario.all_chunks_on(live)
        entries = safety.overall_tolerance()
        assert entries is not None
        assert entries.nodes <= min(map(survives, now))
        assert (
            entries.nodes >= min(map(survives, scenario.all_chunks_on(scenario.live))) - 1
            or entries.nodes == -1
        )
        for node in live:
            if not why_not_stop(views, seen, safety, node):
                assert all(is_readable(chunk, (node,)) for chunk in now if is_readable(chunk))
