"""Placement and voters in clusters that run several nodes on each machine."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import trio

from blockstore import aio
from blockstore.ids import KiB
from tests.support.simulation.scenario import SETTLED_SECONDS, VALUES, SimScenario, run
from tests.support.waiting import async_wait_until

NEVER_LOST: dict[str, int | float] = {"LOST_AFTER_SECONDS": 1e6, "LOST_AFTER_SECONDS_URGENT": 1e6}
MORE = {f"more-{number}": bytes([number]) * (20 * KiB if number % 2 else 10) for number in range(6)}


def shapes(case: SimScenario) -> set[tuple[int, ...]]:
    """Return the distinct numbers of fragments per machine, largest first, of all chunks and journals."""
    views, tables = case.cluster.running[0].control.views, case.watch._tables() or {}
    placements = [entry.placement for table in tables.values() for _, entry in table.items() if entry.length]
    counts = [
        Counter(views.machine_of(views.node_of_disk(disk)) for disk in placement.disks if disk)
        for placement in placements
    ]
    return {tuple(sorted(count.values(), reverse=True)) for count in counts}


async def until(is_reached: Callable[[], bool]) -> None:
    await async_wait_until(is_reached, poll_seconds=0.2, simulated_seconds=SETTLED_SECONDS)


async def put_more(bucket: aio.Bucket) -> None:
    for name, value in MORE.items():
        await bucket.put(name, value, timeout=20.0)


async def has_everything(case: SimScenario) -> bool:
    more = {name: await case.bucket.get(name, timeout=20.0) for name in MORE}
    return more == MORE and await case.has_all_values()


def kill(case: SimScenario, machine: str) -> None:
    for sim_node in case.cluster.nodes_on(machine):
        case.cluster.kill(sim_node, power=True)


def start(case: SimScenario, machine: str) -> None:
    for sim_node in case.cluster.nodes_on(machine):
        case.cluster.start(sim_node)


def test_wide_code_is_written_without_a_machine_and_spread_again_afterwards() -> None:
    async def script(case: SimScenario) -> None:
        await case.settled()
        assert shapes(case) == {(2, 2, 2), (1, 1, 1)}
        kill(case, "a")
        await put_more(case.bucket)
        assert await has_everything(case)
        assert (3, 3) in shapes(case)
        start(case, "a")
        await case.settled()
        assert shapes(case) == {(2, 2, 2), (1, 1, 1)}
        kill(case, "b")
        assert await has_everything(case)

    run("ec(4,2)", 9, script, NEVER_LOST, machines="aaabbbccc")


def test_replicas_wait_for_a_machine_that_restarts() -> None:
    async def script(case: SimScenario) -> None:
        await case.settled()
        kill(case, "a")
        for name, value in VALUES.items():  # enough to seal some chunks, which repair then looks at
            await case.bucket.put(name, value, timeout=20.0)
        await trio.sleep(5)
        assert shapes(case) == {(1, 1, 1), (1, 1)}

    run("replicated(3)", 6, script, NEVER_LOST, machines="aabbcc")


def test_replicas_of_a_lost_machine_are_rebuilt_and_return_with_it() -> None:
    async def script(case: SimScenario) -> None:
        await case.settled()
        kill(case, "a")
        await put_more(case.bucket)
        await until(lambda: shapes(case) == {(2, 1)})
        start(case, "a")
        await case.settled()
        assert shapes(case) == {(1, 1, 1)}
        kill(case, "c")
        assert await has_everything(case)

    run("replicated(3)", 6, script, {"VOTER_DEAD_SECONDS": 2.0}, machines="aabbcc")


def test_drain_never_puts_two_replicas_on_a_machine() -> None:
    async def script(case: SimScenario) -> None:
        await case.store.drain_node(1)
        seen = set[tuple[int, ...]]()
        await until(lambda: bool(seen.update(shapes(case))) or case.n_fragments(1) == 0)
        assert seen == {(1, 1, 1)}

    run("replicated(3)", 6, script, machines="aabbcc")


def test_naming_machines_moves_data_journals_and_voters() -> None:
    async def script(case: SimScenario) -> None:
        [volume] = case.cluster.running[0].control.views.volumes()
        together = set(volume.journal[-1].disks)
        others = iter("bbcc")
        for number in range(1, 8):
            await case.store.set_machine(number, "a" if number in together else next(others))
        for _ in range(20):  # An idle journal would close by itself.
            await case.bucket.put("busy", b"")
            await trio.sleep(0.5)
        assert shapes(case) == {(1, 1, 1)}
        await case.settled()
        voters = [node.node for node in (await case.store.status()).nodes if node.voter]
        assert sorted(map(case.cluster.running[0].control.views.machine_of, voters)) == ["a", "b", "c"]
        for number in together:
            case.cluster.kill(case.cluster.node(number), power=True)
        assert await case.has_all_values()

    run("replicated(3)", 7, script)


def test_wide_chunks_of_a_clone_are_repaired_under_a_policy_for_machines() -> None:
    async def script(case: SimScenario) -> None:
        await case.bucket.snapshot("monday")
        clone = await case.bucket.clone("monday", "copy")
        policy = "replicated(3,domain=machine)"
        assert (await case.store.change_policy("x", "replicated(3)")).policy == policy
        assert {view.name: view.policy for view in await case.store.buckets()}["x"] == policy
        await case.store.drain_node(1)
        await until(lambda: case.n_fragments(1) == 0)
        await case.settled()
        assert shapes(case) == {(2, 2, 2), (1, 1, 1)}
        assert await clone.get("0") == VALUES["0"]

    run("ec(4,2)", 7, script, machines="aaabbcc")
