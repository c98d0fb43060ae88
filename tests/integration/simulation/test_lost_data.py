"""Data that was given up with its disk is reported as lost, and data on a missing disk is not."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from blockstore.chunk.reader_driver import ChunkReader
from blockstore.codec.messages import Status
from blockstore.errors import ConnectionLost, Corrupt, Unavailable
from blockstore.ids import DiskId
from blockstore.node.disk.slots_driver import file_name
from tests.support.simulation.disk_changes import DiskScenario, retry, run_disk_scenario
from tests.support.simulation.scenario import run

POLICY = "replicated(1)"


def journal_disks(client: DiskScenario, name: str) -> list[DiskId]:
    record = client.cluster.running[0].control.views.volume_by_name(name)
    assert record is not None
    return [disk for chunk in record.journal for disk in chunk.disks]


def codes_of(status: Status, name: str) -> set[str]:
    return {fact.code for fact in status.facts if fact.subject == name}


def test_volume_without_its_journal_is_lost_and_can_be_deleted() -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster, store = client.cluster, client.store
        await client.bucket.snapshot("monday")
        await client.bucket.clone("monday", "copy")
        await client.write(5)
        disk = journal_disks(client, "photos")[-1]
        cluster.unmount(disk)
        await client.wait_for_fact("disk-missing")
        for sim_node in cluster.nodes:
            cluster.restart(sim_node)
        with pytest.raises(Unavailable):  # The disk may return.
            await client.bucket.get("key-0")
        await retry(partial(store.remove_disk, cluster.node_of(disk).number, disk, accept_loss=True))
        status = await client.wait_for_status(lambda status: status.sentence.startswith("All data in"))
        assert codes_of(status, "photos") == {"data-lost"}
        with pytest.raises(Corrupt, match="given up"):
            await client.bucket.get("key-0", timeout=5)
        await store.delete_bucket("photos", even_held=True)
        await trio.sleep(10)
        await store.delete_bucket("copy", even_held=True)
        await client.wait_for_status(lambda status: not status.severity)
        assert not cluster.running[0].control.views.volumes()

    run_disk_scenario(scenario, policy=POLICY)


@pytest.mark.parametrize("n_deleted", [2, 3])
def test_volume_is_damaged_only_if_every_copy_of_its_journal_is_deleted(n_deleted: int) -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster = client.cluster
        for sim_node in cluster.nodes:
            cluster.restart(sim_node)
        await client.write(1)
        sealed = cluster.running[0].control.views.volume_by_name("photos").journal[-2]
        fragments = [
            cluster.daemon_of(disk).disks[disk].inventory.by_chunk[sealed.chunk] for disk in sealed.disks
        ]
        for sim_node in cluster.nodes:
            cluster.kill(sim_node, power=True)
        for disk, fragment in list(zip(sealed.disks, fragments, strict=True))[:n_deleted]:
            cluster.devices[disk].lose_file(file_name(fragment.slot))
        for disk in sealed.disks[:2]:
            cluster.start(cluster.node_of(disk))
        with pytest.raises(Unavailable):  # The third node may have a copy.
            await client.bucket.put("new", b"value")
        cluster.start(cluster.node_of(sealed.disks[2]))
        if n_deleted == 2:
            await client.verify()
        else:
            assert codes_of(await client.wait_for_fact("volume-damaged"), "photos") == {"volume-damaged"}
            with pytest.raises(Corrupt):
                await client.bucket.get("key-0", timeout=5)

    run_disk_scenario(scenario)


def test_read_fails_quickly_only_after_its_disk_is_given_up() -> None:
    async def scenario(client: DiskScenario) -> None:
        cluster, store = client.cluster, client.store
        for number in range(12):
            await client.bucket.put(f"large-{number}", client.rng.randbytes(300_000))
        await client.bucket.snapshot("monday")
        await client.bucket.clone("monday", "copy")
        copy = await store.bucket("copy")
        await copy.put("own", b"value")
        journals = {*journal_disks(client, "photos"), *journal_disks(client, "copy")}
        candidates = [
            (key, report.fragments[0].disk)
            for key in (f"large-{number}" for number in range(12))
            for report in await store.explain(f"photos:{key}")
        ]
        key, disk = next(candidate for candidate in candidates if candidate[1] not in journals)
        cluster.unmount(disk)
        await client.wait_for_fact("disk-missing")
        with pytest.raises(Unavailable):
            await client.bucket.get(key)
        await store.remove_disk(cluster.node_of(disk).number, disk, accept_loss=True)
        await client.wait_for_fact("data-lost")
        for bucket in (client.bucket, copy):
            with pytest.raises(Corrupt):
                await bucket.get(key, timeout=5)
        await trio.sleep(10)
        assert codes_of(await store.status(), "photos") == {"data-lost"}

    run_disk_scenario(scenario, policy=POLICY)


def test_timeout_of_a_read_names_the_failure_of_the_storage_nodes(monkeypatch) -> None:
    async def fail(*_) -> bytes:
        raise ConnectionLost("the storage node is down")

    async def script(case) -> None:
        await case.bucket.put("large", bytes(200_000))
        monkeypatch.setattr(ChunkReader, "read", fail)
        for timeout in (0.3, 1, 5):
            with pytest.raises(Unavailable, match="the storage node is down"):
                await case.bucket.get("large", timeout=timeout)
        monkeypatch.undo()

    run(POLICY, 1, script)
