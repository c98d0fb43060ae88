"""Rebalance planning: which fragments of a volume move, and which disks may receive them.

The module performs no I/O. All owners plan independently, so each moves only its volume's share of a disk's
excess. A round moves fragments from disks above the cluster's mean utilization to disks below it. If the
failure domains allow no such move, as with three replicas on three unequal nodes, each disk is instead evened
out with the emptiest one that its fragments can reach.

Each move is checked again when it starts, against the current usage and the chunk's current disks.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import islice

from blockstore.codec.messages import Placement
from blockstore.config import CHUNK_BYTES_MAX
from blockstore.ids import ChunkId, DiskId, NodeId
from blockstore.placement.balance import (
    SPREAD_MAX,
    DiskLoad,
    evens_out,
    is_uneven,
    keeps_spread,
    mean_utilization,
)
from blockstore.placement.topology import TopologyDisk
from blockstore.volume.chunks.entry import JOURNAL, RUN, ChunkEntry
from blockstore.volume.chunks.indexes import ChunkGroup, interleave_chunks
from blockstore.volume.chunks.repair import RepairTask
from blockstore.volume.chunks.table import ChunkTable

REBALANCE_TASKS_MAX = 1_000
"""Limit for the fragments that one round examines, and thus for its moves."""
RUN_SHARE_MIN = 1 / 64
"""The fraction of a full chunk from which a chunk of the index always moves."""


@dataclass(frozen=True, slots=True)
class Move:
    """A fragment that is to leave its disk for one that is below `utilization`."""

    task: RepairTask
    n_bytes: int
    utilization: float


class RebalanceRound:
    """The moves of one volume that were planned from one view of the disks."""

    def __init__(
        self,
        table: ChunkTable,
        disks: Mapping[DiskId, TopologyDisk],
        loads: Mapping[DiskId, DiskLoad],
        local_disks: Collection[DiskId],
        rng: random.Random,
        changed: int = 0,
    ) -> None:
        """Plan the round. Replicas on `local_disks` stay on their node, because the owner reads them.

        `changed` is the sequence of the last change of a key.
        """
        self._changed = changed
        self.moves: list[Move] = []
        self.sources = frozenset[DiskId]()
        """The disks that some fragment can leave. A small volume can still draw no move in this round."""
        self._table, self._loads, self._local_disks = table, loads, local_disks
        self._moved: Counter[DiskId] = Counter()
        """The bytes that this round has added to each disk, or removed from it if negative."""
        self._emptiest_first = sorted(
            (load for load in loads.values() if not load.is_full), key=lambda load: load.utilization
        )
        if self._emptiest_first and is_uneven(loads.values()):
            self._plan(disks, rng)

    @property
    def is_possible(self) -> bool:
        return bool(self.sources)

    def _plan(self, disks: Mapping[DiskId, TopologyDisk], rng: random.Random) -> None:
        """Choose the volume's share of each disk's excess among the fragments that can move."""
        groups = self._groups_by_source()
        mean = mean_utilization(self._loads.values())
        to_mean, to_nearest = dict[DiskId, list[Move]](), dict[DiskId, list[Move]]()
        for disk, on_disk in groups.items():
            source, n_max = self._loads[disk], max(1, REBALANCE_TASKS_MAX // len(groups))
            drawn = list(islice(interleave_chunks(rng.sample(on_disk, min(len(on_disk), n_max))), n_max))
            rng.shuffle(drawn)
            for chunk, _ in drawn:
                if (found := self._find_move(chunk, source, disks)) is None:
                    continue
                move, target = found
                to_nearest.setdefault(disk, []).append(move)
                if min(source.excess(mean), -target.excess(mean)) >= move.n_bytes / 2:
                    to_mean.setdefault(disk, []).append(replace(move, utilization=mean))
        self.sources = frozenset(to_nearest)
        for disk, moves in (to_mean or to_nearest).items():
            volume_bytes = sum(group.length_bytes for group in groups[disk])
            self.moves += _take_share(moves, self._loads[disk], volume_bytes, rng)
        rng.shuffle(self.moves)

    def _groups_by_source(self) -> dict[DiskId, list[ChunkGroup]]:
        """Return the volume's groups on each disk that is clearly fuller than the emptiest one."""
        threshold = self._emptiest_first[0].utilization + SPREAD_MAX
        sources = {disk for disk, load in self._loads.items() if load.utilization > threshold}
        groups: dict[DiskId, list[ChunkGroup]] = {}
        for group in self._table.groups.values():
            for disk in group.placement.disks:
                if disk in sources:
                    groups.setdefault(disk, []).append(group)
        return groups

    def _find_move(
        self, chunk: ChunkId, source: DiskLoad, disks: Mapping[DiskId, TopologyDisk]
    ) -> tuple[Move, DiskLoad] | None:
        """Return the move of a fragment to the emptiest disk that can take it, and that disk, or None."""
        entry, disk = self._table.find(chunk), source.disk_info.disk
        assert entry is not None
        if entry.opened >= self._changed and _may_result_from_moves(entry):
            return None
        for target in self._reachable(entry.placement, source, disks):
            if source.utilization - target.utilization <= SPREAD_MAX:
                break
            if evens_out(source, target, entry.length):
                task = RepairTask(chunk, entry.placement.disks.index(disk), disk, entry.placement.m, True)
                return Move(task, entry.length, mean_utilization((source, target))), target
        return None

    def _reachable(
        self, placement: Placement, source: DiskLoad, disks: Mapping[DiskId, TopologyDisk]
    ) -> Iterator[DiskLoad]:
        """Yield the emptier disks that the failure domains allow for a fragment, the emptiest first."""
        disk_info = source.disk_info
        others = [disks[disk] for disk in placement.disks if disk != disk_info.disk and disk in disks]
        stays_local = placement.k == 1 and disk_info.disk in self._local_disks
        allowed: dict[NodeId, bool] = {disk_info.node: True}
        for target in self._emptiest_first:
            if target.utilization >= source.utilization:
                return
            node = target.disk_info.node
            if node not in allowed:
                allowed[node] = not stays_local and keeps_spread(disk_info, target.disk_info, others)
            if allowed[node] and target.disk_info.disk not in placement.disks:
                yield target

    def find_targets(
        self, move: Move, disks: Mapping[DiskId, TopologyDisk], loads: Mapping[DiskId, DiskLoad]
    ) -> dict[DiskId, int]:
        """Return the disks that may receive the fragment now, and the bytes that each still lacks.

        `loads` is the current usage, which includes the moves of other volumes. No other fragment of the
        chunk may be moving, because the two moves could end in one failure domain.
        """
        task = move.task
        entry = self._table.find(task.chunk)
        if entry is None or entry.placement.disks[task.shard_index] != task.disk or task.disk not in loads:
            return {}
        source = replace(loads[task.disk], used=min(loads[task.disk].used, self._expected_bytes(task.disk)))
        targets: dict[DiskId, int] = {}
        for planned in self._reachable(entry.placement, source, disks):
            disk = planned.disk_info.disk
            if disk not in loads:
                continue
            target = replace(loads[disk], used=max(loads[disk].used, self._expected_bytes(disk)))
            missing_bytes = -target.excess(move.utilization)
            if missing_bytes >= move.n_bytes / 2 and evens_out(source, target, move.n_bytes):
                targets[disk] = max(1, round(missing_bytes))
        return targets

    def on_started(self, move: Move, target: DiskId) -> None:
        """Count a move that has started. The reported usage shows it only later."""
        self._moved[move.task.disk] -= move.n_bytes
        self._moved[target] += move.n_bytes

    def _expected_bytes(self, disk: DiskId) -> int:
        return self._loads[disk].used + self._moved[disk]


def plan_round(
    table: ChunkTable,
    disks: Mapping[DiskId, TopologyDisk],
    loads: Mapping[DiskId, DiskLoad],
    local_disks: Collection[DiskId],
    rng: random.Random,
    changed: int = 0,
) -> RebalanceRound:
    """Plan a round for each disk class, and return the one with the most moves. No move leaves its class."""
    by_class: dict[str, dict[DiskId, DiskLoad]] = {"": {}}
    for disk, load in loads.items():
        by_class.setdefault(load.disk_info.disk_class, {})[disk] = load
    rounds = (
        RebalanceRound(table, disks, members, local_disks, rng, changed) for members in by_class.values()
    )
    return max(rounds, key=lambda planned: (len(planned.moves), planned.is_possible))


def _may_result_from_moves(entry: ChunkEntry) -> bool:
    """Return True for a chunk that recording a move can create, so that moving it might never end."""
    if entry.purpose == JOURNAL:
        return entry.live_bytes <= 0
    return entry.purpose == RUN and entry.length < RUN_SHARE_MIN * CHUNK_BYTES_MAX


def _take_share(moves: list[Move], source: DiskLoad, volume_bytes: int, rng: random.Random) -> Iterator[Move]:
    """Yield the first moves, up to the volume's share of the disk's excess."""
    share, taken_bytes = min(1.0, volume_bytes / max(source.used, 1)), 0
    for move in moves:
        # Round randomly, so that small volumes also move some.
        if rng.random() * move.n_bytes >= source.excess(move.utilization) * share - taken_bytes:
            return
        taken_bytes += move.n_bytes
        yield move
