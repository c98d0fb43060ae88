"""Simulated disks that fill up quickly, with the sizes that concern space scaled down by 64."""

from contextlib import contextmanager
from unittest.mock import patch

import trio

from blockstore.ids import KiB, MiB
from blockstore.volume.maintenance import tasks
from tests.support.simulation.bootstrap import DISK
from tests.support.simulation.disk_changes import run_disk_scenario
from tests.support.simulation.scenario import run
from tests.support.simulator import disk_content

SCALED = {
    "CHUNK_BYTES_MAX": MiB,
    "APPEND_BYTES_MAX": 64 * KiB,
    "SHARD_UNIT_BYTES": 16 * KiB,
    "DISK_RESERVE_BYTES_MIN": MiB,
    "LARGE_STEP_BYTES": 256 * KiB,
    "GROWTH_STEPS": ((MiB, 64 * KiB),),
    "LOG_STEP_BYTES": 4 * KiB,
    "SHORT_CHUNK_BYTES": 256 * KiB,
    "N_RESERVED": 0,
    "CHANGED_BYTES_MIN": 0,
    "CAPACITY_CHECK_SECONDS": 1.0,
    "LOST_AFTER_SECONDS": 600.0,
}


@contextmanager
def _scale_module_constants():
    """Allocate single pages, and keep what packing writes before it yields far below the workspace."""
    with (
        patch.object(disk_content, "ALLOCATION_BYTES", disk_content.PAGE_BYTES),
        patch.object(tasks, "RESERVE_CHUNK_BYTES", tasks.RESERVE_CHUNK_BYTES // 64),
    ):
        yield


def run_scaled(policy, n_nodes, script, **settings):
    """Run a scenario with `SCALED`, on disks that allocate single pages."""
    with _scale_module_constants():
        run(policy, n_nodes, script, SCALED | settings)


def run_scaled_node(sizes, script):
    """Run a disk scenario with `SCALED`, on one node whose disks have these sizes."""

    async def scenario(case):
        for disk, size in zip(case.cluster.devices.values(), sizes, strict=True):
            disk.capacity_bytes, disk.never_fills = size, False
        case.cluster.restart(case.cluster.nodes[0], power=False)
        await case.wait_for_status(lambda status: status.nodes[0].disks[0][1] <= sizes[0])
        await script(case)

    with _scale_module_constants():
        run_disk_scenario(scenario, n_nodes=1, n_disks=len(sizes), policy="replicated(1)", overrides=SCALED)


async def resize_disks(case, sizes):
    """Restart each node with a disk of the given size."""
    for node, size in zip(case.cluster.nodes, sizes, strict=True):
        disk = node.machine.disk(DISK)
        disk.capacity_bytes, disk.never_fills = size, False
        case.cluster.kill(node, power=False)
        case.cluster.start(node)
        await trio.sleep(2)
    await case.settled()
