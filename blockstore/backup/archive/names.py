"""The names under which archives are stored in a repository. This module does no I/O.

Each archive has a name of its own, so its versions never become the newest backup of a volume.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from blockstore.codec.messages import SnapshotRecord
from blockstore.expiry.undo_log import is_undo_snapshot
from blockstore.mirroring.copying.snapshots import is_named

_BACKUP_NAME = re.compile(r".+\.archive-[0-9a-f]{16}")

ID_BYTES = 8
_STEM_CHARS_MAX = 38
"""With the suffix, this gives the 63 characters that a volume name may have."""


def make_backup_name(volume: str, random_id: bytes) -> str:
    """Return the name of a new archive's versions. The snapshot of the volume's last state has it too."""
    return f"{volume[:_STEM_CHARS_MAX]}.archive-{random_id.hex()}"


def is_archive_name(name: str) -> bool:
    """Return True if the backup versions with this name belong to an archive."""
    return _BACKUP_NAME.fullmatch(name) is not None


def select_named(snapshots: Iterable[SnapshotRecord]) -> list[SnapshotRecord]:
    """Return the snapshots that users took, and held scheduled ones. The others are not archived."""
    return [
        snapshot
        for snapshot in snapshots
        if is_named(snapshot) and not is_undo_snapshot(snapshot.name) and not is_archive_name(snapshot.name)
    ]
