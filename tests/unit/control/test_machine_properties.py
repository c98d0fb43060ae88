"""Machine margins and `may-stop --machine`, compared with brute force on random clusters."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import cache
from itertools import combinations

from blockstore.codec.messages import MachineMargins
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.health.summary import assess_machines
from blockstore.ids import NodeId
from blockstore.placement.policy import Policy
from tests.unit.control.cluster_state import Chunks, ControlStateHarness, build_owner_reports
from tests.unit.control.machine_scenario import cluster_on, verdicts
from tests.unit.control.test_assignment import with_journal
from tests.unit.control.test_health import observed

SEEDS = range(150)
POLICIES = (
    "replicated(3,domain=node)",
    "replicated(3,domain=machine)",
    "replicated(3,domain=zone)",
    "ec(4,2,domain=node)",
)


@dataclass(frozen=True)
class MachineScenario:
    """A cluster in which node i has disk i, and node 1 leads and owns the only volume."""

    cluster: ControlStateHarness
    policy: Policy
    voters: tuple[int, ...]
    live: frozenset[NodeId]
    chunks: Chunks

    def observe(self, live: frozenset[NodeId]) -> ClusterObservation:
        """Return the leader's view of `live`, with the reports that owners sent for `self.live`."""
        reports = build_owner_reports(self.cluster, self.live, {"v": self.chunks})
        return observed(live, {node: reports[node] for node in live}, 1, self.voters)

    def readable(self, up: Collection[int]) -> list[bool]:
        return [sum(disk not in up for disk in disks) <= spare for disks, spare in self.chunks]

    def has_quorum(self, up: Collection[int]) -> bool:
        return 2 * sum(voter in up for voter in self.voters) > len(self.voters)

    def count_domains(self, up: Collection[int]) -> int:
        records = [node for node in self.cluster.views.nodes() if node.node in up]
        return len({getattr(record, self.policy.domain) for record in records})

    def is_served(self, up: Collection[int]) -> bool:
        is_writable = self.count_domains(up) >= self.policy.min_write
        return all(self.readable(up)) and self.has_quorum(up) and is_writable

    def stops_writes(self, nodes: Collection[NodeId]) -> bool:
        n_left = self.count_domains(self.live.difference(nodes))
        return n_left < min(self.policy.min_write, self.count_domains(self.live))

    def count_failures(self, up: frozenset[NodeId], holds: Callable[[frozenset[NodeId]], bool]) -> int:
        """Return the largest n for which `holds` is true after any n machines fail, or -1."""
        machines, n = list(self.cluster.views.machines().values()), 0
        while all(holds(up.difference(*failed)) for failed in combinations(machines, n)):
            n += 1
        return n - 1

    def true_margins(self, up: frozenset[NodeId]) -> MachineMargins:
        without_loss = self.count_failures(up, lambda left: all(self.readable(left)))
        return MachineMargins(without_loss, self.count_failures(up, self.is_served))

    def is_safe_to_stop(self, up: frozenset[NodeId], nodes: Collection[NodeId]) -> bool:
        """Return True if the quorum holds, and every chunk on these nodes stays readable or is lost."""
        left, stopping = up.difference(nodes), up.intersection(nodes)
        states = zip(self.chunks, self.readable(self.cluster.nodes), self.readable(left), strict=True)
        return self.has_quorum(left) and all(
            is_readable or not exists or stopping.isdisjoint(disks)
            for (disks, _), exists, is_readable in states
        )


@cache
def random_scenario(seed: int) -> MachineScenario:
    """Return six to twelve nodes on three to six machines, which lie in three zones."""
    rng = random.Random(seed)
    names = "abcdef"[: rng.randint(3, 6)]
    layout = [*names, *rng.choices(names, k=rng.randint(6, 12) - len(names))]
    rng.shuffle(layout)
    cluster = cluster_on(layout, tuple((f"z{names.index(name) % 3}",) for name in layout))
    nodes, policy = sorted(cluster.nodes), rng.choice(POLICIES)
    cluster.create("v", policy)
    with_journal(cluster, "v", 1, (1, 2, 3))
    voters = (1, *rng.sample(nodes[1:], rng.choice((2, 4))))
    down = rng.sample(nodes[1:], rng.choice((0, 0, 1, 2)))
    chunks = []
    for _ in range(rng.choice((1, 1, 3))):
        disks = [int(node) for node in rng.sample(nodes, rng.randint(3, 6))]
        if rng.random() < 0.15:
            disks[0] = 0
        chunks.append((tuple(disks), rng.randint(2, len(disks) - 1)))
    return MachineScenario(cluster, Policy.parse(policy), voters, cluster.nodes - set(down), tuple(chunks))


def reported_margins(scenario: MachineScenario, seen: ClusterObservation) -> MachineMargins:
    margins = assess_machines(scenario.cluster.views, seen, seen.safety(scenario.cluster.views))
    assert margins is not None
    return margins


def test_machine_margins_are_exact() -> None:
    results = set[MachineMargins]()
    for seed in SEEDS:
        scenario = random_scenario(seed)
        margins = reported_margins(scenario, scenario.observe(scenario.live))
        assert margins == scenario.true_margins(scenario.live), seed
        results.add(margins)
    assert results >= {MachineMargins(*pair) for pair in ((0, 0), (1, 0), (1, 1), (2, 1), (-1, -1))}


def test_machine_may_stop_iff_data_stays_readable_and_the_quorum_holds() -> None:
    answers = set[tuple[bool, bool]]()
    for seed in SEEDS:
        scenario = random_scenario(seed)
        if scenario.has_quorum(scenario.live):
            for machine in verdicts(scenario.cluster, scenario.observe(scenario.live)).values():
                is_safe = scenario.is_safe_to_stop(scenario.live, machine.nodes)
                stops_writes = scenario.stops_writes(machine.nodes)
                answer = (machine.may_stop, machine.stops_only_writes)
                assert answer == (is_safe and not stops_writes, is_safe and stops_writes), seed
                answers.add(answer)
    assert answers == {(True, False), (False, True), (False, False)}


def test_stale_reports_never_overstate_machine_safety() -> None:
    """Another node or a whole machine has died since the owner reported."""
    for seed in SEEDS:
        scenario, rng = random_scenario(seed), random.Random(seed)
        others = [nodes for nodes in scenario.cluster.views.machines().values() if 1 not in nodes]
        for died in (rng.choice(others), rng.sample(sorted(scenario.live - {1}), 1)):
            up = scenario.live.difference(died)
            seen, truth = scenario.observe(up), scenario.true_margins(up)
            margins = reported_margins(scenario, seen)
            assert margins.without_loss <= max(truth.without_loss, 0), seed  # 0 promises nothing
            assert margins.without_outage <= max(truth.without_outage, 0), seed
            for machine in verdicts(scenario.cluster, seen).values():
                if machine.may_stop and scenario.has_quorum(up):
                    assert scenario.is_safe_to_stop(up, machine.nodes), seed
