"""Control plane transactions for the expiry records of buckets. This module performs no I/O.

A record is keyed by the bucket's ID, so neither a clone nor a later bucket of the same name inherits it. No
record outlives its bucket: a change compares the bucket's name record, and the deletion of a bucket removes
the key unconditionally (`deleted_parents.py`). `expiry/control_requests.py` describes the actions.

A file tree can have a record without rules, so that the job deletes expired snapshots.
"""

from __future__ import annotations

import math

from msgspec.structs import replace

from blockstore.codec.files.control_record import ExpiryRecord, Transaction
from blockstore.codec.messages import EXPIRY_OUTCOMES, ChangeExpiry, ExpiryState, RecordExpiryRun
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, expiry_key, name_key
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import RequestId, VolumeId

DIGEST_BYTES_MAX = 64
ERROR_CHARS_MAX = 500
TIME_MAX = 2.0**37
"""A bound on stored times that keeps them convertible to dates."""


def list_states(views: Views, volume: VolumeId) -> tuple[ExpiryState, ...]:
    """Return the expiry state of one bucket if it has a record, or of all such buckets if `volume` is 0."""
    return tuple(
        ExpiryState(
            bucket.name, record.volume, views.modified(expiry_key(record.volume)), record.digest,
            record.has_rules, record.since, record.last_run,
        )
        for record in ((views.expiry(volume),) if volume else views.expiries())
        if record is not None and (bucket := views.volume(record.volume)) is not None
    )  # fmt: skip


def change_record(views: Views, message: ChangeExpiry, now: float) -> Transaction | None:
    """Build the transaction for an action. Return None if nothing changes."""
    existing = views.expiry(message.volume)
    record: ExpiryRecord | None = existing
    current = existing or ExpiryRecord(message.volume, b"", False, now)
    match message.action:
        case "register":
            record = current if current.has_rules else replace(current, since=now)
        case "confirm":
            if not 0 < len(message.digest) <= DIGEST_BYTES_MAX:
                raise InvalidRequest(f"The digest of expiry rules must have 1 to {DIGEST_BYTES_MAX} bytes.")
            last_run = current.last_run
            was_active = bool(current.digest) and (last_run is None or last_run.outcome in ("done", "failed"))
            if was_active:
                record = replace(current, digest=message.digest)
            else:
                record = ExpiryRecord(message.volume, message.digest, True, now)
        case "suspend":
            record = ExpiryRecord(message.volume, b"", True, now)
        case "forget":
            if existing is not None and (existing.has_rules or existing.last_run is not None):
                record = ExpiryRecord(message.volume, b"", False, now)
        case "remove":
            if views.modified(expiry_key(message.volume)) == message.revision:
                record = None
        case _:
            raise InvalidRequest(f"{message.action[:64]!r} is not an action on expiry rules.")
    # A registration always writes, so that a concurrent "remove" with the earlier revision does nothing.
    if record == existing and message.action != "register":
        _find_volume_name(views, message.volume, record)
        return None
    return _write(views, message.volume, record, message.request)


def record_run(views: Views, message: RecordExpiryRun) -> Transaction | None:
    """Build a transaction that stores the result of a pass. Return None if it is not to be stored."""
    run = replace(message.run, error=message.run.error[:ERROR_CHARS_MAX])
    if run.error:
        run = replace(run, outcome="failed")
    is_valid_time = math.isfinite(run.time) and 0 <= run.time < TIME_MAX
    if (
        run.outcome not in EXPIRY_OUTCOMES
        or not is_valid_time
        or min(run.n_objects, run.n_bytes, run.n_uploads, run.n_versions, run.n_markers) < 0
    ):
        raise InvalidRequest("The result of an expiry pass has an invalid outcome, time or count.")
    existing = views.expiry(message.volume)
    if existing is None or message.revision not in (0, views.modified(expiry_key(message.volume))):
        return None
    return _write(views, message.volume, replace(existing, last_run=run), message.request)


def _write(views: Views, volume: VolumeId, record: ExpiryRecord | None, request: RequestId) -> Transaction:
    draft = TransactionBuilder(views)
    draft.rely_on(name_key(_find_volume_name(views, volume, record)))
    if record is None:
        draft.rely_on(expiry_key(volume))
        draft.delete(expiry_key(volume))
    else:
        draft.put(expiry_key(volume), record)
    return draft.finish(request)


def _find_volume_name(views: Views, volume: VolumeId, expiry: ExpiryRecord | None) -> str:
    """Return the name of the volume, or raise NotFound unless it can have this expiry record."""
    record = views.volume(volume)
    allows_tree = expiry is None or not expiry.has_rules
    if record is None or not (record.kind == "bucket" or (record.kind == "tree" and allows_tree)):
        raise NotFound(f"bucket with ID {volume}", "bucket", str(volume))
    return record.name
