"""Background scrub and repair continue after failures and restarts."""

from __future__ import annotations

import pytest
import trio

from blockstore.codec.messages import DiskScrub
from blockstore.volume.journal.writer import Journal
from tests.support.simulation.control_loss import empty_disk
from tests.support.simulation.scenario import SETTLED_SECONDS, SimScenario, run
from tests.support.waiting import async_wait_for, async_wait_until


def test_scrub_resumes_after_node_restart() -> None:
    """Otherwise a node that restarts weekly would never finish a large disk."""

    async def script(case: SimScenario) -> None:
        one = case.cluster.node(2)

        async def look() -> DiskScrub:
            progress = await case.store.scrub(timeout=20.0)
            return next(disk for disk in progress if disk.disk == one.node_file.disks[0].disk)

        await case.settled()
        progress = await async_wait_for(
            look, lambda progress: 2 * progress.read_bytes >= progress.total_bytes, poll_seconds=0.5
        )
        await trio.sleep(0.1)  # Let the progress reach the disk.
        case.cluster.kill(one, power=False)
        case.cluster.start(one)
        await trio.sleep(1)
        assert progress.read_bytes <= (await look()).read_bytes < progress.total_bytes

    slowly = {"SCRUB_SECONDS": 20.0, "RATE_MIN": 1, "IDLE_SECONDS": 0.5, "SAVE_SECONDS": 0.0}
    run("replicated(3)", 3, script, slowly)


@pytest.mark.parametrize("owner_dies", [False, True])
def test_failed_repair_is_retried(owner_dies: bool) -> None:
    """An empty replacement disk rejects writes at first; the same or the next owner fills it later."""

    async def script(case: SimScenario) -> None:
        await case.settled()
        (volume,) = case.cluster.running[0].control.views.volumes()
        owner = case.cluster.node(volume.owner)
        sim_node = next(other for other in case.cluster.nodes if other is not owner)
        case.cluster.kill(sim_node, power=True)
        disk = sim_node.machine.disk(sim_node.node_file.disks[0].directory)
        empty_disk(disk)
        case.cluster.start(sim_node)
        had_room, disk.capacity_bytes = disk.capacity_bytes, 0
        await trio.sleep(5)
        assert case.watch.unsettled(), "repair must still be pending"
        disk.capacity_bytes = had_room
        if owner_dies:
            await trio.sleep(0.5)
            case.cluster.kill(owner, power=False)
            case.cluster.start(owner)
        await case.settled()
        assert await case.has_all_values()

    run("replicated(3)", 3, script)


def test_journal_chunk_without_durable_data_is_deleted(monkeypatch) -> None:
    """A member dies as the chunk opens, so only the others store its first record."""
    start_chunk, started = Journal.start_chunk, []

    async def script(case: SimScenario) -> None:
        await case.settled()
        (volume,) = case.cluster.running[0].control.views.volumes()
        member = next(node for node in case.cluster.nodes if node is not case.cluster.node(volume.owner))

        def start_and_kill(journal, chunk, *arguments) -> None:
            start_chunk(journal, chunk, *arguments)
            if not started:
                case.cluster.kill(member, power=False)
            started.append(chunk)

        monkeypatch.setattr(Journal, "start_chunk", start_and_kill)
        while len(started) < 2:
            await case.bucket.put("small", bytes(16_000), timeout=20.0)
        await async_wait_until(
            lambda: not any(started[0] in held for held in case.watch._stored_fragments().values()),
            poll_seconds=0.5,
            simulated_seconds=SETTLED_SECONDS,
        )

    run("replicated(3)", 3, script, {"INLINE_BYTES_MAX": 16_384})
