"""Placement, repair and conversion with disk classes. Disks 1 to 4 have no class, and 5 to 8 are `hdd`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

from blockstore.errors import InvalidRequest, NoSpace
from blockstore.ids import KiB
from blockstore.node import repair
from tests.integration.simulation.test_rebalancing import limit_disk
from tests.support.simulation.scenario import SETTLED_SECONDS, VALUES, SimScenario, run
from tests.support.waiting import async_wait_for

PLAIN, HDD = {1, 2, 3, 4}, {5, 6, 7, 8}
SMALL = {f"small-{number}": bytes([number]) * 100 for number in range(5)}


def run_with_classes(script: Callable[[SimScenario], Awaitable[None]]) -> None:
    async def prepare(case: SimScenario) -> None:
        for disk in sorted(HDD):
            await case.store.set_disk_class(disk, "hdd")
        await wait_until_converted(case)
        await case.settled()
        for name, value in SMALL.items():
            await case.bucket.put(name, value, timeout=20.0)
        await script(case)

    run("replicated(3)", 8, prepare)


async def wait_until_converted(case: SimScenario, epoch: int = 0) -> None:
    await async_wait_for(
        lambda: case.bucket.facts(timeout=20.0),
        lambda facts: int(facts["epoch"]) >= epoch and not facts["bytes_of_former_policy"],
        poll_seconds=0.1,
        simulated_seconds=SETTLED_SECONDS,
    )


async def convert(case: SimScenario, policy: str) -> None:
    await wait_until_converted(case, (await case.store.change_policy("x", policy)).epoch)


def metadata_disks(case: SimScenario) -> set[int]:
    """Return the disks of the journal and the index."""
    return {
        disk
        for table in (case.watch._tables() or {}).values()
        for _, entry in table.items()
        if entry.is_metadata and entry.length
        for disk in entry.placement.disks
    }


async def disks_of_values(case: SimScenario, names: dict[str, bytes]) -> set[int]:
    reports = [report for name in names for report in await case.store.explain(f"x:{name}")]
    return {fragment.disk for report in reports for fragment in report.fragments}


@pytest.mark.parametrize("policy", ["replicated(3,class=hdd)", "ec(2,2,class=hdd)"])
def test_conversion_ends_only_when_every_value_has_moved(policy: str) -> None:
    async def script(case: SimScenario) -> None:
        assert set() < await disks_of_values(case, VALUES | SMALL) <= PLAIN
        await convert(case, policy)
        assert set() < await disks_of_values(case, VALUES | SMALL) <= HDD
        await case.settled()
        assert set() < metadata_disks(case) <= PLAIN
        await convert(case, "replicated(3)")
        assert set() < await disks_of_values(case, VALUES | SMALL) <= PLAIN
        assert await case.has_all_values()
        assert {name: await case.bucket.get(name) for name in SMALL} == SMALL

    run_with_classes(script)


def test_repair_waits_instead_of_using_another_class() -> None:
    async def script(case: SimScenario) -> None:
        await convert(case, "ec(2,2,class=hdd)")
        case.cluster.kill(case.cluster.node(8), power=True)
        await trio.sleep(15)
        assert await disks_of_values(case, VALUES) == HDD
        assert (await case.bucket.facts(timeout=20.0))["fragments_to_repair"]
        await case.store.set_disk_class(4, "hdd")
        await async_wait_for(
            lambda: disks_of_values(case, VALUES),
            lambda disks: disks == {4, 5, 6, 7},
            poll_seconds=0.5,
            simulated_seconds=SETTLED_SECONDS,
        )
        assert await case.has_all_values()

    run_with_classes(script)


def test_clone_reads_chunks_that_moved_to_another_class() -> None:
    async def script(case: SimScenario) -> None:
        await case.bucket.snapshot("s")
        clone = await case.bucket.clone("s", "y")
        await convert(case, "replicated(3,class=hdd)")
        assert await disks_of_values(case, VALUES) <= HDD
        await trio.sleep(10)
        assert await case.has_all_values(clone)

    run_with_classes(script)


def test_full_class_refuses_its_own_volumes_only() -> None:
    async def script(case: SimScenario) -> None:
        cold = await case.store.create_bucket("cold", policy="replicated(3,class=hdd)")
        for number in HDD:
            limit_disk(case.cluster.node(number), case.cluster.node(number).node_file.disks[0].directory, 1)
        with pytest.raises(NoSpace, match="class=hdd"):
            await cold.put("large", bytes(600 * KiB), timeout=20.0)
        await trio.sleep(3)
        with pytest.raises(NoSpace, match="class=hdd"):
            await cold.put("small", b"x", timeout=20.0)
        await case.bucket.put("large", bytes(60 * KiB), timeout=20.0)

    run_with_classes(script)


def test_move_must_not_narrow_the_failure_domain_of_a_clone() -> None:
    async def script(case: SimScenario) -> None:
        await case.bucket.snapshot("s")
        await case.bucket.clone("s", "y")
        with pytest.raises(InvalidRequest, match="clone 'y'"):
            await case.store.change_policy("x", "replicated(3,domain=disk,class=hdd)")

    run_with_classes(script)


def test_partial_copies_of_an_abandoned_move_are_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    append = repair.FragmentRepairer._append

    async def append_until_full(self, disk, fragment, data) -> None:
        await append(self, disk, fragment, data[: 4 * KiB])
        raise NoSpace("the disk")

    async def script(case: SimScenario) -> None:
        def count_partial_copies() -> int:
            disks = [disk for number in HDD for disk in case.cluster.node(number).node.disks.values()]
            return sum(len(disk.rebuilds._begun) for disk in disks)

        monkeypatch.setattr(repair.FragmentRepairer, "_append", append_until_full)
        await case.store.change_policy("x", "replicated(3,class=hdd)")
        await trio.sleep(8)
        await case.store.change_policy("x", "replicated(3)")
        await trio.sleep(3)
        assert count_partial_copies()
        await trio.sleep(repair.RESUME_SECONDS)
        assert not count_partial_copies()
        assert await case.has_all_values()

    run_with_classes(script)
