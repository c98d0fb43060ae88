"""Control plane transactions for the S3 settings of buckets. This module performs no I/O.

A setting is keyed by the bucket's ID, which is never reused, so neither a clone nor a later bucket of the
same name inherits it. No setting outlives its bucket: a change compares the bucket's name record, and the
deletion of a bucket removes every setting's key unconditionally (`deleted_parents.py`).
"""

from __future__ import annotations

from blockstore.codec.access_blocks import find_conflicting_setting
from blockstore.codec.files.control_record import (
    BucketSettingRecord,
    Transaction,
    decode_record,
    encode_record,
)
from blockstore.codec.messages import (
    ACCESS_SETTINGS,
    EDITABLE_SETTINGS,
    RESTRICTING_SETTINGS,
    SETTING_BYTES_MAX,
    SETTING_NAMES,
    BucketSettings,
    BucketSettingView,
    SetBucketSetting,
)
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, bucket_setting_key, name_key
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import VolumeId
from blockstore.runtime.interfaces import Peer
from blockstore.runtime.roles import check_role

TOTAL_BYTES_MAX = 32 * 1_024 * 1_024
"""The limit for the settings of all buckets. Concurrent changes can each exceed it by one value."""
_EXCLUSIVE_SETTINGS = (*ACCESS_SETTINGS, *RESTRICTING_SETTINGS)


def check_may_change(peer: Peer, name: str) -> None:
    """Raise an error unless `name` is a setting that the peer's role may change."""
    if name not in SETTING_NAMES:
        raise InvalidRequest(f"{name[:64]!r} is not a bucket setting. Use {', '.join(SETTING_NAMES)}.")
    if name not in EDITABLE_SETTINGS:
        check_role(peer, f"changing a bucket's {name} setting", ("write", "admin"))


def get_settings(views: Views, bucket: str, volume: VolumeId) -> BucketSettings:
    """Return a bucket's settings. Raise NotFound if the bucket was deleted."""
    _check_bucket(views, bucket, volume)
    settings = []
    for name in SETTING_NAMES:
        # `Views` would keep the decoded record after its deletion.
        if (item := views.state.find(bucket_setting_key(volume, name))) is not None:
            record = decode_record(item.value, BucketSettingRecord, item.key)
            settings.append(BucketSettingView(name, record.value, record.is_disabled))
    return BucketSettings(views.revision, tuple(settings))


def set_setting(views: Views, message: SetBucketSetting) -> Transaction | None:
    """Build a transaction that replaces or deletes a setting. Return None if nothing changes."""
    _check_bucket(views, message.bucket, message.volume)
    key = bucket_setting_key(message.volume, message.name)
    existing = views.state.find(key)
    draft = TransactionBuilder(views)
    draft.rely_on(name_key(message.bucket))
    if message.value is None:
        if existing is None:
            return None
        draft.delete(key)
        return draft.finish(message.request)
    if (n_bytes := len(message.value.encode())) > SETTING_BYTES_MAX:
        raise InvalidRequest(
            f"The {message.name} setting of bucket {message.bucket!r} takes {n_bytes:,} bytes, but the limit "
            f"is {SETTING_BYTES_MAX:,}. Shorten it."
        )
    record = BucketSettingRecord(message.volume, message.name, message.value, message.is_disabled)
    encoded, previous = encode_record(record), b"" if existing is None else existing.value
    if encoded == previous:
        return None
    growth = len(encoded) - len(previous)
    if growth > 0 and views.cached(_total_bytes, ("setting/",)) + growth > TOTAL_BYTES_MAX:
        raise InvalidRequest(
            f"The settings of all buckets can take at most {TOTAL_BYTES_MAX:,} bytes. Delete or shorten "
            "other settings first."
        )
    if message.name in _EXCLUSIVE_SETTINGS and not message.is_disabled:
        _exclude_conflicts(draft, views, message.bucket, record)
    draft.put(key, record)
    return draft.finish(message.request)


def _exclude_conflicts(
    draft: TransactionBuilder, views: Views, bucket: str, record: BucketSettingRecord
) -> None:
    """Refuse to combine public access with a setting that forbids it, also if both are set concurrently."""
    for name in _EXCLUSIVE_SETTINGS:
        draft.rely_on(bucket_setting_key(record.volume, name))
    settings = get_settings(views, bucket, record.volume).settings
    enabled = {setting.name: setting.value for setting in settings if not setting.is_disabled}
    if other := find_conflicting_setting(record.name, record.value, enabled):
        remedy = {"acl": "Set the ACL to private", "policy": "Delete the policy"}.get(other)
        raise InvalidRequest(
            f"Bucket {bucket!r} is public, which this {record.name} setting would forbid. {remedy} first."
            if remedy
            else f"The {other} setting of bucket {bucket!r} forbids a public {record.name}. Change it first."
        )


def _check_bucket(views: Views, bucket: str, volume: VolumeId) -> None:
    record = views.volume(volume)
    if record is None or (record.kind, record.name) != ("bucket", bucket):
        raise NotFound(f"bucket {bucket[:64]!r}", "bucket", bucket[:64])


def _total_bytes(views: Views) -> int:
    return sum(len(item.value) for _, item in views.state.prefixed("setting/"))
