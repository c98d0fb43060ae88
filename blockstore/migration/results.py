"""The values that `Store.migrate` returns."""

from __future__ import annotations

from dataclasses import dataclass

from blockstore.codec.messages import CredentialView
from blockstore.public import public


@public("blockstore")
@dataclass(frozen=True)
class MigratedVolume:
    """What one run of a migration did with a volume.

    Attributes:
        name: The volume's name in both stores.
        kind: `"bucket"`, `"block"` or `"tree"`.
        state: `"copying"` while the source is writable, `"finishing"` while neither side is, and `"moved"`
            once the target is. In a dry run, `"new"` if the volume has no copy yet.
        policy: The storage policy at the target. In a dry run, the one that a new volume would get.
        n_keys: The number of keys that this run wrote or deleted.
        n_bytes: The bytes of values that this run sent.
        was_clone: The source is a clone, and its copy shares no data with the parent's.
        scheduled_snapshots: The snapshots that a schedule took, which stay behind because they are not held.
        n_unfinished_uploads: The number of unfinished uploads, which stay behind.
        kept_snapshots: The named snapshots that only the target had when this run handed over.
        omitted_snapshots: Those that only the source had, such as the state that an earlier move back kept.
        size_bytes: In a dry run, the source's logical size with versions, but without snapshots and holes.
            It is None if the source has not counted it in time.
    """

    name: str
    kind: str
    state: str
    policy: str
    n_keys: int
    n_bytes: int
    was_clone: bool
    scheduled_snapshots: tuple[str, ...]
    n_unfinished_uploads: int
    kept_snapshots: tuple[str, ...]
    omitted_snapshots: tuple[str, ...]
    size_bytes: int | None = None


@public("blockstore")
@dataclass(frozen=True)
class Migration:
    """The result of one run of a migration.

    Attributes:
        volumes: The volumes, sorted by name.
        access_keys: The source's valid access keys for these volumes whose names the target lacks.
        archives: The names of the source's archived volumes, which stay in their repositories.
        backup_schedules: The repositories to which only the source makes scheduled backups.
    """

    volumes: tuple[MigratedVolume, ...]
    access_keys: tuple[CredentialView, ...]
    archives: tuple[str, ...]
    backup_schedules: tuple[str, ...]
