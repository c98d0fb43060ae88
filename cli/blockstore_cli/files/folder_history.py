"""The versions of a bucket's folder, derived from the differences between consecutive snapshots."""

from __future__ import annotations

from dataclasses import dataclass

import blockstore
from blockstore.formatting import format_count, format_size


@dataclass(slots=True)
class MissingData:
    """What a snapshot has and the current state lacks. With `is_truncated`, the counts are lower bounds."""

    snapshot: str
    n_names: int = 0
    n_bytes: int = 0
    is_truncated: bool = False

    def describe(self) -> str:
        bound = "at least " if self.is_truncated else ""
        return f"{bound}{format_count(self.n_names, 'item')}, {format_size(self.n_bytes)}"

    def to_json(self) -> dict[str, int]:
        counts = {"missing": self.n_names, "missing_bytes": self.n_bytes}
        return counts | {"missing_truncated": True} if self.is_truncated else counts


@dataclass(slots=True)
class FolderVersion:
    """The state of a folder in consecutive snapshots. `n_missing` of its objects do not exist now."""

    n_objects: int = 0
    n_bytes: int = 0
    n_missing: int = 0
    missing_bytes: int = 0
    is_current: bool = False
    n_snapshots: int = 0
    first_snapshot: str = ""
    last_snapshot: str = ""
    first_taken: float = 0.0


def fetch_folder_history(bucket: blockstore.Bucket, prefix: str) -> list[FolderVersion]:
    """Return the folder's versions, newest first, or an empty list if it has never had an object."""
    versions = [FolderVersion(*_count_objects(bucket, prefix), is_current=True)]
    exists_now: dict[str, bool] = {}  # Holds only the names that have changed.
    newer: str | None = None
    for snapshot in reversed(bucket.snapshots()):
        later = versions[-1]
        version = FolderVersion(later.n_objects, later.n_bytes, later.n_missing, later.missing_bytes)
        has_changes = False
        for change in bucket.diff(snapshot.name, newer, prefix=prefix):
            old, new, has_changes = change.old, change.new, True
            growth = (old is not None) - (new is not None)
            growth_bytes = (old.size if old else 0) - (new.size if new else 0)
            version.n_objects += growth
            version.n_bytes += growth_bytes
            if not exists_now.setdefault(change.name, new is not None):
                version.n_missing += growth
                version.missing_bytes += growth_bytes
        if has_changes:
            if newer is None:  # The current state may have changed since it was counted.
                version.n_objects, version.n_bytes = _count_objects(snapshot, prefix)
            versions.append(version)
        oldest = versions[-1]
        oldest.n_snapshots += 1
        oldest.first_snapshot, oldest.first_taken = snapshot.name, snapshot.created
        oldest.last_snapshot = oldest.last_snapshot or snapshot.name
        newer = snapshot.name
    return versions if versions[-1].n_objects else versions[:-1]


def _count_objects(state: blockstore.Bucket | blockstore.Snapshot, prefix: str) -> tuple[int, int]:
    """Return the number and total size of the objects with this prefix."""
    n_objects = n_bytes = 0
    for info in state.list(prefix=prefix):
        n_objects, n_bytes = n_objects + 1, n_bytes + info.size
    return n_objects, n_bytes
