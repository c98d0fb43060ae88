"""The per-volume setting that adds deleted objects and files to the audit trail."""

from __future__ import annotations

from blockstore.codec.files.control_record import DeleteLoggingRecord, Transaction
from blockstore.codec.messages import SetDeleteLogging
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, delete_logging_key, name_key
from blockstore.control.transactions.deleted_parents import is_deleted_parent
from blockstore.errors import InvalidRequest, NotFound, kind_words


def set_delete_logging(views: Views, message: SetDeleteLogging) -> Transaction | None:
    """Build a transaction that changes the setting. Return None if it already has that value."""
    volume = views.volume_by_name(message.name)
    if volume is None or is_deleted_parent(volume):
        raise NotFound(f"volume {message.name!r}", "volume", message.name)
    if volume.kind not in ("bucket", "tree"):
        raise InvalidRequest(
            f"{message.name!r} is a {kind_words(volume.kind)}. Only buckets and file trees can log deletions."
        )
    key = delete_logging_key(volume.volume)
    if message.enabled == bool(views.modified(key)):
        return None
    draft = TransactionBuilder(views)
    draft.rely_on(name_key(message.name))
    if message.enabled:
        draft.put(key, DeleteLoggingRecord(volume.volume))
    else:
        draft.rely_on(key)
        draft.delete(key)
    return draft.finish(message.request)
