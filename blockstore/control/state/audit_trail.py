"""The audit trail: a bounded history of destructive and administrative actions in the control plane state.

An event is written by the transaction that makes the change, or by the volume's owner before it acknowledges
the change (`volume/serving/audit_driver.py`). Events are divided into logs with separate limits, so frequent
events never displace rare ones. Appending compares no key and therefore never conflicts. Concurrent appends
can exceed a limit until the next append. This module performs no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from msgspec.structs import replace

from blockstore.codec.access_key import is_access_key
from blockstore.codec.feature_level import LEVEL_WITH_SEPARATE_AUDIT_LOGS
from blockstore.codec.files.control_record import AuditRecord, Transaction, decode_record, encode_record
from blockstore.codec.messages import AuditEvent, AuditTrail, FetchAuditTrail
from blockstore.codec.scope import Scope, drop_reading, find_role
from blockstore.control.state.audit_kinds import (
    ADMIN,
    COMBINED,
    KINDS,
    OBJECTS,
    RESTORES,
    ROUTINE,
    SECRETS,
    SNAPSHOTS,
    VOLUMES,
)
from blockstore.control.state.machine import VersionedValue
from blockstore.control.state.views import Views
from blockstore.errors import InvalidRequest
from blockstore.runtime.interfaces import Peer

EVENTS_MAX = {
    ADMIN: 5_000, VOLUMES: 5_000, SNAPSHOTS: 5_000, COMBINED: 5_000, RESTORES: 1_000, ROUTINE: 2_000,
    OBJECTS: 5_000, SECRETS: 2_000,
}  # fmt: skip
"""The size of each log. Only admins and nodes write to `ADMIN`, and the role `edit` not to `VOLUMES`."""

CATCH_UP_MAX: Final = 32
"""The most events that one append drops in addition to those that it replaces."""
PAGE_BYTES_MAX = 64 * 1_024


def credential_of(views: Views, peer: Peer) -> str:
    """Return the authenticated name of a peer, or "" in a store where peers choose their own names."""
    if views.cluster().security != "tls":
        return ""
    return str(peer) if peer.kind == "node" else peer.name


def known_access_key(views: Views, peer: Peer, name: str) -> str:
    """Return the name that a gateway reported if it belongs to an access key, and otherwise "".

    A certificate with a scope is no gateway, and must not learn which keys exist.
    """
    record = None if peer.is_scoped else views.credential(name)
    return name if record is not None and is_access_key(record.fingerprint) else ""


def with_events(views: Views, transaction: Transaction, events: Sequence[AuditRecord]) -> Transaction:
    """Extend a transaction to append events and drop the oldest ones."""
    request = transaction.request
    stem = f"{views.revision:010x}-{request.session:x}-{request.number:x}"
    are_separate = views.common_level() >= LEVEL_WITH_SEPARATE_AUDIT_LOGS
    logs = [_list_logs(event.code)[-1 if are_separate else 0] for event in events]
    puts = [
        (f"{log}{stem}-{index:03x}", encode_record(event))
        for index, (log, event) in enumerate(zip(logs, events, strict=True))
    ]
    deletes: list[str] = []
    for log, n_new in Counter(logs).items():
        n_excess = min(views.state.count(log) + n_new - EVENTS_MAX[log], n_new + CATCH_UP_MAX)
        deletes += [key for key, _ in islice(views.state.prefixed(log), max(0, n_excess))]
    return replace(transaction, puts=(*transaction.puts, *puts), deletes=(*transaction.deletes, *deletes))


def _list_logs(code: str) -> tuple[str, ...]:
    """Return the logs that may hold events of a kind, the current one last."""
    log = KINDS[code][0]
    return (COMBINED, log) if log in (ADMIN, VOLUMES, SNAPSHOTS) else (log,)


def describe(event: AuditRecord) -> str:
    """Return the event as one sentence."""
    template = KINDS[event.code][1] if event.code in KINDS else "{volume!r} {subject!r} was changed"
    text = template.format(volume=event.volume, subject=event.subject, detail=event.detail)
    if event.credential:
        text += f" by {event.credential}"
    if event.access_key:
        text += f" for the access key {event.access_key}"
    return f"{text}."


def find_page(views: Views, query: FetchAuditTrail, scope: Scope = ()) -> AuditTrail:
    """Return the first matching events after `query.after`. A page never ends within a revision.

    Events of volumes that a `scope` cannot change are skipped here, because clients take an empty page for
    the last one.
    """
    if query.code and query.code not in KINDS:
        raise InvalidRequest(f"{query.code!r} is not a kind of audit event. Use {', '.join(KINDS)}.")
    logs = _list_logs(query.code) if query.code else tuple(EVENTS_MAX)
    events: list[AuditEvent] = []
    changeable = drop_reading(scope)
    n_bytes, position = 0, max(query.after, views.revision)
    for item in sorted(_items_after(views, logs, query.after), key=lambda item: item.modified):
        if n_bytes >= PAGE_BYTES_MAX and item.modified != events[-1].number:
            position = events[-1].number
            break
        record = _record_of(item)
        if _matches(record, query) and (not scope or find_role(changeable, record.volume)):
            n_bytes += len(item.value)
            events.append(
                AuditEvent(
                    item.modified, record.when, record.node, record.code, record.credential,
                    record.access_key, record.volume, record.subject, describe(record),
                )
            )  # fmt: skip
    oldest = {
        log: _record_of(next(views.state.prefixed(log))[1]).when
        for log in logs
        if views.state.count(log) >= EVENTS_MAX[log]
    }
    codes = [query.code] if query.code else KINDS
    dropped = {code: oldest[log] for code in codes for log in _list_logs(code) if log in oldest}
    return AuditTrail(tuple(events), position, tuple(dropped.items()))


def _items_after(views: Views, logs: Sequence[str], after: int) -> Iterator[VersionedValue]:
    for log in logs:
        if views.state.folder_modified(log) > after:
            yield from (item for _, item in views.state.prefixed(log) if item.modified > after)


def _record_of(item: VersionedValue) -> AuditRecord:
    """Decode an event without caching it in `Views`, which would keep it after it is dropped."""
    return decode_record(item.value, AuditRecord, item.key)


def _matches(record: AuditRecord, query: FetchAuditTrail) -> bool:
    return (
        query.code in ("", record.code)
        and query.volume in ("", record.volume)
        and query.credential in ("", record.credential, record.access_key)
    )
