"""The guard of a versioned bucket, which restrains the requests that do not pass through its owner.

The owner commits the guard before it journals the setting, and every transaction that the guard can refuse
relies on its key (invariant 19). This module performs no I/O.
"""

from __future__ import annotations

from blockstore.codec.files.control_record import GuardRecord, Transaction, VolumeRecord
from blockstore.codec.messages import GUARD_LOCKED, GUARD_VERSIONED, NO_GUARD
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, guard_key, volume_key
from blockstore.errors import PreconditionFailed, object_locked
from blockstore.ids import RequestId, VolumeId


def change_guard(views: Views, volume: VolumeId, guard: int, request: RequestId) -> Transaction:
    """Build the owner's change of the guard. It conflicts if the volume is gone or has another owner."""
    draft = TransactionBuilder(views)
    draft.rely_on(volume_key(volume))
    draft.rely_on(guard_key(volume))
    if guard == NO_GUARD:
        draft.delete(guard_key(volume))
    else:
        draft.put(guard_key(volume), GuardRecord(volume, guard))
    return draft.finish(request)


def inherit_guard(draft: TransactionBuilder, views: Views, parent: VolumeId, clone: VolumeId) -> None:
    """Guard a new clone, which inherits its parent's versions but no lock."""
    if views.guard(parent) != NO_GUARD:
        draft.put(guard_key(clone), GuardRecord(clone, GUARD_VERSIONED))


def remove_guard(draft: TransactionBuilder, views: Views, volume: VolumeRecord, overrides: int) -> None:
    """Delete the guard together with its volume, or raise if it is stronger than `overrides`."""
    guard = _rely_on_guard(draft, views, volume)
    if guard > max(overrides, GUARD_VERSIONED):
        raise object_locked(
            f"Bucket {volume.name!r} has Object Lock. Delete its versions first. An administrator can "
            "instead run `blockstore bucket delete --even-locked`."
        )
    if guard > overrides:
        raise PreconditionFailed(
            f"Bucket {volume.name!r} keeps object versions, which this operation would destroy. To delete "
            "the bucket with all of them, use `blockstore bucket delete` of release 0.4.0 or later."
        )
    if guard != NO_GUARD:
        draft.delete(guard_key(volume.volume))


def check_policy_unlocked(draft: TransactionBuilder, views: Views, volume: VolumeRecord) -> None:
    """Refuse a change of policy that could leave locked versions on one disk. A clone's may be shared."""
    for record in (volume, *map(views.volume, sorted(views.clones_of(volume.volume)))):
        if record is not None and _rely_on_guard(draft, views, record) == GUARD_LOCKED:
            raise object_locked(
                f"Bucket {record.name!r} has Object Lock, so only the role admin can change the storage "
                f"policy of {volume.name!r}."
            )


def _rely_on_guard(draft: TransactionBuilder, views: Views, volume: VolumeRecord) -> int:
    draft.rely_on(guard_key(volume.volume))
    return views.guard(volume.volume)
