"""Messages about whole disks: their removal (feature level 5), and their space when it is short (level 7).

`messages.py` states the rules for all messages and re-exports these.
"""

from __future__ import annotations

from blockstore.codec.wire.general_messages import Request, WireStruct
from blockstore.ids import ChunkId, DiskId, NodeId, VolumeId
from blockstore.public import public


@public("blockstore")
class DiskRemoval(WireStruct, frozen=True, tag=191):
    """The state of a disk, and what its removal involves.

    Attributes:
        node: The node ID.
        disk: The disk ID.
        directory: The disk's directory on the node's machine. Empty if the node no longer knows it.
        state: `"active"`, `"missing"`, `"removing"` or `"removed"`. The node has closed all files of a
            removed disk.
        used_bytes: The bytes that are still on the disk. 0 for a missing disk.
        last_copies: The volumes and clones that lose data if this missing or failing disk is given up, as
            descriptions such as `"Bucket 'photos'"`.
        unknown: The volumes and clones for which that is not known, because no node serves them now.
    """

    node: NodeId
    disk: DiskId
    directory: str
    state: str
    used_bytes: int = 0
    last_copies: tuple[str, ...] = ()
    unknown: tuple[str, ...] = ()


class RemoveDisk(Request[DiskRemoval], frozen=True, tag=190):
    """An idempotent request about one of the receiving node's disks, named by its ID or its directory.

    The action "remove" drains the disk or gives it up, and "keep" cancels a drain. "plan" runs the checks
    of "remove" without changing anything, and "find" only reports the state. Fails with
    LastCopy if data would be lost.
    """

    action: str
    disk: DiskId  # 0 if `directory` names the disk.
    directory: str = ""
    accept_loss: bool = False


class DiskDependents(WireStruct, frozen=True, tag=193):
    """The volumes that a node serves, split by whether they would lose data with a disk."""

    members: int  # A digest of the cluster's disks, on which the answer is based.
    independent: tuple[VolumeId, ...]
    dependent: tuple[VolumeId, ...]
    n_leaving: int  # The fragments that have yet to move off the disk.


class FetchDiskDependents(Request[DiskDependents], frozen=True, tag=192):
    """A node's request for the volumes of the receiving node that depend on a disk."""

    disk: DiskId


class FetchNodeDependents(Request[DiskDependents], frozen=True, tag=195):
    """The same request for all disks of several nodes together, at feature level 6."""

    nodes: tuple[NodeId, ...]


class SpaceOffer(WireStruct, frozen=True):
    """What the owners on one node can do for a disk. It replaces their previous offer."""

    disk: DiskId
    can_reclaim: bool = False
    is_writing: bool = False  # Their clients need a share of the headroom.
    lease: int = 0  # The number of the pass that requests or holds the workspace, or 0.
    cost: float = 0.0  # The pass with the lowest cost gets the workspace.
    victims: tuple[ChunkId, ...] = ()
    progress: float = 0.0  # The fraction of the victims' live bytes that the pass has copied.
    can_rebalance: bool = False  # They can move fragments to an emptier disk.


class SpaceState(WireStruct, frozen=True):
    """The space of a disk. The victims of a running pass count as free in proportion to its progress."""

    disk: DiskId
    allowance_bytes: int  # What the requesting node may admit until its next exchange.
    free_bytes: int  # What a pass can write without the reserve. It may be negative.
    reserve_bytes: int  # What it can write in addition, in small chunks.
    is_full: bool = False
    needs_reclaiming: bool = False
    expects_reclaiming: bool = False
    lease: int = 0  # The number of the requesting node's pass if it holds the workspace, or 0.


class SpaceStates(WireStruct, frozen=True, tag=273):
    states: tuple[SpaceState, ...]  # Disks that the node does not have are omitted.


class ExchangeSpace(Request[SpaceStates], frozen=True, tag=272):
    """An idempotent request that makes offers for disks and asks for their space.

    It goes only to nodes whose heartbeats list short disks.
    """

    node: NodeId
    offers: tuple[SpaceOffer, ...]


class OwnedSpace(WireStruct, frozen=True):
    """The bytes that the volumes of one node have on a disk. `DiskUsage` explains the fields."""

    disk: DiskId
    live_bytes: int = 0
    retained_bytes: int = 0
    reclaimable_bytes: int = 0
    bucket_bytes: int = 0  # The part of the live and retained bytes that belongs to buckets.


@public("blockstore")
class RetainedSpace(WireStruct, frozen=True):
    """An estimate of the space that deleting some snapshots and clones of one volume would free.

    Attributes:
        volume: The volume's name. A deleted volume that clones still need is called `NAME#ID`.
        disk_class: The class of its storage policy, or `"default"`.
        freed_bytes: The freed space, including replicas and parity. It omits what the clones have written.
        n_snapshots: The number of consecutive snapshots to delete.
        first_snapshot: The oldest of them, or `""`.
        last_snapshot: The newest of them, or `""`.
        is_held: True if one of them is held.
        n_clones: The number of clones to delete.
        clones: The names of up to three of them.
    """

    volume: str
    disk_class: str
    freed_bytes: int
    n_snapshots: int = 0
    first_snapshot: str = ""
    last_snapshot: str = ""
    is_held: bool = False
    n_clones: int = 0
    clones: tuple[str, ...] = ()

    @property
    def n_deletions(self) -> int:
        """The number of snapshots and clones to delete."""
        return self.n_snapshots + self.n_clones


@public("blockstore")
class RetentionReport(WireStruct, frozen=True, tag=293):
    """The snapshots and clones whose deletion would free the most space.

    Attributes:
        choices: For each disk class, up to five single snapshots or clones and five groups, the largest
            first. A group can include the space of a smaller choice.
        is_complete: False if some volumes have not been measured.
    """

    choices: tuple[RetainedSpace, ...]
    is_complete: bool


class FetchRetention(Request[RetentionReport], frozen=True, tag=292):
    """A request to measure the snapshots and clones of the receiving node's volumes."""


class LimitUsage(WireStruct, frozen=True):
    """What the volumes of one node contribute to a limit."""

    pattern: str
    n_bytes: int
    n_volumes: int  # The number of matching volumes that have been measured.
    undo_bytes: int = 0  # What undoable commands keep besides.


@public("blockstore")
class LimitView(WireStruct, frozen=True):
    """A limit on all volumes whose names match a pattern, and their usage.

    Attributes:
        pattern: A volume name, or a prefix followed by `*`.
        limit_bytes: The limit on `used_bytes`, or None.
        limit_volumes: The limit on `used_volumes`, or None.
        used_bytes: An estimate of the current data, versions, snapshots and indexes, and of what only the
            matching clones keep. Replicas and parity do not count.
        used_volumes: The number of matching buckets, block devices and file trees, including clones.
        is_reached: True while writes that add data are refused.
        is_complete: False if `used_bytes` omits volumes that have not been measured.
    """

    pattern: str
    limit_bytes: int | None
    limit_volumes: int | None
    used_bytes: int
    used_volumes: int
    is_reached: bool
    is_complete: bool


class SpaceReport(WireStruct, frozen=True):
    """A node's contribution to `DiskUsage`."""

    owned: tuple[OwnedSpace, ...] = ()
    n_volumes: int = 0  # The number of volumes that `owned` covers.
    file_system_bytes: tuple[tuple[DiskId, int], ...] = ()  # For the node's own disks. 0 if unknown.
    is_slowed: bool = False  # Writes to its volumes have recently waited for reclaiming.
    # The remaining fields are empty below level 8.
    retained: tuple[RetainedSpace, ...] = ()  # The best deletions, while space is scarce.
    without_inodes: tuple[DiskId, ...] = ()  # The node's disks whose file system cannot create files.
    flatten_waits: tuple[tuple[VolumeId, int], ...] = ()  # Clones, and the bytes that flattening lacks.
    limits: tuple[LimitUsage, ...] = ()


@public("blockstore")
class DiskUsage(WireStruct, frozen=True):
    """An estimate of what the space of a disk is used for, including replicas and parity.

    Attributes:
        disk: The disk ID.
        disk_class: The name of its class, or `"default"`.
        live_bytes: The current data of all volumes, including object versions.
        retained_bytes: The data that only snapshots and clones keep.
        reclaimable_bytes: Overwritten and deleted data, which is reclaimed when writes need the space.
        overhead_bytes: The rest of the used space, such as indexes, puts in progress and preallocated space.
        reserved_bytes: The free space that is reserved for deletes and for reclaiming.
        headroom_bytes: The remaining free space.
        external_bytes: What other programs and the file system itself use. It is not part of the capacity.
        usable_bytes: The usable share, below which `live_bytes + retained_bytes` should stay.
        is_complete: False if some volumes have not been measured. Their bytes count as overhead.
    """

    disk: DiskId
    disk_class: str
    live_bytes: int
    retained_bytes: int
    reclaimable_bytes: int
    overhead_bytes: int
    reserved_bytes: int
    headroom_bytes: int
    external_bytes: int
    usable_bytes: int
    is_complete: bool
