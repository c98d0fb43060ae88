"""When the copies of the control plane state are rewritten."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import trio
from trio.testing import MockClock

from blockstore.codec.files.control_record import ControlRecord, JournalFloorRecord, encode_record
from blockstore.config import CONTROL_COPY_SECONDS_MAX
from blockstore.control.service import ControlPlane
from blockstore.control.state.views import floor_key, volume_key
from blockstore.daemon.setup.metadata_copies import NAME, MetadataCopier
from blockstore.ids import ChunkId, DiskId
from tests.support.simulator.disk import SimDisk
from tests.unit.control.sim_cluster import sim_cluster
from tests.unit.control.test_recovery import cluster as cluster_with


@asynccontextmanager
async def copying() -> AsyncGenerator[tuple[ControlPlane, MetadataCopier, SimDisk]]:
    async with sim_cluster(1) as cluster, trio.open_nursery() as nursery:
        control, disk = cluster.machines[1].running, SimDisk(random.Random(1), cluster.clock)
        copier = MetadataCopier(control, {DiskId(1): disk}, cluster.clock)
        nursery.start_soon(copier.run)
        await trio.sleep(2)
        yield control, copier, disk
        nursery.cancel_scope.cancel()


async def commit(control: ControlPlane, key: str, value: bytes) -> None:
    await control.transact((), [(key, value)], request=control.next_request(), deadline=float("inf"))


async def commit_and_wait(control: ControlPlane, key: str, record: ControlRecord) -> None:
    await commit(control, key, encode_record(record))
    await trio.sleep(CONTROL_COPY_SECONDS_MAX + 2)


async def test_floor_alone_causes_no_write(autojump_clock: MockClock) -> None:
    async with copying() as (control, copier, disk):
        (record,), before = cluster_with("photos").views.volumes(), disk.read_file(NAME)
        floor = JournalFloorRecord(ChunkId(record.volume, 1, 1), 700)
        await commit_and_wait(control, floor_key(record.volume), floor)
        await copier.flush()
        assert disk.read_file(NAME) == before
        await commit_and_wait(control, volume_key(record.volume), record)
        assert disk.read_file(NAME) == control.copy()


async def test_flush_copies_a_change_that_no_journal_records(autojump_clock: MockClock) -> None:
    async with copying() as (control, copier, disk):
        await commit(control, "other/key", b"value")
        await copier.flush()
        assert disk.read_file(NAME) == control.copy()


async def test_node_that_rejects_its_leader_leaves_a_current_copy(autojump_clock: MockClock) -> None:
    async with copying() as (control, _, disk):
        control._replica.raft.final_snapshot = b"final"
    assert disk.read_file(NAME) == b"final"
