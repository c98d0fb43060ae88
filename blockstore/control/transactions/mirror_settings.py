"""Control plane transactions that copy the settings of a mirrored volume. This module performs no I/O.

The base is keyed by the volume's ID. It survives `mirror remove`, and is deleted with the volume.
"""

from __future__ import annotations

import hashlib

from blockstore.codec.files.control_record import SettingsBaseRecord, Transaction, VolumeRecord
from blockstore.codec.messages import (
    EXPIRY_SETTING,
    QUOTA_SETTING,
    ChangeExpiry,
    ChangeMirrorSettings,
    MirroredSetting,
    MirrorSettings,
    SetBucketSetting,
    SetSchedule,
    SettingsBase,
)
from blockstore.codec.mirrored_settings import (
    MIRRORED_SETTINGS,
    SCHEDULE_SETTING,
    digest_setting,
    join_schedule,
    split_schedule,
)
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, bucket_setting_key, name_key, settings_base_key
from blockstore.control.transactions import bucket_settings, expiry_records, snapshot_schedules
from blockstore.control.transactions.deleted_parents import is_deleted_parent
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed
from blockstore.ids import RequestId, VolumeId


def find_settings(views: Views, volume: VolumeId) -> MirrorSettings:
    """Return a volume's base, its schedule and its S3 settings."""
    record, stored = _find_volume(views, volume), views.settings_base(volume)
    settings = []
    if (schedule := views.schedule(volume)) is not None:
        settings.append(join_schedule(schedule.keep, schedule.zone, schedule.minute))
    if record.kind == "bucket":
        for view in bucket_settings.get_settings(views, record.name, volume).settings:
            settings.append(MirroredSetting(view.name, view.value.encode(), view.is_disabled))
    base = SettingsBase() if stored is None else stored.base
    return MirrorSettings(base, views.modified(settings_base_key(volume)), tuple(settings))


def change_settings(views: Views, message: ChangeMirrorSettings, now: float) -> Transaction:
    """Build the transaction that stores a base together with one setting."""
    volume, current = _find_volume(views, message.volume), find_settings(views, message.volume)
    setting, base = message.setting, message.base
    names = {*base.differing, *(name for name, _ in base.digests), *([setting.name] if setting else [])}
    if not names.issubset(MIRRORED_SETTINGS):
        raise InvalidRequest(f"Only these settings are mirrored: {', '.join(MIRRORED_SETTINGS)}.")
    if current.revision != message.revision:
        raise PreconditionFailed(f"Another copier has changed the settings of {volume.name!r}.")
    draft = TransactionBuilder(views)
    draft.rely_on(name_key(volume.name))
    draft.put(settings_base_key(volume.volume), SettingsBaseRecord(volume.volume, base))
    if setting is not None and setting.name == EXPIRY_SETTING:
        action = "forget" if setting.value is None else "suspend" if setting.is_disabled else "confirm"
        change = ChangeExpiry(
            volume.volume, action, message.request, hashlib.sha256(setting.value or b"").digest()
        )
        draft.include(expiry_records.change_record(views, change, now))
    elif setting is not None and setting.name != QUOTA_SETTING:
        digests = {existing.name: digest_setting(existing) for existing in current.settings}
        if digests.get(setting.name, b"") != message.expected:
            raise PreconditionFailed(f"Another client has changed the {setting.name} of {volume.name!r}.")
        try:
            _replace(draft, views, volume, setting, message.request, now)
        except ValueError as error:
            raise InvalidRequest(f"Cannot copy the {setting.name} of {volume.name!r}: {error}") from None
    return draft.finish(message.request)


def _replace(
    draft: TransactionBuilder,
    views: Views,
    volume: VolumeRecord,
    setting: MirroredSetting,
    request: RequestId,
    now: float,
) -> None:
    if setting.name == SCHEDULE_SETTING:
        schedule = ("", "", 0) if setting.value is None else split_schedule(setting.value)
        draft.include(
            snapshot_schedules.set_schedule(views, SetSchedule(volume.name, *schedule, request), now)
        )
        return
    text = None if setting.value is None else setting.value.decode()
    change = SetBucketSetting(volume.name, volume.volume, setting.name, text, request, setting.is_disabled)
    draft.rely_on(bucket_setting_key(volume.volume, setting.name))
    draft.include(bucket_settings.set_setting(views, change))


def _find_volume(views: Views, volume: VolumeId) -> VolumeRecord:
    record = views.volume(volume)
    if record is None or is_deleted_parent(record):
        raise NotFound(f"volume with ID {volume}", "volume", str(volume))
    return record
