"""Rounds of rebalancing, planned by independent owners, end with even disks and then stop."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Sequence

import pytest

from blockstore.codec.messages import Placement
from blockstore.ids import DiskId, MiB, NodeId, SessionId
from blockstore.placement.balance import SPREAD_MAX, DiskLoad
from blockstore.placement.topology import TopologyDisk
from blockstore.volume.chunks.rebalance import RebalanceRound
from blockstore.volume.chunks.table import DATA, ChunkEntry, ChunkTable
from tests.unit.volume.test_repair import chunk

FRAGMENT_BYTES = 10 * MiB
N_CHUNKS = 96
"""This many fragments fill a disk of 1,000 MiB."""


class Cluster:
    """Disks, given as node and MiB, and volumes whose chunks all start on the first three disks."""

    def __init__(
        self, disks: Sequence[tuple[int, int]], n_volumes: int = 1, k: int = 1, machines: str = ""
    ) -> None:
        self.disks = {
            DiskId(number): TopologyDisk(
                DiskId(number), NodeId(node), (), size * MiB, machine=machines[node - 1 : node]
            )
            for number, (node, size) in enumerate(disks, 1)
        }
        self.tables, self.rng, self.n_moves = [ChunkTable() for _ in range(n_volumes)], random.Random(1), 0
        for number in range(N_CHUNKS):
            placement = Placement(k, 3 - k, tuple(self.disks)[:3])
            entry = ChunkEntry(placement, 64 * MiB, DATA, SessionId(1), length=FRAGMENT_BYTES)
            self.tables[number % n_volumes].open_chunk(chunk(number), entry)

    def placements(self) -> list[tuple[DiskId, ...]]:
        return [entry.placement.disks for table in self.tables for _, entry in table.entries()]

    def loads(self) -> dict[DiskId, DiskLoad]:
        counts = Counter(disk for disks in self.placements() for disk in disks)
        used = {disk: counts[disk] * FRAGMENT_BYTES for disk in self.disks}
        return {
            disk: DiskLoad(disk_info, used[disk], is_full=disk_info.capacity - used[disk] < 80 * MiB)
            for disk, disk_info in self.disks.items()
        }

    def spread(self, *disks: int) -> float:
        shares = [load.utilization for disk, load in self.loads().items() if not disks or disk in disks]
        return max(shares) - min(shares)

    def plan(self, local_disks: Collection[int] = ()) -> list[RebalanceRound]:
        loads, local = self.loads(), set(map(DiskId, local_disks))
        return [RebalanceRound(table, self.disks, loads, local, self.rng) for table in self.tables]

    def rebalance(self, local_disks: Collection[int] = ()) -> None:
        """Run rounds until no move is possible. Within a round, no owner sees the moves of the others."""
        for _ in range(40):
            loads, rounds = self.loads(), self.plan(local_disks)
            if not any(planned.is_possible for planned in rounds):
                assert not any(planned.moves for planned in rounds)
                return
            for table, planned in zip(self.tables, rounds, strict=True):
                for move in planned.moves:
                    if targets := planned.find_targets(move, self.disks, loads):
                        (target,) = self.rng.choices(list(targets), list(targets.values()))
                        planned.on_started(move, target)
                        table.set_fragment_disk(move.task.chunk, move.task.shard_index, target)
                        self.n_moves += 1
        pytest.fail("Rebalancing does not end.")


FULL = ((1, 1_000), (2, 1_000), (3, 1_000))


@pytest.mark.parametrize("n_volumes", [1, N_CHUNKS])
@pytest.mark.parametrize(
    "added",
    [FULL, ((1, 500), (1, 2_500), (2, 3_000), (3, 3_000)), ((4, 1_000),), ((4, 1_000), (5, 500), (6, 1_500))],
    ids=["disks", "unequal disks", "node", "nodes"],
)
def test_full_cluster_evens_out(added: tuple[tuple[int, int], ...], n_volumes: int) -> None:
    cluster = Cluster((*FULL, *added), n_volumes, k=2)
    cluster.rebalance()
    assert cluster.spread() <= SPREAD_MAX + 0.001
    assert all(len({cluster.disks[disk].node for disk in disks}) == 3 for disks in cluster.placements())
    n_needed = sum(disk > 3 for disks in cluster.placements() for disk in disks)
    assert cluster.n_moves <= n_needed * (1.1 if n_volumes == 1 else 1.5)


@pytest.mark.parametrize("n_volumes", [1, N_CHUNKS])
def test_unequal_nodes_even_out_their_own_disks(n_volumes: int) -> None:
    cluster = Cluster((*FULL, (1, 500), (2, 1_000), (3, 9_000)), n_volumes)
    cluster.rebalance()
    assert max(cluster.spread(1, 4), cluster.spread(2, 5), cluster.spread(3, 6)) <= SPREAD_MAX + 0.001


def test_other_nodes_even_out_when_a_huge_node_holds_every_chunk() -> None:
    cluster = Cluster((*FULL, (4, 50_000)))
    cluster.rebalance()
    assert all(4 in disks for disks in cluster.placements())
    assert cluster.spread(1, 2, 3) <= SPREAD_MAX + 0.001


def test_fragments_stay_on_separate_machines() -> None:
    cluster = Cluster((*FULL, (4, 1_000), (5, 1_000)), machines="abcaa")
    cluster.rebalance()
    assert cluster.spread(1, 4, 5) <= SPREAD_MAX + 0.001
    assert all(len({cluster.disks[disk].machine for disk in disks}) == 3 for disks in cluster.placements())


def test_local_replicas_move_only_within_the_owners_node() -> None:
    cluster = Cluster((*FULL, (1, 1_000), (4, 1_000)))
    cluster.rebalance(local_disks=(1, 4))
    assert all(disks[0] in (1, 4) for disks in cluster.placements())
    assert cluster.spread(1, 4) <= SPREAD_MAX + 0.001


@pytest.mark.parametrize("n_volumes", [2, N_CHUNKS])
def test_volumes_together_move_only_the_excess(n_volumes: int) -> None:
    cluster = Cluster((*FULL, *FULL), n_volumes)
    assert sum(len(planned.moves) for planned in cluster.plan()) == pytest.approx(3 * N_CHUNKS / 2, rel=0.2)


def test_move_is_dropped_once_other_volumes_have_filled_the_target() -> None:
    cluster = Cluster((*FULL, (1, 1_000)))
    (planned,), loads = cluster.plan(), cluster.loads()
    assert planned.find_targets(planned.moves[0], cluster.disks, loads).keys() == {4}
    loads[DiskId(4)] = DiskLoad(cluster.disks[DiskId(4)], 800 * MiB)
    assert not planned.find_targets(planned.moves[0], cluster.disks, loads)


@pytest.mark.parametrize(
    ("purpose", "length", "live_bytes", "moves"),
    [("journal", 400, 0, False), ("journal", 400, 100, True), ("run", 400, 0, False), ("run", MiB, 0, True)],
)
def test_rebalancing_does_not_chase_its_own_records(purpose, length, live_bytes, moves) -> None:
    cluster = Cluster(((1, 1_100), (2, 2_000), (3, 2_000)), k=2)
    entry = ChunkEntry(Placement(1, 1, (1, 2)), 64 * MiB, purpose, SessionId(1), length, live_bytes)
    cluster.tables[0].open_chunk(chunk(N_CHUNKS), entry)
    assert cluster.plan()[0].is_possible == moves
    assert RebalanceRound(cluster.tables[0], cluster.disks, cluster.loads(), (), cluster.rng, 1).is_possible
