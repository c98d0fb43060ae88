"""Draining disks, running without them and giving them up, on three simulated nodes with two disks each."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from blockstore.codec.messages import DeleteFragment, Fence, FindFragments, ListFragments
from blockstore.config import CONTROL_COPY_SECONDS_MIN
from blockstore.errors import DiskFailed, InvalidRequest, LastCopy, NotFound
from blockstore.ids import ChunkId, DiskId
from blockstore.node.disk.fence_driver import FenceStore
from blockstore.node.disk.formatting import format_disk
from tests.support.simulation.cluster import SimNode
from tests.support.simulation.disk_changes import (
    DiskScenario,
    retry,
    run_disk_scenario,
    run_random_disk_changes,
)
from tests.support.simulator import world


def journal_disks(client: DiskScenario) -> tuple[DiskId, ...]:
    """Return the members of the bucket's open journal chunk."""
    record = client.cluster.running[0].control.views.volume_by_name("photos")
    assert record is not None
    assert record.journal[-1].length < 0
    return record.journal[-1].disks


def cut_power(client: DiskScenario, cuts: list[str], sim_node: SimNode, reached: str) -> None:
    """Restart the node the first time that it reaches a step in `cuts`."""
    if reached in cuts:
        cuts.clear()
        client.cluster.restart(sim_node)


@pytest.mark.parametrize(
    "step", ["moving", "before mark", "after mark", "erasing", "before drop", "after drop"]
)
def test_drain_resumes_after_power_failure(step: str) -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster, disk, cuts = client.cluster, journal_disks(client)[0], [step]
        victim, device = cluster.node_of(disk), cluster.devices[disk]
        cluster.on_write = partial(cut_power, client, cuts)
        async with client.under_load():
            assert (await client.store.remove_disk(victim.number, disk)).state == "removing"
            await client.wait_for_fact("disk-leaving")
            cut_power(client, cuts, victim, "moving")
            if step == "erasing":
                await client.wait_for_status(lambda status: len(status.nodes[victim.number - 1].disks) == 1)
                cut_power(client, cuts, victim, step)
            await client.wait_for_state(disk, "removed")
        await client.verify()
        assert not cuts
        assert disk not in [location.disk for location in victim.node_file.disks]
        assert device.names() == device.names("fragments") == []

    run_disk_scenario(scenario)


def test_drain_keeps_single_copies() -> None:
    async def scenario(client: DiskScenario) -> None:
        [disk] = journal_disks(client)
        async with client.under_load():
            await client.store.remove_disk(client.cluster.node_of(disk).number, disk)
            await client.wait_for_state(disk, "removed")
        await client.verify(n_copies=1)

    run_disk_scenario(scenario, policy="replicated(1)")


def test_drain_is_refused_or_canceled() -> None:
    async def scenario(client: DiskScenario) -> None:
        store = client.store
        with pytest.raises(NotFound):
            await store.remove_disk(1, 3)
        disk = journal_disks(client)[0]
        node = client.cluster.node_of(disk)
        [other] = (location for location in node.node_file.disks if location.disk != disk)
        await store.remove_disk(node.number, disk)
        with pytest.raises(InvalidRequest, match=f"node remove {node.number}"):
            await store.remove_disk(node.number, f"/{other.directory}")
        assert (await store.keep_disk(node.number, disk)).state == "active"
        await trio.sleep(10)
        status = await store.status()
        assert [state for member in status.nodes for *_, state in member.disks] == ["active"] * 6
        client.cluster.devices[other.disk].capacity_bytes = 0
        await client.wait_for_fact("disk-full")
        with pytest.raises(InvalidRequest, match=r"other disks of the same (node|zone)"):
            await store.remove_disk(node.number, disk)

    run_disk_scenario(scenario)


@pytest.mark.parametrize("n_copies", [1, 3])
def test_takeover_waits_for_late_disks(n_copies: int) -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster, late = client.cluster, journal_disks(client)
        for disk in late:
            cluster.unmount(disk)
        for _ in range(2):
            for sim_node in cluster.nodes:
                cluster.restart(sim_node)
            await trio.sleep(5)
        status = await client.wait_for_fact("disk-missing")
        assert "data-lost" not in {fact.code for fact in status.facts}
        for disk in late:
            cluster.mount(disk)
        await client.verify(n_copies)
        assert "disk-put-back" not in {event.code for event in await client.store.past_events()}

    run_disk_scenario(scenario, policy=f"replicated({n_copies})")


def test_missing_disk_is_not_reported_as_empty() -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster, volume, disk = client.cluster, client.bucket._view.volume, DiskId(2)
        cluster.unmount(disk)
        await client.wait_for_fact("disk-missing")
        node, chunk = cluster.daemon_of(disk), ChunkId(volume, 1, 1)
        channel, record = node.network.channel(node.backend.address), node.control.views.volume(volume)
        deadline = node.backend.clock.now() + 5
        for message in (ListFragments(disk, None, 10), DeleteFragment(disk, chunk, record.epoch)):
            with pytest.raises(DiskFailed):
                await channel.call(message, (), deadline)
        assert not (await channel.call(FindFragments((chunk,)), (), deadline)).message.complete
        assert (await channel.call(Fence(volume, record.epoch, ()), (), deadline)).message.disks == (1,)

    run_disk_scenario(scenario)


def test_returning_disk_learns_fences_and_deletions() -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster, volume, disk = client.cluster, client.bucket._view.volume, journal_disks(client)[0]
        device = cluster.devices[disk]
        cluster.unmount(disk)
        await client.wait_for_fact("disk-missing")
        node, unused = cluster.daemon_of(disk), volume + 100
        await node.network.channel(node.backend.address).call(
            Fence(unused, 7, ()), (), node.backend.clock.now() + 5
        )
        old_copy = device.backup()[0]["control-copy"].cached
        await client.write(40)
        cluster.mount(disk)
        await client.verify()  # A deleted chunk that remained on the disk would have one copy.
        await trio.sleep(2 * CONTROL_COPY_SECONDS_MIN)
        cluster.kill(cluster.node_of(disk), power=True)
        device.power_on()
        fences = FenceStore(device, disk, lambda _: None)
        assert fences.recover()
        assert fences.fences.highest(unused) == 7
        assert device.backup()[0]["control-copy"].cached != old_copy

    run_disk_scenario(scenario)


def test_start_without_a_disk_stops_open_fragments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(world, "create_key", lambda _: None)  # Encrypted fragments stop at every start.

    async def scenario(client: DiskScenario) -> None:
        cluster, disk = client.cluster, journal_disks(client)[0]
        victim = cluster.node_of(disk)
        for sim_node in cluster.nodes:
            cluster.kill(sim_node, power=False)
        cluster.unmount(next(location.disk for location in victim.node_file.disks if location.disk != disk))
        cluster.start(victim)
        await trio.sleep(1)
        fragments = cluster.daemon_of(disk).disks[disk].inventory.open.values()
        assert {fragment.stopped for fragment in fragments} == {True}

    run_disk_scenario(scenario)


@pytest.mark.parametrize("is_running", [True, False])
def test_older_copy_of_a_missing_disk_is_detected(is_running: bool) -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster, disk = client.cluster, journal_disks(client)[0]
        victim, backup = cluster.node_of(disk), cluster.devices[disk].backup()
        cluster.restart(victim)
        await client.write(20)
        await client.verify()
        cluster.kill(victim, power=True)
        cluster.devices[disk].restore(backup)
        cluster.unmount(disk)
        cluster.start(victim)
        await client.wait_for_fact("disk-missing")
        if not is_running:
            cluster.restart(victim)
        cluster.mount(disk)
        await client.verify()
        assert "disk-put-back" in {event.code for event in await client.store.past_events()}

    run_disk_scenario(scenario)


def test_other_disk_at_the_path_is_left_alone_and_data_is_rebuilt() -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster, disk = client.cluster, journal_disks(client)[0]
        victim, stranger = cluster.node_of(disk), cluster.unmount(disk)
        format_disk(stranger, DiskId(77), victim.node_file.cluster)
        n_steps, names = stranger.n_steps, stranger.names()
        cluster.restart(victim)
        status = await client.wait_for_fact("disk-missing")
        assert "holds disk 77" in next(fact.what for fact in status.facts if fact.code == "disk-missing")
        await client.wait_for_status(
            lambda status: (
                set(cluster.copies()) == {3} and [fact.code for fact in status.facts] == ["disk-missing"]
            )
        )
        assert (stranger.n_steps, stranger.names()) == (n_steps, names)

    run_disk_scenario(scenario, overrides={"LOST_AFTER_SECONDS": 5.0})


@pytest.mark.parametrize("step", ["before mark", "after mark", "before drop"])
def test_dead_disk_is_given_up_and_stays_out(step: str) -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster, disk, cuts = client.cluster, journal_disks(client)[0], [step]
        victim, device = cluster.node_of(disk), cluster.devices[disk]
        cluster.on_write = partial(cut_power, client, cuts)
        async with client.under_load():
            cluster.unmount(disk)
            await client.wait_for_fact("disk-missing")
            removal = await retry(lambda: client.store.remove_disk(victim.number, disk))
            assert (removal.state, removal.last_copies, cuts) == ("removed", (), [])
        cluster.mount(disk)
        n_steps = device.n_steps
        cluster.restart(victim)
        await client.verify()
        assert device.n_steps == n_steps
        assert device.names("fragments")

    run_disk_scenario(scenario)


def test_last_copies_need_accept_loss() -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster, store = client.cluster, client.store
        await store.create_bucket("safe", policy="replicated(3)")
        await (await store.bucket("safe")).put("key", b"value")
        await client.bucket.snapshot("monday")
        await client.bucket.clone("monday", "copy")
        await client.write(5)
        [disk] = journal_disks(client)
        node = cluster.node_of(disk).number
        cluster.unmount(disk)
        await client.wait_for_fact("disk-missing")
        with pytest.raises(LastCopy, match="'photos' and bucket 'copy'"):
            await store.remove_disk(node, disk)
        plan = await store.plan_disk_removal(node, disk)
        assert (plan.state, plan.last_copies) == ("missing", ("Bucket 'photos'", "Bucket 'copy'"))
        removal = await store.remove_disk(node, disk, accept_loss=True)
        assert (removal.state, removal.last_copies) == ("removed", plan.last_copies)
        await client.wait_for_fact("data-lost")
        assert await (await store.bucket("safe")).get("key") == b"value"

    run_disk_scenario(scenario, policy="replicated(1)")


@pytest.mark.parametrize("seed", [1, 2])
def test_random_disk_changes_with_crashes(seed: int) -> None:
    run_random_disk_changes(seed)
