"""The order of disk listings, open chunks with missing fragments, and the search for foreign chunks."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from blockstore.codec.files.control_record import DiskRecord
from blockstore.codec.messages import Extent, FragmentList, ListFragments, Placement
from blockstore.errors import Unavailable
from blockstore.ids import ChunkId, DiskId, MiB, NodeId, SessionId, VolumeId
from blockstore.runtime.interfaces import Payload, RpcResponse
from blockstore.volume.chunks.repair import UNREFERENCED_SECONDS_MAX, RepairPlanner
from blockstore.volume.chunks.table import DATA, OPEN, ChunkEntry, ChunkTable
from blockstore.volume.maintenance import disk_inventory
from blockstore.volume.maintenance.disk_inventory import DiskExaminer

VOLUME, PARENT = VolumeId(2), VolumeId(1)
CHUNK = ChunkId(VOLUME, 1, 1)
MEMBER = DiskId(1)
PLACEMENT = Placement(1, 0, (MEMBER,))


class ExaminerHarness:
    """A new owner with one client chunk on `MEMBER`. All disks are empty, and the clock stands still."""

    def __init__(self, *, n_disks: int = 1, chunk_length: int = MiB) -> None:
        self.failing = set[DiskId]()
        self.discoveries = {}
        self.now = 0.0
        self.listed = list[DiskId]()
        self.table = ChunkTable()
        self.table.open_chunk(CHUNK, ChunkEntry(PLACEMENT, MiB, DATA, SessionId(1), chunk_length))
        disks = [DiskRecord(DiskId(n), NodeId(n), 100 * MiB) for n in range(1, n_disks + 1)]
        views = SimpleNamespace(disks=lambda: disks, node=lambda _: SimpleNamespace(incarnation=1))
        context: Any = SimpleNamespace(
            services=SimpleNamespace(
                clock=SimpleNamespace(now=lambda: self.now),
                control=SimpleNamespace(
                    views=views,
                    is_live=lambda _: True,
                    n_damaged=lambda _: 0,
                    discoveries=lambda: self.discoveries,
                ),
                nodes=SimpleNamespace(address_of_disk=lambda disk: disk),
                caller=self,
            ),
            state=SimpleNamespace(volume=VOLUME, chunks=self.table),
            control_record=SimpleNamespace(current=lambda: SimpleNamespace(unconfirmed=())),
            core=SimpleNamespace(epoch=1),
            garbage=None,
        )
        checkpointer: Any = SimpleNamespace(foreign_placements=dict)
        self.repairs = RepairPlanner(VOLUME, self.table)
        self.examiner = DiskExaminer(context, self.repairs, checkpointer, self._record, lambda _: None)

    async def call(self, disk: DiskId, message: ListFragments, *_: object) -> RpcResponse:
        self.listed.append(disk)
        if disk in self.failing:
            raise Unavailable(f"Disk {disk} does not respond.")
        return RpcResponse(FragmentList((), True), Payload(memoryview(b""), lambda: None))

    async def _record(self, moved: object) -> None:
        pytest.fail(f"No fragment has moved, but {moved} was recorded.")


async def test_unverified_disk_is_retried_in_every_second_turn() -> None:
    harness = ExaminerHarness(n_disks=6)
    harness.failing = {MEMBER}
    for list_disks in harness.examiner.plan_unverified_listings():
        await list_disks()
    with pytest.raises(Unavailable):
        await harness.examiner.examine_due()
    harness.failing.clear()
    await harness.examiner.examine_due()
    assert harness.examiner.unverified == {MEMBER}
    await harness.examiner.examine_due()
    assert not harness.examiner.unverified
    assert harness.listed == [MEMBER, MEMBER, 2, MEMBER]


@pytest.mark.parametrize("is_committed", [True, False])
async def test_open_chunk_needs_a_seal_when_a_member_lacks_it_twice(is_committed: bool) -> None:
    harness = ExaminerHarness(chunk_length=OPEN)
    for _ in range(3):
        await harness.examiner.examine_due()
    assert not harness.repairs.broken, "the client's first append may still be in flight"
    if is_committed:
        harness.table.add_live([Extent(CHUNK, 0, 10, 10, 0)])
    else:
        harness.now = UNREFERENCED_SECONDS_MAX
    await harness.examiner.examine_due()
    assert harness.repairs.broken == {CHUNK}


async def test_search_for_foreign_chunks_pauses_only_after_the_last_page(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness, searched = ExaminerHarness(), list[ChunkId]()
    foreign = [ChunkId(PARENT, 1, number) for number in range(5)]
    for chunk in foreign:
        harness.table.foreign[chunk] = PLACEMENT

    async def find_fragments(_: object, page: list[ChunkId]) -> object:
        searched.extend(page)
        return [], set()

    monkeypatch.setattr(disk_inventory, "PAGE_FRAGMENTS", 2)
    monkeypatch.setattr(disk_inventory, "find_fragments", find_fragments)
    for _ in range(6):
        await harness.examiner.locate_foreign(frozenset({MEMBER}))
    assert searched == foreign


async def test_new_damage_is_examined_although_the_count_has_not_risen() -> None:
    harness = ExaminerHarness()
    await harness.examiner.examine_all_due()
    harness.discoveries = {MEMBER: 1}
    assert harness.examiner.doubtful({MEMBER: 0}) == {MEMBER}
    await harness.examiner.examine_all_due()
    assert not harness.examiner.doubtful({MEMBER: 0})
