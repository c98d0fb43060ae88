"""Companions: the backups that hold the object versions of a bucket. This module does no I/O.

A companion is a second backup of the same snapshot, under a name that earlier releases take for an archive's.
They therefore keep and verify its files, but do not rebuild it. Users see only the backup that refers to it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Container, Iterable, Sequence

from blockstore.backup.archive.names import ID_BYTES, make_backup_name
from blockstore.backup.histories import VersionFile
from blockstore.codec.files.backup_file import VersionRecord


def companion_name(bucket: str) -> str:
    return make_backup_name(f"history-{bucket}", hashlib.sha256(bucket.encode()).digest()[:ID_BYTES])


def volume_name(version: VersionRecord) -> str:
    """Return the name by which users know the volume of a backup or companion."""
    return version.companion_of or version.name


def without_companions(files: Iterable[VersionFile]) -> list[VersionFile]:
    return [file for file in files if not file.version.companion_of]


def find_needed_companions(files: Iterable[VersionFile], dropped: Container[str]) -> set[str]:
    """Return the paths of the companions and snapshots that the remaining backups refer to."""
    backups = (file for file in without_companions(files) if file.path not in dropped)
    return {path for file in backups for path in file.version.dependents}


def find_unneeded_companions(
    files: Sequence[VersionFile], dropped: Collection[str], protected: Container[str]
) -> set[str]:
    """Return the companions to drop with the backups `dropped`.

    A run publishes the companion first. One that no backup refers to stays while it is `protected`.
    """
    referenced = find_needed_companions(files, ())
    candidates = {
        path
        for path, version in files
        if version.companion_of and version.until is None and (path in referenced or path not in protected)
    }
    return candidates - find_needed_companions(files, set(dropped))
