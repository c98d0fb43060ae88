"""Even spread over machines: tables, existing chunks, interim groups and the durability estimate."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

import pytest

from blockstore.errors import InvalidRequest
from blockstore.ids import DiskId, NodeId, TiB
from blockstore.placement.assumptions import Assumptions
from blockstore.placement.durability import DAYS_PER_YEAR
from blockstore.placement.groups import groups
from blockstore.placement.policy import Policy
from blockstore.placement.spread import MachineSpread
from blockstore.placement.target import MachineLayout, choose, forecast
from blockstore.placement.topology import Topology, TopologyDisk

THREE_BY_FOUR = "aaaabbbbcccc"


def topology(layout: str) -> Topology:
    """Return one disk per node, with each letter of `layout` as a node's machine."""
    return Topology(
        TopologyDisk(DiskId(number), NodeId(number), (), TiB, machine=name)
        for number, name in enumerate(layout, 1)
    )


def shape(layout: str, disks: Iterable[int]) -> list[int]:
    return sorted(Counter(layout[disk - 1] for disk in disks).values(), reverse=True)


def ids(*numbers: int) -> list[DiskId]:
    return list(map(DiskId, numbers))


@pytest.mark.parametrize(
    ("layout", "policy", "expected"),
    [
        (THREE_BY_FOUR, "ec(4,2)", [2, 2, 2]),
        (THREE_BY_FOUR, "replicated(3)", [1, 1, 1]),
        (THREE_BY_FOUR, "replicated(3,domain=machine)", [1, 1, 1]),
        ("aabbccddee", "ec(4,2)", [2, 1, 1, 1, 1]),
        ("a" * 40 + "bc", "ec(4,2)", [4, 1, 1]),
        ("aaa", "replicated(3)", [3]),
    ],
)
def test_every_group_is_even(layout: str, policy: str, expected: list[int]) -> None:
    spread = MachineSpread.of(topology(layout))
    for group in groups(topology(layout), Policy.parse(policy), 200):
        assert (shape(layout, set(group)), spread.crowded(group)) == (expected, ())


def test_tables_do_not_depend_on_machine_names() -> None:
    policy = Policy(1, 2, "machine")
    assert groups(topology("aabbccd"), policy, 50) == groups(topology("zzyyxxw"), policy, 50)
    unnamed = Topology(replace(disk, machine="") for disk in topology("abcde").disks)
    assert groups(topology("abcde"), Policy(1, 2), 50) == groups(unnamed, Policy(1, 2), 50)


def test_machine_gets_data_in_proportion_to_its_capacity() -> None:
    table = groups(topology("aaab"), Policy(1, 0, "machine"), 4_000)
    assert table.count((DiskId(4),)) == pytest.approx(1_000, rel=0.1)


def test_policy_for_machines_needs_enough_machines() -> None:
    with pytest.raises(InvalidRequest, match="6 different machines"):
        groups(topology(THREE_BY_FOUR), Policy(4, 2, "machine"), 1)


def test_moving_the_crowded_shards_makes_any_chunk_as_even_as_a_table() -> None:
    rng = random.Random(1)
    for _ in range(200):
        layout = "".join(rng.choices("abcd", k=10))
        spread, disks = MachineSpread.of(topology(layout)), ids(*range(1, 11))
        members = rng.sample(disks, rng.randint(3, 8))
        for shard in spread.crowded(members):
            others = members[:shard] + members[shard + 1 :]
            free = {disk: 1 for disk in disks if disk not in members}
            members[shard] = rng.choice(list(spread.eligible(others, free)))
        [even] = groups(topology(layout), Policy(2, len(members) - 2), 1)
        assert shape(layout, members) == shape(layout, even)


def test_nothing_moves_to_a_machine_that_cannot_take_it() -> None:
    assert MachineSpread.of(topology("aabbcc")).crowded(ids(1, 2, 3)) == (1,)
    assert MachineSpread.of(topology("aabbcc"), ids(5, 6)).crowded(ids(1, 2, 3)) == ()


def test_replacement_waits_for_the_free_machine_unless_it_is_excluded() -> None:
    candidates = dict.fromkeys(ids(2, 4), 1)
    assert MachineSpread.of(topology("aabbcc")).eligible(ids(1, 3), candidates) == {}
    assert MachineSpread.of(topology("aabbcc"), ids(5, 6)).eligible(ids(1, 3), candidates) == candidates


def loss(layout: str, policy: str, assumptions: Assumptions | None = None) -> float:
    return forecast(Policy.parse(policy), topology(layout), 1, assumptions or Assumptions()).markov


def test_estimate_counts_machines_that_hold_too_many_fragments() -> None:
    assert loss("aaaabbbb", "ec(4,2)") == pytest.approx(2 * Assumptions().machine_failures_a_year, rel=0.01)
    assert loss(THREE_BY_FOUR, "ec(4,2)") > 100 * loss("aabbccddeeffgg", "ec(4,2)")


def test_machine_loss_matches_the_first_order_formula() -> None:
    """After one of three machines, any of four disks or two machines is fatal."""
    assumptions, machines = Assumptions(), MachineLayout.of(topology(THREE_BY_FOUR), "node")
    assert machines is not None
    days = assumptions.repair_days(machines.machine_bytes, has_spare_disk=True)
    second = (4 * 0.02 * (days + 1) + 2 * 0.005 * days) / DAYS_PER_YEAR + 1e-4
    assert machines.annual_loss(Policy(4, 2), assumptions, 1, 1e-4) == pytest.approx(0.015 * second, rel=0.01)


@pytest.mark.parametrize("layout", ["aaaa", "abcd"])
def test_estimate_is_unchanged_with_one_machine_or_one_node_on_each(layout: str) -> None:
    assert loss(layout, "replicated(3)") == loss(
        layout, "replicated(3)", Assumptions(machine_failures_a_year=0)
    )


@pytest.mark.parametrize("target", [1, 6, 9])
def test_policy_for_a_target_survives_a_machine(target: int) -> None:
    policy = choose(topology(THREE_BY_FOUR), target, Assumptions())
    assert shape(THREE_BY_FOUR, groups(topology(THREE_BY_FOUR), policy, 1)[0])[0] <= policy.m


def test_unreachable_target_asks_for_machines() -> None:
    with pytest.raises(InvalidRequest, match=r"requires \d+ machines"):
        choose(topology("aaaabbbb"), 9, Assumptions())
