"""Inventories are retried after failures, and rebalancing stops when disks are equally full."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import trio

from blockstore import config
from blockstore.codec.files.control_record import DiskRecord
from blockstore.codec.files.journal_record import PlacedRecord
from blockstore.codec.messages import FragmentList, Ok, Placement, RepairFragment
from blockstore.errors import Unavailable
from blockstore.ids import DiskId, MiB, NodeId, SessionId
from blockstore.placement.balance import DiskLoad
from blockstore.placement.policy import Policy
from blockstore.placement.topology import Topology, TopologyDisk
from blockstore.volume.chunks import rebalance
from blockstore.volume.chunks.pressure import SpacePressure
from blockstore.volume.chunks.repair import RepairTask
from blockstore.volume.chunks.table import DATA, ChunkEntry, ChunkTable
from blockstore.volume.maintenance import repair
from blockstore.volume.maintenance.repair import RepairDriver
from tests.unit.volume.test_repair import VOLUME, chunk, disk_states, faulty_fragments


class Owner:
    """An owner with chunks on disks 1 to 3 and a small disk 4, one disk per node.

    Nodes accept every request unless they are silent, and list no fragments.
    """

    def __init__(self, n_chunks: int) -> None:
        self.silent = set[int]()
        self.table = ChunkTable()
        self.pressure = SpacePressure()
        for number in range(1, n_chunks + 1):
            placement = Placement(2, 1, (DiskId(1), DiskId(2), DiskId(3)))
            entry = ChunkEntry(placement, 10 * MiB, DATA, SessionId(1), length=10 * MiB)
            self.table.open_chunk(chunk(number), entry)
        capacities = {1: 1_000, 2: 1_000, 3: 1_000, 4: 100}
        self.used = {DiskId(1): 600 * MiB, DiskId(2): 300 * MiB, DiskId(3): 300 * MiB, DiskId(4): 30 * MiB}
        self.disks = [TopologyDisk(DiskId(n), NodeId(n), (), size * MiB) for n, size in capacities.items()]
        views = SimpleNamespace(
            disks=lambda: self.disks, node=lambda _: SimpleNamespace(incarnation=1), policy=lambda _: None
        )
        control = SimpleNamespace(
            views=views, is_live=lambda _: True, n_damaged=lambda _: 0, used_bytes=lambda: self.used,
            discoveries=dict,
            full_disks=frozenset, event=lambda *_: None,
        )  # fmt: skip
        world = SimpleNamespace(
            clock=SimpleNamespace(now=trio.current_time), control=control, caller=self,
            nodes=SimpleNamespace(address_of_disk=lambda disk: disk), unhealthy_disks=frozenset,
            local_disks=frozenset, space=SimpleNamespace(pressure=self.pressure),
        )  # fmt: skip
        context = SimpleNamespace(
            services=world, policy=Policy.parse("ec(2,1)"), commit=self._commit,
            state=SimpleNamespace(volume=VOLUME, chunks=self.table),
            control_record=SimpleNamespace(
                current=lambda: SimpleNamespace(journal=(), unconfirmed=()), retains=lambda *_: False
            ),
            core=SimpleNamespace(
                epoch=1, journal=SimpleNamespace(chunk=None), state=SimpleNamespace(changed=0)
            ),
            garbage=SimpleNamespace(is_waiting=lambda *_: False),
        )  # fmt: skip
        checkpointer = SimpleNamespace(chunks_on_disk=lambda _: frozenset(), on_placed=lambda: None)
        self.driver = RepairDriver(context, checkpointer, lambda _: None, lambda _: None, random.Random(1))

    async def call(self, disk, message, payload, deadline):
        await trio.sleep(0.1)
        if disk in self.silent:
            raise Unavailable(f"Disk {disk} is silent.")
        answer = Ok() if isinstance(message, RepairFragment) else FragmentList((), True)
        return SimpleNamespace(message=answer, payload=SimpleNamespace(release=lambda: None))

    async def _commit(self, record: PlacedRecord) -> None:
        for fragment in record.fragments:
            self.table.set_fragment_disk(*fragment)


async def test_failed_inventory_is_retried_soon(autojump_clock) -> None:
    owner = Owner(1)
    owner.disks = [DiskRecord(DiskId(1), NodeId(1), 1_000 * MiB)]
    owner.silent = {1}
    with pytest.raises(Unavailable):
        await owner.driver._examiner.examine_due()
    assert not faulty_fragments(owner.table)
    owner.silent = set()
    await owner.driver._examiner.examine_due()
    assert faulty_fragments(owner.table) == {(chunk(1), 0)}, "it has lost all"


async def test_rebalancing_stops_at_equal_utilization(autojump_clock, nursery, monkeypatch) -> None:
    owner = Owner(20)
    monkeypatch.setattr(repair, "topology_of", lambda _: Topology(owner.disks))
    loads = {disk.disk: DiskLoad(disk, owner.used[disk.disk]) for disk in owner.disks}
    monkeypatch.setattr(repair, "find_disk_loads", lambda _: loads)
    monkeypatch.setattr(config, "DISK_RESERVE_BYTES_MIN", 0)
    for _ in range(20):
        await owner.driver._balance(nursery, disk_states(1, 2, 3, 4))
        await trio.sleep(repair.FOLLOW_UP_SECONDS / 20)  # One round, in which no new usage is reported.
    moved = [entry for _, entry in owner.table.entries() if 4 in entry.placement.disks]
    assert len(moved) == 1, "10 MiB more make it as full as the others"


async def test_two_fragments_of_a_chunk_never_move_to_one_node(autojump_clock, nursery, monkeypatch) -> None:
    owner = Owner(1)
    owner.disks[3:] = [TopologyDisk(DiskId(disk), NodeId(4), (), 1_000 * MiB) for disk in (4, 5, 6)]
    loads = {disk.disk: DiskLoad(disk, 900 * MiB if disk.disk < 4 else 0) for disk in owner.disks}
    monkeypatch.setattr(repair, "topology_of", lambda _: Topology(owner.disks))
    monkeypatch.setattr(repair, "find_disk_loads", lambda _: loads)
    monkeypatch.setattr(rebalance, "_take_share", lambda moves, *_: moves)
    for _ in range(5):
        await owner.driver._balance(nursery, disk_states(1, 2, 3, 4, 5, 6))
        await trio.sleep(1)
    [(_, entry)] = owner.table.entries()
    assert sum(disk >= 4 for disk in entry.placement.disks) == 1


@pytest.mark.parametrize(
    ("tight", "margin", "paused_until", "expected"),
    [
        ((), 1, 0, {4, 5}),
        ((4,), 1, 0, {5}),
        ((4, 5), 1, 0, {4, 5}),
        ((4,), 0, 0, {4, 5}),
        ((4,), 1, 9, {4, 5}),
    ],
)
async def test_repair_avoids_tight_disks_if_it_can_wait(
    tight, margin, paused_until, expected, monkeypatch, autojump_clock
):
    owner = Owner(1)
    owner.disks.append(TopologyDisk(5, 5, (), 1_000 * MiB))
    monkeypatch.setattr(repair, "topology_of", lambda _: Topology(owner.disks))
    owner.driver._busy[5], owner.driver._paused[5] = repair.TASKS_PER_DISK, paused_until
    owner.pressure.set_short(frozenset(tight))
    owner.pressure.states = {disk: SimpleNamespace(allowance_bytes=MiB) for disk in tight}
    task, disks = RepairTask(chunk(1), 0, 1, margin, False), {disk.disk: disk for disk in owner.disks}
    seen, free_bytes = disk_states(2, 3, 4, 5), {4: 100 * MiB, 5: 100 * MiB}
    assert {owner.driver._choose(task, seen, disks, free_bytes) for _ in range(50)} == expected
