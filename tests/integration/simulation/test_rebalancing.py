"""Data moves off the full disks of a simulated cluster when disks are added, and then stays in place."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace

import pytest
import trio

from blockstore import aio
from blockstore.control.transactions.decommission import add_disk
from blockstore.daemon.setup.node_directory import DiskLocation
from blockstore.errors import NoSpace
from blockstore.ids import KiB, MiB
from blockstore.node.disk.formatting import format_disk
from tests.support.simulation.bootstrap import CLUSTER_ID, DISK
from tests.support.simulation.cluster import SimNode
from tests.support.simulation.scenario import SimScenario, run
from tests.support.waiting import async_wait_until

DISK_BYTES = 16 * MiB
VALUE = bytes(range(256)) * 240
SMALL_DISKS: dict[str, int | float] = {
    "CHUNK_BYTES_MAX": 256 * KiB,
    "DISK_RESERVE_BYTES_MIN": 2 * MiB,
    "LARGE_STEP_BYTES": 512 * KiB,
    "N_RESERVED": 0,
    "CHANGED_BYTES_MIN": 0,
    "CAPACITY_CHECK_SECONDS": 1.0,
    "BALANCE_SECONDS": 3.0,
    "HIBERNATE_AFTER_SECONDS": 1.0,
    "SESSION_IDLE_SECONDS": 2.0,
    "VIEW_SECONDS": 2.0,
}


async def until(holds: Callable[[], Awaitable[bool]], case: SimScenario) -> None:
    try:
        await async_wait_until(holds, poll_seconds=1, simulated_seconds=120)
    except AssertionError as error:
        error.add_note(str(await utilizations(case)))
        raise


def limit_disk(sim_node: SimNode, name: str, n_bytes: int) -> None:
    disk = sim_node.machine.disk(name)
    disk.capacity_bytes, disk.never_fills = n_bytes, False


async def restart(case: SimScenario, sim_node: SimNode) -> None:
    case.cluster.kill(sim_node, power=False)
    case.cluster.start(sim_node)
    await trio.sleep(2)


async def fill(case: SimScenario, buckets: list[aio.Bucket]) -> int:
    """Shrink the disks, write to the buckets in turn until there is no space, and return the count."""
    for sim_node in case.cluster.nodes:
        limit_disk(sim_node, DISK, DISK_BYTES)
        await restart(case, sim_node)  # A disk's reserve depends on its size at the start.
    n_values = 0
    with suppress(NoSpace):
        while True:
            await buckets[n_values % len(buckets)].put(f"v{n_values}", VALUE, timeout=20.0)
            n_values += 1
    assert all(share > 0.7 for (share,) in await utilizations(case))
    return n_values


async def add_disks(case: SimScenario, sizes: Iterable[int]) -> None:
    for sim_node, n_bytes in zip(case.cluster.nodes, sizes, strict=True):
        node = sim_node.node
        assert node is not None
        control, request = node.control, node.control.next_request()
        planned, disk = add_disk(control.views, node=node.node_file.node, capacity=n_bytes, request=request)
        limit_disk(sim_node, "added", n_bytes)
        format_disk(sim_node.machine.disk("added"), disk, CLUSTER_ID)
        location = DiskLocation(disk, "added")
        sim_node.node_file = replace(sim_node.node_file, disks=(*sim_node.node_file.disks, location))
        deadline = sim_node.machine.clock.now() + 20
        await control.transact(planned.compares, planned.puts, (), request=request, deadline=deadline)
        await restart(case, sim_node)


async def utilizations(case: SimScenario) -> list[list[float]]:
    status = await case.store.status(timeout=20.0)
    return [[used / capacity for _, capacity, used, _ in node.disks] for node in status.nodes]


async def check_rest(case: SimScenario, state: str) -> None:
    """Wait until rebalancing is in `state` for several rounds in a row, during which nothing moves."""

    async def is_at_rest() -> bool:
        before = [node._repairer.written_bytes for node in case.cluster.running]
        for _ in range(8):
            progress = (await case.store.status(timeout=20.0)).rebalancing
            if progress is None or progress.state != state:
                return False
            await trio.sleep(1)
        return before == [node._repairer.written_bytes for node in case.cluster.running]

    await until(is_at_rest, case)


@pytest.mark.parametrize("policy", ["replicated(3)", "ec(2,1)"])
def test_data_of_a_deleted_parent_moves_off_full_disks(policy: str) -> None:
    async def script(case: SimScenario) -> None:
        n_values = await fill(case, [case.bucket])
        await case.bucket.snapshot("s", timeout=20.0)
        await add_disks(case, [DISK_BYTES] * 3)
        clone = await case.bucket.clone("s", "clone", timeout=20.0)
        await case.store.delete_bucket("x", timeout=20.0)
        await check_rest(case, "balanced")
        shares = [share for node in await utilizations(case) for share in node]
        assert 0.3 < min(shares) <= max(shares) < min(shares) + 0.1
        await case.settled()
        case.cluster.kill(case.cluster.node(1), power=True)
        assert all([await clone.get(f"v{number}", timeout=20.0) == VALUE for number in range(n_values)])

    run(policy, 3, script, SMALL_DISKS)


def test_hibernating_volumes_even_out_unequal_nodes_and_report_the_rest() -> None:
    async def script(case: SimScenario) -> None:
        buckets = [await case.store.create_bucket(f"b{number}", timeout=20.0) for number in range(8)]
        n_values = await fill(case, buckets)
        await add_disks(case, [DISK_BYTES * 3 // 4, DISK_BYTES, 2 * DISK_BYTES])
        await check_rest(case, "blocked")
        assert all(abs(old - new) < 0.1 for old, new in await utilizations(case))
        for number in range(n_values):
            assert await buckets[number % len(buckets)].get(f"v{number}", timeout=20.0) == VALUE

    run("replicated(3)", 3, script, SMALL_DISKS)


@pytest.mark.parametrize("is_in_use", [False, True])
def test_small_volume_moves_promptly_beside_one_that_cannot(is_in_use: bool) -> None:
    async def read(bucket: aio.Bucket) -> None:
        while True:
            assert await bucket.get("v0", timeout=20.0) == VALUE
            await trio.sleep(0.5)

    async def script(case: SimScenario) -> None:
        small = await case.store.create_bucket("small", policy="replicated(1)")
        for bucket, n_values in ((case.bucket, 450), (small, 80)):
            for number in range(n_values):
                await bucket.put(f"v{number}", VALUE)
        await trio.sleep(5)
        for sim_node in case.cluster.nodes:
            limit_disk(sim_node, DISK, 54 * MiB)
            await restart(case, sim_node)
        shares = [share for (share,) in await utilizations(case)]
        assert max(shares) - min(shares) > 0.1
        async with trio.open_nursery() as nursery:
            if is_in_use:
                nursery.start_soon(read, small)
            await trio.sleep(120)  # One regular round, and at most one more below.
            await check_rest(case, "balanced")
            nursery.cancel_scope.cancel()

    run("replicated(3)", 3, script, SMALL_DISKS | {"BALANCE_SECONDS": 150.0})
