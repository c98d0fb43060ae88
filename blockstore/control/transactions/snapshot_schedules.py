"""Control plane transactions for snapshot schedules.

This module performs no I/O. Volume owners take the snapshots (`volume/maintenance/scheduled_snapshots.py`).
"""

from __future__ import annotations

from blockstore.codec.files.control_record import ScheduleRecord, Transaction
from blockstore.codec.messages import ScheduleView, SetSchedule
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, name_key, schedule_key
from blockstore.control.transactions.deleted_parents import is_deleted_parent
from blockstore.errors import NotFound
from blockstore.schedules.slots import parse_schedule


def set_schedule(views: Views, message: SetSchedule, now: float) -> Transaction | None:
    """Build a transaction that sets or removes a snapshot schedule. Return None if nothing changes."""
    volume = views.volume_by_name(message.name)
    if volume is None or is_deleted_parent(volume):
        raise NotFound(f"volume {message.name!r}")
    existing, key = views.schedule(volume.volume), schedule_key(volume.volume)
    draft = TransactionBuilder(views)
    draft.rely_on(name_key(message.name))
    if not message.keep:
        if existing is None:
            return None
        draft.rely_on(key)
        draft.delete(key)
        return draft.finish(message.request)
    parse_schedule(message.keep, message.zone, message.minute)
    if existing is not None and (existing.keep, existing.zone, existing.minute) == (
        message.keep,
        message.zone,
        message.minute,
    ):
        return None
    record = ScheduleRecord(volume.volume, message.keep, message.zone, message.minute, now)
    draft.put(key, record)
    return draft.finish(message.request)


def schedule_views(views: Views) -> tuple[ScheduleView, ...]:
    """Return the snapshot schedules of existing volumes, sorted by volume name."""
    schedules: list[ScheduleView] = []
    for record in views.schedules():
        volume = views.volume(record.volume)
        if volume is not None:
            view = ScheduleView(
                record.volume, volume.name, volume.kind, record.keep, record.zone, record.minute, record.since
            )
            schedules.append(view)
    return tuple(sorted(schedules, key=lambda view: view.name))
