"""Descriptions of the three kinds of volume: buckets, block devices and file trees.

`common_commands.py` and `snapshot_commands.py` build the common commands from these descriptions.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, NamedTuple, Protocol

import blockstore
from blockstore.api.internal import run_on_tree, snapshot_record_of
from blockstore.errors import Archived, InvalidRequest, NotFound, archived
from blockstore.formatting import format_size
from blockstore.trees.content.versions import is_upgraded
from blockstore_cli.timestamps import parse_snapshot_or_time, parse_times

Volume = blockstore.Bucket | blockstore.BlockDevice | blockstore.FileTree
Snapshot = blockstore.Snapshot | blockstore.DeviceSnapshot | blockstore.FileTree


class VolumeColumn(NamedTuple):
    """A column in a table of volumes."""

    heading: str
    field: str  # The key in JSON output.
    find: Callable[[blockstore.Store, blockstore.VolumeView], str | int | None]
    show: Callable[[Any], str] = str
    is_right_aligned: bool = False


class VolumeKindSpec(NamedTuple):
    """The names, help texts and store operations of one kind of volume."""

    kind: str  # The control plane's name for the kind.
    noun: str  # The command group: `blockstore NOUN`.
    label: str
    field: str  # The key in JSON output. Lists append an "s".
    example_name: str  # A volume name for examples.
    content: str  # What is deleted along with a volume.
    rollback_notice: str  # What clients experience during a rollback.
    columns: tuple[VolumeColumn, ...]
    default_stats: tuple[tuple[str, str], ...]  # The label and key of each stat shown by default.
    create: Callable[..., Volume]
    open: Callable[[blockstore.Store, str], Volume]
    views: Callable[[blockstore.Store], list[blockstore.VolumeView]]
    delete: Callable[..., None]
    snapshot_together: Callable[..., Sequence[Snapshot]]
    extra_stats: Callable[[Any], dict[str, str | int]] = lambda _: {}  # Not reported by the owner.

    @property
    def has_unique_sizes(self) -> bool:
        """Whether the unique size of a snapshot can be calculated."""
        return self.kind == "bucket"

    @property
    def size_argument(self) -> str:
        """The text " SIZE" for the usage of a block device's create command, or "" for other kinds."""
        return " SIZE" if self.kind == "block" else ""

    @property
    def heading(self) -> str:
        """The uppercase name of this kind, for table headers and metavars."""
        return self.field.upper()

    @property
    def title(self) -> str:
        """The capitalized label of this kind, for the start of a sentence."""
        return self.label.capitalize()

    def find(self, store: blockstore.Store, name: str) -> Volume | None:
        """Open the volume, or return None if its creation never finished.

        Raise NotFound if it does not exist.
        """
        try:
            return self.open(store, name)
        except InvalidRequest:
            if name not in [view.name for view in self.views(store)]:
                raise
            return None


class SnapshotAttributes(Protocol):
    """The attributes that snapshots of all kinds have."""

    @property
    def name(self) -> str: ...

    @property
    def sequence(self) -> int: ...

    @property
    def created(self) -> float: ...

    @property
    def held(self) -> bool: ...


def record_of(snapshot: Snapshot) -> SnapshotAttributes:
    """Return the object with a snapshot's attributes: a tree's record, or the snapshot itself."""
    if isinstance(snapshot, blockstore.FileTree):
        record = snapshot_record_of(snapshot)
        assert record is not None
        return record
    return snapshot


def snapshot_to_json(snapshot: Snapshot) -> dict[str, Any]:
    """Return the JSON representation of a snapshot."""
    record = record_of(snapshot)
    report = {
        "name": record.name,
        "sequence": record.sequence,
        "created": record.created,
        "held": record.held,
    }
    return report | ({"size_bytes": snapshot.size} if isinstance(snapshot, blockstore.DeviceSnapshot) else {})


class _SnapshotList:
    def __init__(self, name: str, records: Sequence[SnapshotAttributes]) -> None:
        self.name, self._records = name, records

    def snapshots(self) -> Sequence[SnapshotAttributes]:
        return self._records


def parse_volume_snapshot(kind: VolumeKindSpec, volume: Volume, text: str) -> str | datetime:
    """Parse `text` as a snapshot name or a date and time. Raise NotFound if it is neither."""
    records = [record_of(snapshot) for snapshot in volume.snapshots()]
    if text not in [snapshot.name for snapshot in records] and not parse_times(text):
        raise NotFound(f"snapshot {text!r} of {kind.label} {volume.name!r}", "snapshot", text)
    return parse_snapshot_or_time(_SnapshotList(volume.name, records), text)


def parse_source(kind: str, text: str) -> tuple[str, str]:
    """Parse `NAME@SNAPSHOT` or `NAME@WHEN` into its two parts."""
    name, _, snapshot = text.partition("@")
    if not (name and snapshot) or (":" in snapshot and not parse_times(snapshot)):
        raise InvalidRequest(
            f"{text!r} is not a snapshot. Use the form {kind}@SNAPSHOT, without a path or object name."
        )
    return name, snapshot


# --- Volume kinds


def _fetch_device_size(store: blockstore.Store, view: blockstore.VolumeView) -> int | None:
    """Return the device's size, 0 if its creation never finished, or None if its source is out of scope."""
    try:
        return store.block_device(view.name).size
    except InvalidRequest:
        return 0
    except blockstore.PermissionDenied:
        return None


def _format_device_size(n_bytes: int | None) -> str:
    """Format a result of `_fetch_device_size`."""
    if n_bytes is None:
        return "no access"
    return format_size(n_bytes) if n_bytes else "unfinished"


POLICY = VolumeColumn("POLICY", "policy", lambda _, view: view.policy)
CLONE_OF = VolumeColumn("CLONE OF", "clone_of", lambda _, view: view.clone_of)
SIZE = VolumeColumn("SIZE", "size_bytes", _fetch_device_size, _format_device_size, is_right_aligned=True)

COMMON_STATS = (
    ("data including snapshots", "live_bytes"),
    ("disk usage", "disk_bytes"),
    ("owner node", "owner"),
    ("fragments to repair", "fragments_to_repair"),
)

BUCKET = VolumeKindSpec(
    kind="bucket",
    noun="bucket",
    label="bucket",
    field="bucket",
    example_name="photos",
    content="all its objects, versions and snapshots",
    rollback_notice="The rollback is not atomic, so readers may see a mix of both states.",
    columns=(POLICY, CLONE_OF),
    default_stats=(("objects", "keys"), *COMMON_STATS),
    create=lambda store, *args, **kwargs: store.create_bucket(*args, **kwargs),
    open=lambda store, name: store.bucket(name),
    views=lambda store: store.buckets(),
    delete=lambda store, name, **kwargs: store.delete_bucket(name, **kwargs),
    snapshot_together=lambda store, names, snapshot, **kwargs: store.snapshot_buckets(
        names, snapshot, **kwargs
    ),
)
BLOCK = VolumeKindSpec(
    kind="block",
    noun="block",
    label="block device",
    field="device",
    example_name="vm1",
    content="all its snapshots",
    rollback_notice=(
        "A device that an NBD gateway is using is refused without --force. Any other client that is "
        "writing to the device loses write access."
    ),
    columns=(SIZE, POLICY, CLONE_OF),
    default_stats=(("size", "size_bytes"), *COMMON_STATS),
    create=lambda store, *args, **kwargs: store.create_block_device(*args, writable=False, **kwargs),
    open=lambda store, name: store.block_device(name),
    views=lambda store: store.block_devices(),
    delete=lambda store, name, **kwargs: store.delete_block_device(name, **kwargs),
    snapshot_together=lambda store, names, snapshot, **kwargs: store.snapshot_block_devices(
        names, snapshot, **kwargs
    ),
)
TREE = VolumeKindSpec(
    kind="tree",
    noun="fs",
    label="file tree",
    field="tree",
    example_name="home",
    content="all its files and snapshots",
    rollback_notice=(
        "Do not use the tree during the rollback, because clients would see a mix of both states."
    ),
    columns=(POLICY, CLONE_OF),
    default_stats=(("entries in root directory", "entries"), *COMMON_STATS),
    create=lambda store, *args, **kwargs: store.create_file_tree(*args, **kwargs),
    open=lambda store, name: store.file_tree(name),
    views=lambda store: store.file_trees(),
    delete=lambda store, name, **kwargs: store.delete_file_tree(name, **kwargs),
    snapshot_together=lambda store, names, snapshot, **kwargs: store.snapshot_file_trees(
        names, snapshot, **kwargs
    ),
    extra_stats=lambda tree: {
        "entries": tree.stat("/").st_size,
        "may_upgrade": not run_on_tree(tree, lambda context: is_upgraded(context.session, None)),
    },
)
KINDS = (BUCKET, BLOCK, TREE)


def open_volume(
    store: blockstore.Store, name: str, kind: VolumeKindSpec | None = None
) -> tuple[VolumeKindSpec, Volume]:
    """Open a volume and return it with its kind. If `kind` is given, refuse a volume of another kind."""
    if kind is not None:
        return kind, kind.open(store, name)
    try:
        return BUCKET, store.bucket(name)
    except Archived as error:
        raise archived("volume", name) from error
    except NotFound as error:
        raise NotFound(f"volume {name!r}", "volume", name) from error
    except InvalidRequest:
        for other in (TREE, BLOCK):
            if name in [view.name for view in other.views(store)]:
                return other, other.open(store, name)
        raise
