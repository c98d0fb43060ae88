"""Floors of open journal chunks in a cluster: what they protect, what they cost, and clean stops."""

from __future__ import annotations

import pytest
import trio

from blockstore.control.service import ControlPlane
from blockstore.errors import Corrupt, NotFound, Unavailable
from blockstore.volume.chunks.table import OPEN
from tests.integration.simulation.test_damaged_replica import (
    SETTINGS,
    SMALL_VALUES,
    JournalReplica,
    boot,
    check_values,
    put_small_values,
    simulate,
)
from tests.integration.simulation.test_waiting_takeover import volume_record, wait_for_fact
from tests.support.simulation.fragment_files import read_fragment_files
from tests.support.simulation.scenario import SimScenario, run


async def crash_with_older_copies(scenario: SimScenario, n_older: int, idle_seconds: float = 10.5) -> list:
    """Write and wait. Then kill all nodes, undo the writes on `n_older` members, and return the others."""
    replicas = [JournalReplica(scenario, member) for member in range(3)]
    backups = [replica.disk.backup() for replica in replicas[:n_older]]
    await put_small_values(scenario)
    await trio.sleep(idle_seconds)
    entry = volume_record(scenario).journal[-1]
    assert (entry.length == OPEN) == (idle_seconds < 20)
    for sim_node in scenario.cluster.nodes:
        scenario.cluster.kill(sim_node, power=False)
    for replica, disk, backup in zip(replicas, entry.disks, backups, strict=False):
        replica.disk.restore_file(read_fragment_files(replica.disk, disk)[entry.chunk].name, backup)
    return [replica.node for replica in replicas[n_older:]]


def test_two_older_copies_wait_for_the_third() -> None:
    async def script(scenario: SimScenario) -> None:
        await boot(scenario, late=await crash_with_older_copies(scenario, 2))
        await check_values(scenario, SMALL_VALUES)

    simulate(3, script)


def test_declaring_the_intact_disk_lost_keeps_the_floor() -> None:
    async def script(scenario: SimScenario) -> None:
        [intact] = await crash_with_older_copies(scenario, 2)
        for sim_node in scenario.cluster.nodes:
            if sim_node is not intact:
                scenario.cluster.start(sim_node)
        await wait_for_fact(scenario, "volume-damaged")
        scenario.cluster.start(intact)
        await trio.sleep(15)
        await check_values(scenario, SMALL_VALUES)

    run("replicated(3)", 5, script, SETTINGS | {"LOST_AFTER_SECONDS": 3.0})


@pytest.mark.parametrize("idle_seconds", [10.5, 90.0], ids=["open", "sealed"])
def test_loss_on_every_member_needs_the_operator(idle_seconds: float) -> None:
    async def script(scenario: SimScenario) -> None:
        await crash_with_older_copies(scenario, 3, idle_seconds)
        await boot(scenario)
        await wait_for_fact(scenario, "volume-damaged")
        with pytest.raises(Corrupt):
            await scenario.bucket.get("small-0")
        await scenario.store.accept_loss("x")
        with pytest.raises(NotFound):
            await scenario.bucket.get("small-0")
        await scenario.bucket.put("later", b"value")
        await check_values(scenario, {"later": b"value"})
        assert len((await scenario.store.audit_trail(kind="loss-accepted")).events) == 1

    run("replicated(3)", 3, script, SETTINGS)


def test_no_write_waits_for_a_floor_and_a_failed_one_is_repeated(monkeypatch) -> None:
    async def script(scenario: SimScenario) -> None:
        real, is_stuck, is_released = ControlPlane.transact, trio.Event(), trio.Event()

        async def transact(self, compares, puts, *args, **options):
            if any(key.startswith("floor/") for key, _ in puts) and not is_released.is_set():
                is_stuck.set()
                await is_released.wait()
                raise Unavailable("There is no leader.")
            return await real(self, compares, puts, *args, **options)

        monkeypatch.setattr(ControlPlane, "transact", transact)
        await scenario.bucket.put("key", b"value")
        await is_stuck.wait()
        first = volume_record(scenario).journal[-1].chunk
        while volume_record(scenario).journal[-1].chunk == first:
            await scenario.bucket.put("key", bytes(250), timeout=1.0)
        is_released.set()
        await trio.sleep(2)
        record, control = volume_record(scenario), scenario.cluster.running[0].control
        assert control.views.floor(record.volume).chunk == record.journal[-1].chunk
        await scenario.store.delete_bucket("x")
        await trio.sleep(2)
        assert control.views.floor(record.volume) is None

    run("replicated(3)", 3, script)


def test_cleanly_stopped_volume_needs_only_one_member() -> None:
    async def script(scenario: SimScenario) -> None:
        cluster = scenario.cluster
        await put_small_values(scenario)
        record = volume_record(scenario)

        async def stop(sim_node) -> None:
            await trio.sleep(0.1 if sim_node.number == record.owner else 0)
            await sim_node.node.hand_over()
            cluster.kill(sim_node, power=False)

        async with trio.open_nursery() as nursery:
            for sim_node in cluster.nodes:
                nursery.start_soon(stop, sim_node)
        for sim_node in cluster.nodes:
            if sim_node is not cluster.node(record.journal[-1].disks[0]):
                cluster.start(sim_node)
        assert await scenario.bucket.get("small-59", timeout=20.0) == SMALL_VALUES["small-59"]

    run("replicated(2)", 3, script, SETTINGS)


@pytest.mark.parametrize(
    ("first_write_seconds", "n_writers"), [(0.4, 1), (0.0, 2)], ids=["reopened", "never-idle"]
)
def test_volume_that_is_written_during_a_stop_needs_only_one_member(first_write_seconds, n_writers) -> None:
    async def script(scenario: SimScenario) -> None:
        cluster, acknowledged, is_stopped = scenario.cluster, {}, trio.Event()
        other = await scenario.store.create_bucket("other")
        await other.put("key", b"An open journal on another node delays the stop.")
        await scenario.bucket.put("key", b"value")
        record = volume_record(scenario)
        owner = cluster.node(record.owner)
        assert record.owner in record.journal[-1].disks

        async def write(writer: int) -> None:
            await trio.sleep(first_write_seconds)
            while not is_stopped.is_set():
                name = f"{writer}-{len(acknowledged)}"
                await scenario.bucket.put(name, name.encode(), timeout=10.0)
                acknowledged[name] = name.encode()

        async with trio.open_nursery() as nursery:
            for writer in range(n_writers):
                nursery.start_soon(write, writer)
            await trio.sleep(0.05)
            await owner.node.close_journals()
            assert acknowledged
            await trio.sleep(0.1)  # The queued writes must not open another chunk.
            assert volume_record(scenario).journal[-1].length != OPEN
            cluster.kill(owner, power=False)
            is_stopped.set()
        assert await scenario.bucket.get("key", timeout=10.0) == b"value"
        cluster.start(owner)
        await check_values(scenario, acknowledged)

    run("replicated(2)", 3, script, SETTINGS)
