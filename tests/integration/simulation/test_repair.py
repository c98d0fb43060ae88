"""Repair, drain and rebalancing scenarios on a simulated cluster."""

from __future__ import annotations

import pytest
import trio

from blockstore.codec.files.control_record import JournalChunk
from blockstore.daemon.setup.node_directory import CONTROL
from blockstore.ids import KiB, NodeId
from blockstore.volume.chunks.allocator import AVOID_SECONDS
from blockstore.volume.maintenance.repair import RepairDriver
from tests.support.simulation.control_loss import empty_disk
from tests.support.simulation.scenario import QUICK, SETTLED_SECONDS, SimScenario, run
from tests.support.waiting import async_wait_for


def test_redundancy_is_restored_after_removing_two_dead_nodes() -> None:
    async def script(case: SimScenario) -> None:
        cluster = case.cluster
        for number in (1, 2):
            cluster.scrap(cluster.node(number))
        await trio.sleep(1.5)
        for number in (1, 2):
            await case.store.remove_node(number, timeout=20.0)
        await case.settled()
        for number in (3, 4):
            cluster.kill(cluster.node(number), power=False)
        assert await case.has_all_values()

    run("ec(2,2)", 7, script)


def test_draining_node_is_removed_once_empty() -> None:
    async def script(case: SimScenario) -> None:
        await case.store.remove_node(2, timeout=20.0)
        await async_wait_for(
            lambda: case.store.status(timeout=20.0),
            lambda status: all(member.node != 2 for member in status.nodes),
            poll_seconds=0.5,
            simulated_seconds=SETTLED_SECONDS - trio.current_time(),
        )
        assert case.n_fragments(2) == 0
        case.cluster.scrap(case.cluster.node(2))
        await case.settled()
        assert await case.has_all_values()

    run("ec(2,1)", 4, script)


def test_empty_replacement_disk_is_refilled() -> None:
    async def script(case: SimScenario) -> None:
        one = case.cluster.node(3)
        n_before = case.n_fragments(3)
        case.cluster.kill(one, power=True)
        empty_disk(one.machine.disk(one.node_file.disks[0].directory))
        case.cluster.start(one)
        await case.settled()
        assert one.node_file.disks[0].disk == 4, "the disk must have a new ID"
        assert case.n_fragments(3) >= n_before - 2  # Some journal chunks have moved elsewhere.
        assert await case.has_all_values()

    run("replicated(3)", 3, script)


def test_idle_journal_switches_chunk_once_when_a_node_returns() -> None:
    """Each chunk costs a control plane transaction and a 64 MiB file on every disk of its group."""

    def journal(case: SimScenario) -> JournalChunk:
        volume = case.cluster.running[0].control.views.volume_by_name("x")
        assert volume is not None
        return volume.journal[-1]

    async def script(case: SimScenario) -> None:
        owner = next(
            member for member in case.cluster.running if member.control.views.volumes_of(member.control.me)
        )
        other = next(member for member in case.cluster.nodes if member.node is not owner)
        case.cluster.kill(other, power=False)
        await case.bucket.put("1", b"on two disks", timeout=20.0)
        case.cluster.start(other)
        seen = {journal(case)}
        while trio.current_time() < 3 * AVOID_SECONDS:
            seen.add(journal(case))
            await trio.sleep(0.05)
        assert len({chunk.chunk for chunk in seen}) == 2
        assert 0 not in journal(case).disks

    run("replicated(3)", 3, script)


def test_cluster_settles_after_lost_node_returns_with_stale_data() -> None:
    async def script(case: SimScenario) -> None:
        member = case.cluster.node(2)
        case.cluster.kill(member, power=False)
        await trio.sleep(QUICK["LOST_AFTER_SECONDS"] + 2)
        await case.settled()
        await case.bucket.delete("1", timeout=20.0)
        case.cluster.start(member)
        await case.settled()
        assert (await case.bucket.facts(timeout=20.0))["fragments_to_repair"] == 0

    run("ec(2,1)", 5, script)


def test_last_copy_is_repaired_urgently() -> None:
    """Repair normally waits as long as a reboot takes, unless the next failure could lose data."""

    async def script(case: SimScenario) -> None:
        case.cluster.kill(case.cluster.node(2), power=False)
        await trio.sleep(10)
        for number in (1, 3, 4, 5):
            disks = case.cluster.node(number).node.control.views.disks_of(NodeId(2))
            assert [disk.state for disk in disks] == ["lost"]

    run("replicated(2)", 5, script, {"LOST_AFTER_SECONDS": 600.0, "LOST_AFTER_SECONDS_URGENT": 3.0})


def test_moved_fragment_is_kept_until_the_move_is_journaled(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(_: RepairDriver, moved: object) -> None:
        await trio.sleep_forever()

    async def script(case: SimScenario) -> None:
        await trio.sleep(3)
        n_before = case.n_fragments(2)
        monkeypatch.setattr(RepairDriver, "_record", never)
        await case.store.drain_node(2, timeout=20.0)
        await trio.sleep(10)
        assert case.n_fragments(2) >= n_before
        for number in (1,):
            case.cluster.kill(case.cluster.node(number), power=False)
        assert await case.has_all_values()

    run("ec(2,1)", 4, script)


def test_fragments_in_one_zone_are_moved_apart() -> None:
    """Assigning zones leaves some chunks with both copies in one zone."""

    async def script(case: SimScenario) -> None:
        for number, zone in enumerate("abcab", 1):
            await case.store.move_node(number, (zone,), timeout=20.0)
        await case.store.change_policy("x", "replicated(2,domain=zone)", timeout=20.0)
        await trio.sleep(3)
        await case.settled()
        for number in (1, 4):  # all of one zone
            case.cluster.kill(case.cluster.node(number), power=False)
        assert await case.has_all_values()

    run("replicated(2)", 5, script)


def test_paused_drain_moves_no_fragments() -> None:
    async def script(case: SimScenario) -> None:
        await trio.sleep(3)
        n_before = case.n_fragments(2)
        await case.store.drain_node(2, timeout=20.0)
        await case.store.pause_node(2, timeout=20.0)
        await trio.sleep(10)
        assert 0 < case.n_fragments(2) <= n_before
        left = case.n_fragments(2)
        await trio.sleep(10)
        assert case.n_fragments(2) == left
        await case.store.drain_node(2, timeout=20.0)
        await trio.sleep(10)
        assert case.n_fragments(2) == 0

    run("ec(2,1)", 5, script)


def test_clone_follows_chunks_moved_by_its_parent() -> None:
    """No disk fails, but some chunks leave all the disks that the clone originally knew."""

    async def script(case: SimScenario) -> None:
        await case.bucket.snapshot("s", timeout=20.0)
        clone = await case.bucket.clone("s", "y", timeout=20.0)
        for number in (1, 2, 3):
            await case.store.drain_node(number, timeout=20.0)
        await case.settled()
        for number in (1, 2, 3):
            await case.store.keep_node(number, timeout=20.0)
        await trio.sleep(3)
        assert await case.has_all_values(clone)

    run("replicated(2)", 5, script)


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost", "drained"])
def test_deleted_parent_chunks_are_repaired_for_clones(is_lost: bool) -> None:
    """The nodes that held the chunks die or drain, one after another."""

    async def script(case: SimScenario) -> None:
        await case.bucket.snapshot("s", timeout=20.0)
        clone = await case.bucket.clone("s", "y", timeout=20.0)
        await case.store.delete_bucket("x", timeout=20.0)
        await case.settled()
        for number in (1, 2, 3):
            if is_lost:
                case.cluster.scrap(case.cluster.node(number))
                await trio.sleep(1.5)
            await case.store.remove_node(number, timeout=20.0)
            await case.settled()
        assert await case.has_all_values(clone)
        assert [view.clone_of for view in await case.store.buckets(timeout=20.0)] == ["x@s"]

    run("replicated(2)", 7, script)


def test_node_with_both_raft_snapshots_damaged_recovers() -> None:
    async def script(case: SimScenario) -> None:
        await trio.sleep(3)  # Its data disk has a metadata copy by then.
        member = case.cluster.node(2)
        case.cluster.kill(member, power=False)
        disk = member.machine.disk(CONTROL)
        for name in ("raft/snapshot-0", "raft/snapshot-1"):
            disk.overwrite(name, 0, bytes(4_096))
        case.cluster.start(member)
        await trio.sleep(3)
        assert all(node.live for node in (await case.store.status(timeout=20.0)).nodes)
        assert case.cluster.n_exits == 0
        await case.settled()

    run("ec(2,1)", 5, script)


def test_a_volume_returns_to_the_node_that_has_its_values() -> None:
    async def script(case: SimScenario) -> None:
        small = bytes(2 * KiB)
        for number in range(300):  # some chunks, whose other copies are spread over all
            await case.bucket.put(f"small {number}", small, timeout=20.0)
        first_owner = (await case.bucket.facts(timeout=20.0))["owner"]
        member = case.cluster.node(int(first_owner))
        case.cluster.kill(member, power=False)
        assert (await case.bucket.facts(timeout=20.0))["owner"] != first_owner
        case.cluster.start(member)
        with trio.fail_after(SETTLED_SECONDS):
            while (await case.bucket.facts(timeout=20.0))["owner"] != first_owner:
                await case.bucket.put("while it returns", b"", timeout=20.0)
        assert await case.has_all_values()
        assert await case.bucket.get("small 7", timeout=20.0) == small

    more = {"LEAD_BYTES_MIN": 1, "BALANCE_SECONDS": 1.0, "INLINE_BYTES_MAX": 2 * KiB}
    run("replicated(2)", 6, script, more)
