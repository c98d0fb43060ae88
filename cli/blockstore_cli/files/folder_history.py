"""The versions of a bucket's folder, derived from the differences between consecutive snapshots."""

from __future__ import annotations

from dataclasses import dataclass

import blockstore


@dataclass(slots=True)
class FolderVersion:
    """The state of a folder in consecutive snapshots. `n_missing` of its objects do not exist now."""

    n_objects: int = 0
    n_bytes: int = 0
    n_missing: int = 0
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
        version = FolderVersion(versions[-1].n_objects, versions[-1].n_bytes, versions[-1].n_missing)
        has_changes = False
        for change in bucket.diff(snapshot.name, newer, prefix=prefix):
            old, new, has_changes = change.old, change.new, True
            growth = (old is not None) - (new is not None)
            version.n_objects += growth
            version.n_bytes += (old.size if old else 0) - (new.size if new else 0)
            if not exists_now.setdefault(change.name, new is not None):
                version.n_missing += growth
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
