"""Quotas, expiry rules and versioning in `backup restore` and `backup rebuild`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from blockstore.backup.histories import VersionFile
from blockstore.backup.versioning import LOCKED, SUSPENDED, start_versioning
from blockstore.backup.volume import BackupVolume
from blockstore.backup.volume_settings import (
    QUOTA,
    RULES,
    fetch_quota,
    is_restored_disabled,
    restore_volume_setting,
)
from blockstore.errors import BlockStoreError, QuotaExceeded

Notify = Callable[[str], None]
"""Receives a notice for the operator."""


def restore_volume_settings(
    volume: BackupVolume, selected: VersionFile, notify: Notify, only: str | None = None
) -> dict[str, BlockStoreError]:
    """Give a volume the settings of a backup version, or `only` one. Return the errors by setting."""
    name, errors = volume.view.name, dict[str, BlockStoreError]()
    for setting, value in selected.version.volume_settings.items():
        if only not in (None, setting):
            continue
        try:
            restore_volume_setting(volume, setting, value)
        except BlockStoreError as error:
            notify(f"The {setting} setting of {name} was not restored: {error}")
            errors[setting] = error
            continue
        if is_restored_disabled(setting):
            notify(
                f"The expiry rules of {name} were restored but are disabled, so that they cannot delete "
                f"restored objects. Review them with `blockstore bucket rules {name}`, then add --confirm."
            )
    return errors


def restore_rules(volume: BackupVolume, selected: VersionFile, notify: Notify) -> None:
    """Give a new bucket its disabled rules. They precede the data, so an interruption cannot lose them."""
    restore_volume_settings(volume, selected, notify, RULES)


def restore_versioning(volume: BackupVolume, selected: VersionFile, notify: Notify) -> BlockStoreError | None:
    """Give an unversioned bucket the backup's versioning, but no lock. Return the error if that fails."""
    name, state = volume.view.name, selected.version.versioning
    try:
        if not state or not volume.run(lambda session: start_versioning(session, state)):
            return None
    except BlockStoreError as error:
        notify(f"The versioning setting of {name} was not restored: {error}")
        return error
    notify(
        f"Versioning of {name} is {'suspended' if state == SUSPENDED else 'enabled'}. It gets only the "
        "current objects, with new version IDs."
        + " `backup restore --history` restores all versions into a new bucket."
        * bool(selected.version.companion)
    )
    if state == LOCKED:
        notify(f"Object Lock was not restored. To enable it again, run `blockstore bucket lock {name}`.")
    return None


def restore_quota(volume: BackupVolume, selected: VersionFile, notify: Notify, *, is_new: bool) -> None:
    """Give a new volume its quota, after its data, which may exceed it. An existing volume keeps its own.

    A resumed restore finds an existing volume, so a quota that is missing there is reported.
    """
    if is_new:
        restore_volume_settings(volume, selected, notify, QUOTA)
    elif QUOTA in selected.version.volume_settings and fetch_quota(volume) is None:
        notify(
            f"The backup has a quota, but {volume.view.name} already existed and has none. To set one, run "
            f"`{_format_quota_command(volume, 'bytes')}`."
        )


@contextmanager
def explain_quota_error(volume: BackupVolume, safety_snapshot: str) -> Iterator[None]:
    """Add to a quota error how to finish the restore, and where the previous state is."""
    try:
        yield
    except QuotaExceeded as error:
        command = _format_quota_command(volume, str(error.fields[2]))
        error.next_step = (
            f"The restore is incomplete. Raise the quota with `{command}`, which needs the role admin, and "
            "run the restore again."
        )
        if safety_snapshot:
            error.next_step += f" The previous state is saved in snapshot @{safety_snapshot}."
        raise


def _format_quota_command(volume: BackupVolume, unit: str) -> str:
    noun = "fs" if volume.view.kind == "tree" else "bucket"
    return f"blockstore {noun} set-quota {volume.view.name} --{unit} {'SIZE' if unit == 'bytes' else 'COUNT'}"
