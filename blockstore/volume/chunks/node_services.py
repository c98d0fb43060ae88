"""The services that a node provides to the volume owners that run on it."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Container
from typing import Protocol

import msgspec

from blockstore.chunk.client import ChunkReader, NodeTable
from blockstore.codec.files.control_record import LimitRecord
from blockstore.codec.messages import RetainedSpace
from blockstore.codec.scope import matches
from blockstore.control.capacities import count_sharing
from blockstore.control.health.impairments import evicted_disks
from blockstore.control.health.retention_advice import advise_deletions, has_snapshots
from blockstore.control.service import ControlPlane
from blockstore.control.state.scopes import may_mention
from blockstore.errors import BlockStoreError, limit_exceeded
from blockstore.ids import ChunkId, DiskId, NodeId, VolumeId
from blockstore.runtime.interfaces import Caller, Clock, Network
from blockstore.volume.chunks.flatten_admission import DiskHeadroom, FlattenQueue
from blockstore.volume.chunks.floors_driver import FloorRecorder
from blockstore.volume.chunks.parity_pace import ParityPace
from blockstore.volume.chunks.pressure_driver import SpaceCoordinator
from blockstore.volume.lsm.block_cache import BlockCache
from blockstore.volume.memory.budget_driver import NodeMemory

OnRead = Callable[[bytes | BlockStoreError], None]


class LocalReader(Protocol):
    """Direct read access to the fragments on this node's disks."""

    def read(self, disk: DiskId, chunk: ChunkId, offset: int, length: int, on_done: OnRead) -> None:
        """Pass the verified bytes or an error to `on_done`, possibly before this method returns."""
        ...

    def read_matching_now(
        self, disk: DiskId, chunk: ChunkId, offset: int, length: int, crc: int
    ) -> bytes | None:
        """Return the bytes if they are available without blocking and match `crc`, otherwise None."""
        ...

    def peek(self, disk: DiskId, chunk: ChunkId, offset: int, length: int) -> bytes | None:
        """Return unverified bytes from the page cache, or None. This may run outside the loop."""
        ...

    def read_unchecked_now(self, disk: DiskId, chunk: ChunkId, offset: int, length: int) -> memoryview | None:
        """Return unverified bytes if they are available without blocking, otherwise None.

        The caller must verify them and fall back to `read` on a mismatch.
        """
        ...

    def free_bytes(self) -> dict[DiskId, int]:
        """Return the free space of each disk, including the effect of other programs."""
        ...


class OwnerServices(msgspec.Struct, frozen=True):
    me: NodeId
    clock: Clock
    rng: random.Random
    control: ControlPlane
    network: Network
    caller: Caller
    nodes: NodeTable
    reader: ChunkReader
    local: LocalReader
    blocks: BlockCache
    """The block cache whose capacity all volumes of the node share."""
    memory: NodeMemory
    """The memory budget that all volumes of the node share."""
    floors: FloorRecorder
    space: SpaceCoordinator
    may_be_mounted: Callable[[VolumeId], bool]
    flatten_queue: FlattenQueue = msgspec.field(default_factory=FlattenQueue)
    """The queue of this node's clones that wait to be flattened."""
    retained: dict[VolumeId, tuple[RetainedSpace, ...]] = msgspec.field(
        default_factory=dict[VolumeId, tuple[RetainedSpace, ...]]
    )
    """What the snapshots and clones of each volume kept when it was last scanned."""
    reached_limits: list[LimitRecord] = msgspec.field(default_factory=list[LimitRecord])
    """The limits whose volumes must not grow. The volume host keeps this list current."""
    parity_pace: ParityPace = msgspec.field(default_factory=ParityPace)
    is_embedded: bool = False
    """Whether the node is an embedded store, whose disks cannot return while it is open."""
    is_read_only: bool = False

    def local_disks(self) -> frozenset[DiskId]:
        """Return the IDs of this node's disks."""
        return frozenset(disk.disk for disk in self.control.views.disks_of(self.me))

    def live_disks(self) -> frozenset[DiskId]:
        """Return the disks of live nodes that may receive new chunks.

        A lost disk whose node is back is included, because the control plane is about to reactivate it.
        """
        control = self.control
        return frozenset(
            disk.disk
            for disk in control.views.disks()
            if disk.state in ("active", "lost") and control.may_live(disk.node) and not disk.missing
        )

    def disk_headroom(self, disk_class: str) -> tuple[DiskHeadroom, ...]:
        """Return the space on the live disks of a class that accept new chunks."""
        headroom, writable = self.headroom_by_disk(), self.live_disks() - self.full_disks()
        return tuple(
            headroom[disk.disk]
            for disk in self.control.views.disks()
            if disk.disk in writable and disk.disk_class == disk_class
        )

    def headroom_by_disk(self) -> dict[DiskId, DiskHeadroom]:
        """Return the space on every disk.

        The figures are current for local disks and as last reported for remote ones. Garbage that this node
        has heard of counts as free.
        """
        used, local_free = self.control.used_bytes(), self.local.free_bytes()
        file_systems = {disk.disk: disk.file_system for disk in self.control.views.disks_of(self.me)}
        n_sharing = count_sharing(self.control.views, file_systems)
        local_free = {disk: free // n_sharing.get(disk, 1) for disk, free in local_free.items()}
        garbage = Counter(used) - Counter(self.control.live_bytes())
        return {
            disk.disk: DiskHeadroom(
                disk.capacity,
                local_free.get(disk.disk, disk.capacity - used.get(disk.disk, 0)) + garbage[disk.disk],
            )
            for disk in self.control.views.disks()
        }

    def reported_free_bytes(self) -> dict[DiskId, int]:
        """Return the free space of the disks of live nodes, as they last reported it."""
        used, disks = self.control.used_bytes(), self.control.views.disks()
        return {
            disk.disk: disk.capacity - used[disk.disk]
            for disk in disks
            if disk.disk in used and disk.capacity > 0
        }

    def active_disks(self) -> frozenset[DiskId]:
        """Return the active disks, whether or not their nodes are responsive."""
        return frozenset(disk.disk for disk in self.control.views.disks() if disk.state == "active")

    def suspect_disks(self) -> frozenset[DiskId]:
        """Return the disks that have had an I/O error since their node started, or that are evicted."""
        return self.control.suspect_disks() | evicted_disks(self.control.views)

    def slow_disks(self) -> frozenset[DiskId]:
        """Return the disks that are much slower than most, or whose node was evicted for not serving them."""
        return self.control.slow_disks() | evicted_disks(self.control.views)

    def unhealthy_disks(self) -> frozenset[DiskId]:
        """Return the suspect and slow disks, which are avoided if there are enough others."""
        return self.suspect_disks() | self.slow_disks()

    def lacks_inodes(self) -> bool:
        """Return True if all full disks are full because their file systems have no free inodes."""
        spaces = filter(None, (report.space for report in self.control.heartbeats.all_reports()))
        affected = {disk for space in spaces for disk in space.without_inodes}
        return bool(affected) and self.full_disks() <= affected

    def advise_own_deletions(self, volume: VolumeId, snapshots: Container[str]) -> str:
        """Return which of the volume's `snapshots` and clones would free the most space, or ""."""
        views = self.control.views
        return advise_deletions(
            choice
            for choice in self.retained.get(volume, ())
            if has_snapshots(choice, snapshots)
            and all(may_mention(views, clone, to_users_of=choice.volume) for clone in choice.clones)
        )

    def find_headroom(self, volume: VolumeId) -> int | None:
        """Return the bytes that the volume's clients may buffer, or None if no limit is near."""
        views = self.control.views
        record = views.volume(volume)
        own = (limit for limit in views.limits() if record and matches(limit.pattern, record.name))
        return min((limit.headroom for limit in own if limit.headroom is not None), default=None)

    def check_limits(self, volume: VolumeId) -> None:
        """Raise `LimitExceeded` if the volume must not grow."""
        for limit in self.reached_limits:
            record = self.control.views.volume(volume)
            if record is not None and limit.n_bytes is not None and matches(limit.pattern, record.name):
                raise limit_exceeded(limit.pattern, "bytes", limit.n_bytes)

    def must_shrink(self, volume: VolumeId) -> bool:
        """Return True if a limit on the volume leaves no room for what undo keeps."""
        views = self.control.views
        record = views.volume(volume)
        crowded = (limit for limit in views.limits() if limit.is_crowded or limit.is_reached)
        return record is not None and any(matches(limit.pattern, record.name) for limit in crowded)

    def full_disks(self) -> frozenset[DiskId]:
        """Return the disks that accept only the writes needed to delete data."""
        return self.control.full_disks()
