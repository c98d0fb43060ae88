"""Retention of deleted volumes whose chunks are still needed by clones.

A deleted parent remains a volume with an owner and a policy, so its chunks are repaired, moved and verified
as usual. It gets a kind and a name that no client can specify, and its owner discards its index
(`volume/maintenance/deleted_parent.py`). It is removed permanently once no clone needs it.

This is compatible with older releases, which retain its chunks like those of any other volume.
"""

from __future__ import annotations

from msgspec.structs import replace

from blockstore.codec.files.control_record import (
    DELETED,
    DeletedVolumeRecord,
    NameRecord,
    Transaction,
    VolumeRecord,
)
from blockstore.codec.messages import NO_GUARD, SETTING_NAMES
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import (
    Views,
    audit_mark_key,
    backup_key,
    bucket_setting_key,
    clone_key,
    counter_key,
    delete_logging_key,
    deleted_key,
    deliveries_key,
    expiry_key,
    floor_key,
    mirror_key,
    name_key,
    schedule_key,
    settings_base_key,
    volume_key,
)
from blockstore.control.transactions.guards import remove_guard
from blockstore.control.transactions.pairings import keep_unpaired
from blockstore.ids import RequestId, VolumeId


def is_deleted_parent(record: VolumeRecord) -> bool:
    """Return True if the volume was deleted and is retained only for its clones."""
    return record.kind == DELETED


def retain_deleted_parent(
    draft: TransactionBuilder, views: Views, volume: VolumeRecord, overrides: int = NO_GUARD
) -> None:
    """Turn a volume into a deleted parent and free its name immediately.

    The new epoch stops the current owner, and the next owner discards the contents. If the volume is itself a
    clone, it then needs no bases, so it is marked for flattening.
    """
    name = f"{volume.name}#{volume.volume}"
    remove_guard(draft, views, volume, overrides)
    draft.delete(name_key(volume.name))
    draft.put(name_key(name), NameRecord(volume.volume))
    draft.put(volume_key(volume.volume), replace(volume, name=name, kind=DELETED, epoch=volume.epoch + 1))
    _delete_schedule_records(draft, views, volume.volume)
    _delete_settings(draft, volume)
    keep_unpaired(draft, views, volume.volume)
    clone = views.clone(volume.volume)
    if clone is not None:
        draft.put(clone_key(volume.volume), replace(clone, flatten=True))


def remove_deleted_parent(views: Views, *, volume: VolumeId, request: RequestId) -> Transaction | None:
    """Build a transaction that removes a deleted parent. Return None if it is still needed or gone.

    The transaction conflicts if any volume was created in the meantime, because that may be a clone of a
    clone.
    """
    record = views.volume(volume)
    if record is None or not is_deleted_parent(record) or volume in views.bases():
        return None
    draft = TransactionBuilder(views)
    draft.rely_on(volume_key(volume))
    draft.rely_on(counter_key("volume"))
    drop_volume(draft, views, record)
    return draft.finish(request)


def drop_volume(
    draft: TransactionBuilder, views: Views, volume: VolumeRecord, overrides: int = NO_GUARD
) -> None:
    """Replace the volume's records with a tombstone, which lets nodes reclaim its space."""
    remove_guard(draft, views, volume, overrides)
    draft.delete(name_key(volume.name))
    draft.delete(volume_key(volume.volume))
    draft.delete(floor_key(volume.volume))  # Also one that this replica has not seen yet.
    if views.clone(volume.volume) is not None:
        draft.delete(clone_key(volume.volume))
    _delete_schedule_records(draft, views, volume.volume)
    _delete_settings(draft, volume)
    keep_unpaired(draft, views, volume.volume)
    draft.put(deleted_key(volume.volume), DeletedVolumeRecord(volume.volume, volume.name))


def _delete_settings(draft: TransactionBuilder, volume: VolumeRecord) -> None:
    """Delete every setting of a volume, including those that this replica has not seen yet."""
    draft.delete(mirror_key(volume.volume))
    if volume.kind in ("bucket", "tree"):
        draft.delete(expiry_key(volume.volume))
    for name in SETTING_NAMES if volume.kind == "bucket" else ():
        draft.delete(bucket_setting_key(volume.volume, name))


def _delete_schedule_records(draft: TransactionBuilder, views: Views, volume: VolumeId) -> None:
    """Add the deletion of a volume's snapshot schedule, backup record and audit state to the transaction."""
    if views.schedule(volume) is not None:
        draft.delete(schedule_key(volume))
    if views.backup(volume) is not None:
        draft.delete(backup_key(volume))
    for key in (
        audit_mark_key(volume),
        deliveries_key(volume),
        delete_logging_key(volume),
        settings_base_key(volume),
    ):
        if views.modified(key):
            draft.delete(key)
