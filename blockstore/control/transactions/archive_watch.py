"""Which archives are checked, by whom and when, and the transactions that store the results. No I/O.

A finding is cleared only by a check that would have found it again. In particular, a check that fails
never hides a missing or damaged archive.
"""

from __future__ import annotations

from msgspec.structs import replace

from blockstore.codec.files.control_record import (
    ArchiveAccessRecord,
    ArchiveCheckRecord,
    ArchiveRecord,
    Transaction,
)
from blockstore.codec.messages import ArchiveCheck, ArchiveView, RecordArchiveCheck, SetArchiveAccess
from blockstore.control.health.checks.archives import FAILURES, OBSTACLES, find_last_check, find_watched
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import (
    Views,
    archive_access_key,
    archive_check_key,
    archive_key,
    repository_key,
)
from blockstore.control.transactions.archives import check_archive_fields
from blockstore.control.transactions.backups import LOCATION_CHARS_MAX, SECRET_CHARS_MAX, VARIABLES_MAX
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import NodeId
from blockstore.schedules.clock_skew import is_in_future

INTERVAL_SECONDS = 86_400.0
RETRY_SECONDS = 3_600.0
DETAIL_CHARS_MAX = 500
ACCESS_RECORDS_MAX = 256


def find_access(views: Views, repository: str) -> ArchiveAccessRecord:
    """Return what the user has stored for a repository. The leader replaces a removed node."""
    stored = views.archive_access(repository) or views.backup_schedule(repository)
    if stored is None:
        return ArchiveAccessRecord(NodeId(0), "", ())
    node = NodeId(0) if views.node(stored.node) is None else stored.node
    return ArchiveAccessRecord(node, stored.secret, stored.environment)


def find_due(views: Views, me: NodeId, now: float, *, is_leader: bool) -> dict[str, list[ArchiveView]]:
    """Return the archives that this node should check now, by repository."""
    due: dict[str, list[ArchiveView]] = {}
    for archive in find_watched(views):
        node = find_access(views, archive.repository).node
        if (node == me if node else is_leader) and _is_due(views, archive, now):
            due.setdefault(archive.repository, []).append(archive)
    return due


def _is_due(views: Views, archive: ArchiveView, now: float) -> bool:
    last = find_last_check(views, archive)
    interval = RETRY_SECONDS if last.outcome in ("missing", *FAILURES) else INTERVAL_SECONDS
    inputs = (
        archive_key(archive.name),
        archive_access_key(archive.repository),
        repository_key(archive.repository),
    )
    has_changed = max(map(views.modified, inputs)) > views.modified(archive_check_key(archive.name))
    return has_changed or now - last.attempted >= interval or is_in_future(last.attempted, now)


def record_check(views: Views, message: RecordArchiveCheck, now: float) -> Transaction | None:
    """Build the transaction that stores a result. Return None if it is about another archive or copy."""
    check, draft = message.check, TransactionBuilder(views)
    if check.outcome not in ("intact", "missing", "damaged", *OBSTACLES):
        raise InvalidRequest(f"Unknown outcome {check.outcome!r} of an archive's check.")
    archive = views.archive(check.name)
    if archive is None or archive.backup_name != check.backup_name:
        return None
    draft.rely_on(archive_key(archive.name))
    if archive.repository != check.repository:
        if not message.relocates or check.outcome != "intact":
            return None
        archive = replace(archive, repository=check.repository)
        check_archive_fields(archive)
        draft.put(archive_key(archive.name), ArchiveRecord(archive))
    draft.put(archive_check_key(archive.name), _merge(find_last_check(views, archive), check, now))
    return draft.finish(message.request)


def _merge(last: ArchiveCheckRecord, check: ArchiveCheck, now: float) -> ArchiveCheckRecord:
    detail = check.detail[:DETAIL_CHARS_MAX]
    record = replace(last, attempted=now, outcome=check.outcome, detail=detail)
    if check.outcome == "missing":
        return replace(record, missing=detail or "It was not found.")
    if check.outcome in ("intact", "damaged", "no-key"):  # These checks have seen the manifest.
        record = replace(record, missing="")
    if last.needs_reading and not check.read_data:
        return record
    if check.outcome == "damaged":
        return replace(record, damage=detail or "A file is damaged.", needs_reading=check.read_data)
    if check.outcome == "intact":
        return replace(record, verified=now, damage="", needs_reading=False)
    return record


def set_access(views: Views, message: SetArchiveAccess) -> Transaction:
    """Build the transaction that stores the secrets of a repository, or removes them."""
    draft, key = TransactionBuilder(views), archive_access_key(message.repository)
    is_new = views.archive_access(message.repository) is None
    if not message.secret:
        if is_new:
            raise NotFound(f"stored key for {message.repository!r}", "key", message.repository)
        draft.rely_on(key)
        draft.delete(key)
        return draft.finish(message.request)
    texts = [message.secret, *(text for pair in message.environment for text in pair)]
    if (
        not 0 < len(message.repository) <= LOCATION_CHARS_MAX
        or len(message.environment) > VARIABLES_MAX
        or any(len(text) > SECRET_CHARS_MAX or "\0" in text for text in texts)
        or any(not name.startswith("AWS_") or "=" in name for name, _ in message.environment)
    ):
        raise InvalidRequest("The repository's location, key or AWS variables are too long or invalid.")
    if is_new and len(views.archive_accesses()) >= ACCESS_RECORDS_MAX:
        raise InvalidRequest(f"A store can watch at most {ACCESS_RECORDS_MAX} repositories.")
    if message.node and views.node(message.node) is None:
        raise NotFound(f"node {message.node}", "node", str(message.node))
    draft.put(key, ArchiveAccessRecord(message.node, message.secret, message.environment))
    return draft.finish(message.request)
