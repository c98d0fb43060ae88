"""Nodes restored from old backups lose no replicated data and never cause two leaders in a term."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest
import trio

from blockstore import Status
from blockstore.consensus.raft_driver import may_vote
from blockstore.daemon.node import StorageNode
from blockstore.daemon.setup.generation_files import read_generation
from blockstore.daemon.setup.node_directory import CONTROL
from tests.support.simulation.cluster import SimNode
from tests.support.simulation.control_loss import empty_disk, recover_control
from tests.support.simulation.node_restore import back_up, restore_machine, turned_on
from tests.support.simulation.scenario import VALUES, SimScenario, run
from tests.support.waiting import async_wait_until

LOOK_SECONDS = 0.02


async def write_more(case: SimScenario) -> None:
    for name in VALUES:
        await case.bucket.put(f"later {name}", name.encode() * 1000, timeout=20.0)


async def has_more(case: SimScenario) -> bool:
    values = [await case.bucket.get(f"later {name}", timeout=20.0) for name in VALUES]
    return values == [name.encode() * 1000 for name in VALUES]


async def status_through(case: SimScenario, first: SimNode) -> Status:
    """Return the status that a new client gets if it reaches `first` before the other nodes."""
    async with case.cluster.open_store(case.cluster.world.machines["client 1"], first) as store:
        return await store.status(timeout=20.0)


async def look(case: SimScenario) -> None:
    while True:
        case.watch.poll()
        await trio.sleep(LOOK_SECONDS)


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("numbers", [(3,), (1,), (2, 4)])
def test_restored_minority_is_repaired_automatically(numbers: tuple[int, ...], is_running: bool) -> None:
    async def script(case: SimScenario) -> None:
        cluster = case.cluster
        await case.settled()
        nodes, copies = [cluster.node(number) for number in numbers], []
        for sim_node in nodes:
            if not is_running:
                cluster.kill(sim_node, power=False)
            copies.append(back_up(sim_node))
            cluster.kill(sim_node, power=False)
            cluster.start(sim_node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(look, case)
            await case.settled()
            await write_more(case)
            for sim_node, copy in zip(nodes, copies, strict=True):
                cluster.kill(sim_node, power=True)
                restore_machine(sim_node, copy)
                cluster.start(sim_node)
            await case.settled()
            assert all(
                sim_node.node is not None and sim_node.node.control._generations.restore_reason
                for sim_node in nodes
            )
            others = [sim_node for sim_node in cluster.nodes if sim_node not in nodes]
            cluster.kill(others[0], power=True)  # The cluster tolerates a failure again.
            assert await has_more(case)
            assert await case.has_all_values()
            nursery.cancel_scope.cancel()
        assert not case.watch.violations

    run("replicated(3)", 5, script)


def test_restored_unused_disk_is_marked_current_again() -> None:
    async def script(case: SimScenario) -> None:
        cluster, sim_node = case.cluster, case.cluster.node(3)
        await case.store.delete_bucket("x", timeout=20.0)
        copy = back_up(sim_node)
        cluster.kill(sim_node, power=False)
        cluster.start(sim_node)
        await trio.sleep(5)
        cluster.kill(sim_node, power=True)
        restore_machine(sim_node, copy)
        cluster.start(sim_node)
        await trio.sleep(5)
        assert sim_node.node is not None
        assert sim_node.node.control._generations.restore_reason
        assert not any(store.inventory.is_copy for store in sim_node.node.disks.values())
        cluster.kill(sim_node, power=True)
        cluster.start(sim_node)
        await trio.sleep(5)
        assert sim_node.node is not None
        assert not sim_node.node.control._generations.restore_reason, (
            "the recovery must persist across restarts"
        )

    run("replicated(3)", 3, script)


def test_backup_from_before_disk_replacement_cannot_rejoin() -> None:
    """Otherwise the cluster would count on a disk that the node does not have."""

    async def script(case: SimScenario) -> None:
        cluster, sim_node = case.cluster, case.cluster.node(3)
        await case.settled()
        copy = back_up(sim_node)
        cluster.kill(sim_node, power=True)
        empty_disk(sim_node.machine.disk(sim_node.node_file.disks[0].directory))
        cluster.start(sim_node)
        await case.settled()
        cluster.kill(sim_node, power=True)
        restore_machine(sim_node, copy)
        n_ends = cluster.n_exits
        cluster.start(sim_node)
        await async_wait_until(lambda: cluster.n_exits >= n_ends + 2, poll_seconds=0.5)
        status = await case.store.status(timeout=20.0)
        assert [node.node for node in status.nodes if not node.live] == [3]

    run("replicated(3)", 4, script)


def test_restored_majority_elects_no_leader_and_is_recoverable() -> None:
    async def script(case: SimScenario) -> None:
        cluster = case.cluster
        await case.settled()
        nodes = [cluster.node(number) for number in (1, 2)]
        copies = [back_up(sim_node) for sim_node in nodes]
        for sim_node in nodes:
            cluster.kill(sim_node, power=False)
            cluster.start(sim_node)
        await case.settled()
        await write_more(case)
        for sim_node, copy in zip(nodes, copies, strict=True):
            cluster.kill(sim_node, power=True)
            restore_machine(sim_node, copy)
        for sim_node in nodes:
            cluster.start(sim_node)
        await trio.sleep(10)
        assert not any(node.control.leader for node in cluster.running)
        for sim_node in cluster.nodes:
            status = await status_through(case, sim_node)
            facts = {fact.code: fact for fact in status.facts}
            assert "`blockstore cluster recover`" in facts["no-leader"].advice
            assert "`blockstore cluster recover`" in status.sentence
            assert not any("start" in fact.advice.lower() for fact in status.facts)
            assert "link-cut" not in facts
            assert status.seen_by == sim_node.number
        for sim_node in cluster.nodes:
            cluster.kill(sim_node, power=False)
        recover_control(cluster.nodes, 3, random.Random(1))
        for sim_node in cluster.nodes:
            cluster.start(sim_node)
        assert await case.has_all_values()
        assert await has_more(case), "the third node had all the data"

    run("replicated(3)", 3, script)


def test_status_without_a_leader_names_only_the_stopped_voter() -> None:
    async def script(case: SimScenario) -> None:
        cluster = case.cluster
        restored, stopped, _ = cluster.nodes
        await case.settled()
        copy = back_up(restored)
        cluster.kill(restored, power=False)
        cluster.start(restored)
        await case.settled()
        for sim_node in (restored, stopped):
            cluster.kill(sim_node, power=True)
        restore_machine(restored, copy)
        cluster.start(restored)
        await trio.sleep(10)
        for sim_node in cluster.nodes:
            status = await status_through(case, sim_node)
            facts = {fact.code: fact for fact in status.facts}
            assert "(node IDs: 2)" in facts["no-leader"].advice
            assert "Start node 2." in status.sentence
        cluster.start(stopped)
        assert await case.has_all_values()

    run("replicated(3)", 3, script)


def test_cluster_restored_from_one_point_in_time_starts_normally() -> None:
    async def script(case: SimScenario) -> None:
        cluster = case.cluster
        await case.settled()
        copies = [back_up(sim_node) for sim_node in cluster.nodes]
        for sim_node in cluster.nodes:
            cluster.kill(sim_node, power=False)
            cluster.start(sim_node)
        await write_more(case)
        for sim_node, copy in zip(cluster.nodes, copies, strict=True):
            cluster.kill(sim_node, power=True)
            restore_machine(sim_node, copy)
        for sim_node in cluster.nodes:
            cluster.start(sim_node)
        assert await case.has_all_values()
        assert not any(node.control._generations.restore_reason for node in cluster.running)

    run("replicated(3)", 3, script)


async def cut_at_each_step(
    case: SimScenario,
    directory: str,
    prepare: Callable[[SimNode], None],
    check_off: Callable[[SimNode, str], None],
    check: Callable[[StorageNode, str], None],
) -> None:
    """Cut the power at each successive disk step of node 3's startup.

    `check_off` inspects the disks if the node had not yet participated; `check` inspects the restarted node.
    """
    cluster, sim_node = case.cluster, case.cluster.node(3)
    await case.settled()
    for n_steps in range(1000):
        cluster.kill(sim_node, power=True)
        prepare(sim_node)
        is_off, has_spoken = trio.Event(), [False]

        def cut(is_off: trio.Event = is_off, has_spoken: list[bool] = has_spoken) -> None:
            has_spoken[0] = sim_node.node is not None and sim_node.node.control.may_report_chunk_ends
            cluster.kill(sim_node, power=True)
            is_off.set()

        sim_node.machine.disk(directory).cut_after(n_steps, cut)
        cluster.start(sim_node)
        await async_wait_until(lambda is_off=is_off: is_off.is_set() or has_started(sim_node))
        if not is_off.is_set():
            assert n_steps > 5
            return
        if not has_spoken[0]:
            check_off(sim_node, f"after {n_steps} steps")
        cluster.start(sim_node)
        await async_wait_until(lambda: has_started(sim_node), poll_seconds=0.05)
        assert sim_node.node is not None
        check(sim_node.node, f"after {n_steps} steps")


def has_started(sim_node: SimNode) -> bool:
    return sim_node.node is not None and sim_node.node.control.has_started


@pytest.mark.parametrize("directory", [CONTROL, "disk-1"])
def test_power_loss_during_startup_is_not_mistaken_for_a_restore(directory: str) -> None:
    def check(node: StorageNode, when: str) -> None:
        assert not node.control._generations.restore_reason, when
        assert not any(store.inventory.is_copy for store in node.disks.values()), when

    async def script(case: SimScenario) -> None:
        await cut_at_each_step(case, directory, lambda sim_node: None, lambda sim_node, when: None, check)

    run("replicated(3)", 3, script)


@pytest.mark.parametrize("directory", [CONTROL, "disk-1"])
def test_restore_mark_survives_power_loss_during_startup(directory: str) -> None:
    def check(node: StorageNode, when: str) -> None:
        assert all(store.inventory.is_copy for store in node.disks.values()), when

    async def script(case: SimScenario) -> None:
        sim_node = case.cluster.node(3)
        copy = back_up(sim_node)
        case.cluster.kill(sim_node, power=False)
        case.cluster.start(sim_node)

        def check_off(sim_node: SimNode, when: str) -> None:
            with turned_on(sim_node.machine.disk(CONTROL)) as control:
                # The restore is undetectable from now on.
                if read_generation(control, sim_node.node_file.node).number > copy.generation:
                    assert not may_vote(control), when

        await cut_at_each_step(
            case, directory, lambda sim_node: restore_machine(sim_node, copy), check_off, check
        )

    run("replicated(3)", 3, script)


def test_leader_detects_restore_within_the_same_generation() -> None:
    async def script(case: SimScenario) -> None:
        cluster = case.cluster
        await case.settled()
        sim_node = next(
            sim_node
            for sim_node in cluster.nodes
            if sim_node.node is not None and not sim_node.node.control.is_leader
        )
        copy = back_up(sim_node)
        for number in range(3):
            await case.store.create_bucket(f"b{number}", timeout=20.0)
        cluster.kill(sim_node, power=True)
        restore_machine(sim_node, copy, is_told=False)
        cluster.start(sim_node)
        await case.settled()
        assert sim_node.node is not None
        assert "log entries" in sim_node.node.control._generations.restore_reason

    run("replicated(3)", 3, script)


def test_restore_from_before_generation_files_is_detected() -> None:
    async def script(case: SimScenario) -> None:
        cluster, sim_node = case.cluster, case.cluster.node(3)
        await case.settled()
        cluster.kill(sim_node, power=True)
        copy = back_up(sim_node)
        cluster.start(sim_node)
        await case.settled()
        cluster.kill(sim_node, power=True)
        restore_machine(sim_node, copy)
        for disk in sim_node.machine.disks.values():
            disk.power_on()
            disk.remove("age")
        cluster.start(sim_node)
        await async_wait_until(lambda: sim_node.node is not None and sim_node.node.control.has_started)
        assert all(store.inventory.is_copy for store in sim_node.node.disks.values())
        await case.settled()
        assert sim_node.node is not None
        assert sim_node.node.control._generations.restore_reason

    run("replicated(3)", 3, script)
