"""Cluster-wide invariants on leaders, leases, sealed fragments, free space and queue bounds.

This module is pure: `monitor.py` supplies the observations. Journals are checked by `cores/invariants.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from blockstore.ids import ChunkId, DiskId, VolumeId

ReportViolation = Callable[[str], None]

FULL_SECONDS_MAX = 3.0
"""Time for all nodes to learn that a disk has free space again, allowing for lost heartbeats."""


class ClusterInvariants:
    def __init__(self, accuse: ReportViolation) -> None:
        self.n_sealed = self.n_repaired = 0
        self._accuse = accuse
        self._leaders: dict[int, str] = {}
        self._servers: dict[tuple[VolumeId, int], object] = {}
        self._sealed: dict[tuple[DiskId, ChunkId], tuple[int, int]] = {}
        self._full_since: dict[VolumeId, float] = {}

    @property
    def n_terms(self) -> int:
        return len(self._leaders)

    @property
    def n_epochs(self) -> int:
        return len(self._servers)

    # --- Leaders and owners

    def see_leader(self, term: int, node_name: str) -> None:
        """Check that a Raft term has only one leader."""
        first = self._leaders.setdefault(term, node_name)
        if first != node_name:
            self._accuse(f"{first} and {node_name} both lead control in term {term}")

    def see_holders(self, holders: Iterable[tuple[VolumeId, str]]) -> None:
        """Check that at most one node holds a lease on each volume."""
        alone: dict[VolumeId, str] = {}
        for volume, node_name in holders:
            first = alone.setdefault(volume, node_name)
            if first != node_name:
                self._accuse(f"{first} and {node_name} both have a lease for volume {volume}")

    def see_server(self, volume: VolumeId, epoch: int, run: object, where: str) -> None:
        """Check that only one owner instance serves each epoch of a volume."""
        if self._servers.setdefault((volume, epoch), run) is not run:
            self._accuse(f"a second owner, on {where}, serves volume {volume} in epoch {epoch}")

    # --- Chunk contents

    def knows_sealed(self, disk: DiskId, chunk: ChunkId, length: int) -> bool:
        recorded = self._sealed.get((disk, chunk))
        return recorded is not None and recorded[0] == length

    def see_sealed(self, disk: DiskId, chunk: ChunkId, length: int, crc: int) -> None:
        """Check that a sealed fragment keeps its length and checksum."""
        now = (length, crc)
        before = self._sealed.get((disk, chunk))
        if before is None:
            self._sealed[disk, chunk] = now
            self.n_sealed += 1
        elif before != now:
            self._accuse(f"the sealed fragment of {chunk} on disk {disk} was {before} and is {now}")

    def on_damaged(self, disk: DiskId, chunk: ChunkId) -> None:
        """Forget the recorded checksum of a fragment whose file an injected fault has changed."""
        self._sealed.pop((disk, chunk), None)

    def on_repaired(self, disk: DiskId, chunk: ChunkId) -> None:
        """Forget the recorded checksum of a fragment that repair has rebuilt."""
        if self._sealed.pop((disk, chunk), None) is not None:
            self.n_repaired += 1

    # --- space

    def see_space(self, volume: VolumeId, now: float, *, says_full: bool, is_short: bool) -> None:
        """Check that a volume stops reporting no space soon after enough disks have some."""
        if not says_full or is_short:
            self._full_since.pop(volume, None)
        elif now - self._full_since.setdefault(volume, now) > FULL_SECONDS_MAX:
            self._accuse(f"volume {volume} says that there is no space, and there is")
            self._full_since[volume] = now

    # --- Queues

    def see_queue(self, what: str, where: str, now: int, most: int) -> None:
        if now > most:
            self._accuse(f"the {what} queue of {where} holds {now}, its bound is {most}")
