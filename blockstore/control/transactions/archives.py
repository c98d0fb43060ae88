"""Control plane transactions for archives. This module performs no I/O.

    action   from                            to          other changes in the same transaction
    begin    no record                       archiving
    commit   archiving                       archived    the volume is deleted
    attach   no record                       archived    ("recalled" if a volume has the name)
    recall   archived, recalling, recalled   recalling   an empty staging volume replaces any earlier one
    open     recalling                       recalled    the staging volume gets its name
    forget   any                             forgetting  a staging volume is deleted
    remove   forgetting                      no record

A recall under another name ends in "archived". Every action names the archive by its unique `backup_name`, so
a delayed client cannot affect a later archive of the same name. Only "forgetting" allows the deletion of data
in the repository, and no action leads from there to the deletion of the volume.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from blockstore.codec.files.control_record import (
    ArchiveRecord,
    DeleteLoggingRecord,
    NameRecord,
    ScheduleRecord,
    Transaction,
    VolumeRecord,
)
from blockstore.codec.messages import ArchiveView, ChangeArchive, RecallSettings
from blockstore.control.state.archive_names import check_not_archived, staging_name
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import (
    Views,
    archive_check_key,
    archive_key,
    counter_key,
    delete_logging_key,
    mirror_key,
    name_key,
    schedule_key,
    volume_key,
)
from blockstore.control.transactions.commands import check_name, stage_volume
from blockstore.control.transactions.deleted_parents import drop_volume
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, PreconditionFailed, kind_words
from blockstore.ids import BY_NAME, NodeId
from blockstore.schedules.slots import parse_schedule

ARCHIVES_MAX = 10_000
TEXT_BYTES_MAX = 1_024
"""The limit for the locations and names in one record together."""


def change_archive(
    views: Views, live: Collection[NodeId], message: ChangeArchive, now: float
) -> Transaction | None:
    """Build the transaction for an action. Return None if it has already taken effect."""
    request, draft = message.archive, TransactionBuilder(views)
    check_archive_fields(request)
    existing, key = views.archive(request.name), archive_key(request.name)
    if message.action in ("begin", "attach"):
        updated = _add(draft, views, request, is_complete=message.action == "attach")
    elif existing is None or existing.backup_name != request.backup_name:
        raise NotFound(f"archive {request.name!r}", "archive", request.name)
    else:
        match message.action, existing.state, message.recall:
            case "commit", "archiving", None:
                updated = _commit(draft, views, existing, request, now)
            case "recall", "archived" | "recalling" | "recalled", RecallSettings() as settings:
                _check_name_is_free(draft, views, existing, settings.name)
                _drop_staging_volume(draft, views, existing)
                volume = stage_volume(draft, views, live, existing.kind, settings, now)
                updated = replace(existing, state="recalling", volume=volume, repository=request.repository)
            case "open", "recalling", RecallSettings() as settings if existing.volume == request.volume:
                updated = _open(draft, views, existing, settings, now)
            case "forget", "forgetting", None:
                return None
            case "forget", state, None if state == request.state:
                _drop_staging_volume(draft, views, existing)
                updated = replace(existing, state="forgetting")
            case "remove", "forgetting", None:
                draft.rely_on(key)
                draft.delete(key)
                draft.delete(archive_check_key(request.name))
                return draft.finish(message.request)
            case _:
                raise PreconditionFailed(
                    f"Another command has changed archive {request.name!r}, which is now {existing.state}."
                )
    draft.put(key, ArchiveRecord(updated))
    return draft.finish(message.request)


def check_archive_fields(archive: ArchiveView) -> None:
    """Raise InvalidRequest unless the record may be stored."""
    check_name(archive.name)
    check_name(archive.backup_name)
    text = archive.repository + archive.repository_id + archive.manifest
    if len(text.encode()) > TEXT_BYTES_MAX or archive.kind not in ("bucket", "block", "tree"):
        raise InvalidRequest("The repository's location is too long, or the volume type is unknown.")


def _add(draft: TransactionBuilder, views: Views, request: ArchiveView, *, is_complete: bool) -> ArchiveView:
    """Return the first record of an archive that begins, or that was found complete in a repository."""
    if views.archive(request.name) is not None:
        raise AlreadyExists(f"archive {request.name!r}", "archive", request.name)
    if len(views.archives()) >= ARCHIVES_MAX:
        raise InvalidRequest(f"A store can list at most {ARCHIVES_MAX:,} archives.")
    draft.rely_on(name_key(request.name))
    if is_complete:
        state = "archived" if views.volume_by_name(request.name) is None else "recalled"
        return replace(request, state=state, volume=BY_NAME, is_attached=True)
    _find_source(draft, views, request)
    return replace(request, state="archiving", manifest="")


def _find_source(draft: TransactionBuilder, views: Views, archive: ArchiveView) -> VolumeRecord:
    """Return the volume to archive, or raise if it is gone or deleting it would free nothing."""
    volume = views.volume_by_name(archive.name)
    if volume is None or (volume.volume, volume.kind) != (archive.volume, archive.kind):
        raise NotFound(f"volume {archive.name!r}", "volume", archive.name)
    draft.rely_on(name_key(archive.name))
    draft.rely_on(counter_key("volume"))  # conflicts if a clone was created in the meantime
    draft.rely_on(mirror_key(volume.volume))
    if views.mirror(volume.volume) is not None:
        raise InvalidRequest(f"{archive.name!r} has a mirror. First run `blockstore mirror remove`.")
    if volume.volume in views.bases():
        raise InvalidRequest(
            f"{archive.name!r} has clones, so archiving it would free no space. Flatten or delete them first."
        )
    return volume


def _commit(
    draft: TransactionBuilder, views: Views, existing: ArchiveView, request: ArchiveView, now: float
) -> ArchiveView:
    if not request.manifest:
        raise InvalidRequest("An archive cannot be completed without its manifest.")
    drop_volume(draft, views, _find_source(draft, views, existing))
    return replace(request, state="archived", volume=BY_NAME, created=now)


def _check_name_is_free(draft: TransactionBuilder, views: Views, archive: ArchiveView, name: str) -> None:
    check_name(name)
    draft.rely_on(name_key(name))
    if (volume := views.volume_by_name(name)) is not None:
        raise AlreadyExists(f"{kind_words(volume.kind)} {name!r}", kind_words(volume.kind), name)
    if name != archive.name:
        draft.rely_on(archive_key(name))
        check_not_archived(views, name)


def _drop_staging_volume(draft: TransactionBuilder, views: Views, archive: ArchiveView) -> None:
    """Delete the partial volume of a recall, which also stops a client that is still writing to it."""
    if (volume := views.volume_by_name(staging_name(archive.volume))) is not None:
        drop_volume(draft, views, volume)


def _open(
    draft: TransactionBuilder, views: Views, archive: ArchiveView, settings: RecallSettings, now: float
) -> ArchiveView:
    """Give the staging volume its name and settings. The new epoch makes its owner adopt the name."""
    _check_name_is_free(draft, views, archive, settings.name)
    volume = views.volume_by_name(staging_name(archive.volume))
    if volume is None:
        raise NotFound(f"partly recalled volume of {archive.name!r}", "volume", archive.name)
    draft.delete(name_key(volume.name))
    draft.put(name_key(settings.name), NameRecord(volume.volume))
    draft.put(volume_key(volume.volume), replace(volume, name=settings.name, epoch=volume.epoch + 1))
    if settings.schedule is not None:
        parse_schedule(*settings.schedule)
        draft.put(schedule_key(volume.volume), ScheduleRecord(volume.volume, *settings.schedule, now))
    if settings.logs_deletes:
        draft.put(delete_logging_key(volume.volume), DeleteLoggingRecord(volume.volume))
    is_name_used = settings.name == archive.name or views.volume_by_name(archive.name) is not None
    state = "recalled" if is_name_used else "archived"
    return replace(archive, state=state, volume=BY_NAME, recalled_volume=volume.volume)
