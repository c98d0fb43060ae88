"""Disk metrics, disk identity and detection of wiped disks."""

from __future__ import annotations

from random import Random

import pytest

from blockstore import config
from blockstore.errors import AlreadyExists, NotAStore
from blockstore.ids import DiskId, GiB
from blockstore.node.disk.formatting import check_disk, format_disk, is_emptied, read_superblock
from blockstore.node.disk.stats import AppendLoad, DiskStats
from tests.support.simulator.disk import SimDisk
from tests.unit.node.disks import CLUSTER, DISK, SPEC, DiskHarness, bytes_for, chunk


def test_queue_is_limited_by_count_and_bytes() -> None:
    load = AppendLoad()
    for _ in range(config.DISK_QUEUED_APPENDS_MAX):
        assert not load.is_full
        load.add(1)
    assert load.is_full
    load.remove(1)
    assert not load.is_full
    load.add(config.DISK_QUEUED_BYTES_MAX)
    assert load.is_full
    load.remove(config.DISK_QUEUED_BYTES_MAX)
    load.on_written(500)
    values = {metric.name: metric.value for metric in load.metrics()}
    assert values["disk_appends_total"] == 1
    assert values["disk_appended_bytes_total"] == 500
    assert values["disk_queued_appends"] == values["disk_queued_bytes"] == config.DISK_QUEUED_APPENDS_MAX - 1
    assert values["disk_queued_bytes_max"] == config.DISK_QUEUED_BYTES_MAX


def test_each_stat_has_its_own_metric() -> None:
    values = [metric.value for metric in DiskStats(1, 2, 3, 4, True, False, 5).metrics()]
    names = [metric.name for metric in DiskStats(1, 2, 3, 4, True, False, 5).metrics()]
    assert dict(zip(names, values, strict=True)) == {
        "disk_capacity_bytes": 1, "disk_used_bytes": 2, "disk_free_bytes": 3, "disk_fragments": 4,
        "disk_damaged_fragments": 5, "disk_suspect": True, "disk_full": False,
    }  # fmt: skip


def test_metrics_count_appends_and_queue_drains(harness: DiskHarness) -> None:
    data = bytes_for(1, 5_000)
    harness.append("a", chunk(1), 0, data)
    harness.append("b", chunk(1), 5_000, data)
    harness.append("refused", chunk(1), 1, data)
    harness.append("wrong", chunk(2), 0, data, crc=1)
    assert harness.store.load.n_queued
    harness.disk.settle()
    values = {metric.name: metric.value for metric in harness.store.metrics()}
    assert (values["disk_appends_total"], values["disk_appended_bytes_total"]) == (2, 10_000)
    assert (values["disk_queued_appends"], values["disk_queued_bytes"]) == (0, 0)
    assert values["disk_fragments"] == 1


def test_a_disk_is_formatted_once_and_known_by_its_superblock() -> None:
    disk = SimDisk(Random(1), capacity_bytes=GiB)
    assert read_superblock(disk) is None
    assert is_emptied(disk, DISK)
    with pytest.raises(NotAStore, match="formatted"):
        check_disk(disk, DISK, CLUSTER)
    format_disk(disk, DISK, CLUSTER)
    check_disk(disk, DISK, CLUSTER)
    with pytest.raises(NotAStore, match="cluster test"):
        check_disk(disk, DISK, "another")
    with pytest.raises(NotAStore, match="disk 3"):
        check_disk(disk, DiskId(9), CLUSTER)
    with pytest.raises(AlreadyExists):
        format_disk(disk, DISK, CLUSTER)


def test_disk_with_fences_and_no_slots_was_wiped(harness: DiskHarness) -> None:
    assert not is_emptied(harness.disk, DISK)
    harness.append("a", chunk(1), 0, b"data", spec=SPEC)
    harness.disk.settle()
    harness.fenced(7)
    harness.disk.settle()
    harness.store.close()
    assert not is_emptied(harness.disk, DISK)
    for name in harness.disk.names("fragments"):
        harness.disk.remove(f"fragments/{name}")
    assert is_emptied(harness.disk, DISK)
