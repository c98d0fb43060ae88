"""Quotas and expiry rules in `backup restore` and `backup rebuild`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from blockstore.api.blocking import Store
from blockstore.backup.histories import VersionFile
from blockstore.backup.restore.plan import RestoreCounts
from blockstore.backup.volume import BackupVolume
from blockstore.backup.volume_settings import (
    fetch_quota,
    is_restored_disabled,
    replace_quota,
    restore_volume_setting,
)
from blockstore.errors import BlockStoreError, PermissionDenied, PreconditionFailed
from blockstore_cli.output import print_notice


def restore_volume_settings(volume: BackupVolume, selected: VersionFile) -> dict[str, BlockStoreError]:
    """Give a volume the settings of a backup version, and return the errors of those that were refused."""
    name, errors = volume.view.name, dict[str, BlockStoreError]()
    for setting, value in selected.version.volume_settings.items():
        try:
            restore_volume_setting(volume, setting, value)
        except BlockStoreError as error:
            print_notice(f"The {setting} setting of {name} was not restored: {error}")
            errors[setting] = error
            continue
        if is_restored_disabled(setting):
            print_notice(
                f"The expiry rules of {name} were restored but are disabled, so that they cannot delete "
                f"restored objects. Review them with `blockstore bucket rules {name}`, then add --confirm."
            )
    return errors


@contextmanager
def lift_quota_if_needed(store: Store, volume: BackupVolume, planned: RestoreCounts) -> Iterator[None]:
    """Remove the volume's quota for the duration of a restore that it could stop.

    Only the role `admin` may do so. For other roles, the quota applies to a restore as to any other write.
    """
    name, is_tree = volume.view.name, volume.view.kind == "tree"
    quota = fetch_quota(volume)
    if quota is None:
        yield
        return
    usage = (store.file_tree(name) if is_tree else store.bucket(name)).usage()
    limits = {
        "bytes": (usage.quota_bytes, usage.bytes + planned.n_bytes),
        "objects": (usage.quota_objects, usage.objects + planned.added),
    }
    if all(limit is None or peak <= limit for limit, peak in limits.values()):
        yield
        return
    try:
        replace_quota(volume, quota, None)
    except PermissionDenied:
        print_notice(
            f"The restore may exceed the quota of {name}. With the role admin, it ignores the quota."
        )
        is_lifted = False
    else:
        options = " ".join(f"--{unit} {limit}" for unit, (limit, _) in limits.items() if limit is not None)
        print_notice(
            f"The quota of {name} is lifted until the restore ends. If this command cannot put it back, run: "
            f"blockstore {'fs' if is_tree else 'bucket'} set-quota {name} {options}"
        )
        is_lifted = True
    try:
        yield
    finally:
        if is_lifted:
            try:
                replace_quota(volume, None, quota)
            except PreconditionFailed:
                print_notice(f"{name} keeps the quota that was set during the restore.")
