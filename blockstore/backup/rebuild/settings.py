"""The part of `backup rebuild` that restores S3 settings, versioning, quotas and expiry rules."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field

from blockstore.api.internal import bridge_of
from blockstore.backup.histories import VersionFile
from blockstore.backup.restore.settings import Notify, restore_versioning, restore_volume_settings
from blockstore.backup.restore.target import RestoreTarget
from blockstore.backup.volume import BackupVolume
from blockstore.backup.volume_settings import is_restored_disabled
from blockstore.codec.messages import VERSIONING_SETTING
from blockstore.errors import BlockStoreError


@dataclass(slots=True)
class RestoredSettings:
    """The names of the settings that need the operator's attention, by volume."""

    disabled: dict[str, list[str]] = field(default_factory=dict)
    failed: dict[str, list[str]] = field(default_factory=dict)
    unconfirmed: list[str] = field(default_factory=list)  # the buckets with restored expiry rules
    exit_code: int = 0  # that of the last failure


def restore_settings(
    store: RestoreTarget, versions: Mapping[str, VersionFile], notify: Notify
) -> RestoredSettings:
    """Restore the settings of the volumes that exist. Those that can publish or delete data are disabled."""
    result = RestoredSettings()
    for view in store.buckets():
        settings = versions[view.name].version.settings if view.name in versions else ()
        for setting in settings:
            try:
                is_disabled = BackupVolume(bridge_of(store), view).restore_setting(setting)
            except BlockStoreError as error:
                notify(f"The {setting.name} setting of {view.name} was not restored: {error}")
                result.failed.setdefault(view.name, []).append(setting.name)
                result.exit_code = error.exit_code
                continue
            if is_disabled:
                notify(_describe_disabled(view.name, setting.name, setting.value))
                result.disabled.setdefault(view.name, []).append(setting.name)
    for view in (*store.buckets(), *store.file_trees()):
        if view.name not in versions:
            continue
        volume, version = BackupVolume(bridge_of(store), view), versions[view.name].version
        errors = restore_volume_settings(volume, versions[view.name], notify)
        if (failure := restore_versioning(volume, versions[view.name], notify)) is not None:
            errors[VERSIONING_SETTING] = failure
        for name, refusal in errors.items():
            result.failed.setdefault(view.name, []).append(name)
            result.exit_code = refusal.exit_code
        if any(map(is_restored_disabled, version.volume_settings.keys() - errors.keys())):
            result.unconfirmed.append(view.name)
    return result


def _describe_disabled(bucket: str, name: str, value: str) -> str:
    label, option = (
        ("policy", f"--policy {shlex.quote(value)}") if name == "policy" else ("ACL", "--acl public-read")
    )
    return (
        f"The {label} of {bucket} was restored but is disabled, so it makes nothing public. To enable it, "
        "put it again through a gateway that runs with --allow-public-policies: "
        f"aws s3api put-bucket-{name} --bucket {bucket} {option}"
    )
