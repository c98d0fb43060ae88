"""The S3 operations on a version's retention and legal hold.

The owner enforces locks, but sees only the gateway's credential. The handlers therefore require the role
`write` of the access key for everything that can weaken a lock.
"""

from __future__ import annotations

import time
from datetime import datetime
from typing import Final

from blockstore.client.version_changes import (
    hold_version,
    retain_version,
)
from blockstore.codec.versions import (
    COMPLIANCE,
    GOVERNANCE,
    NO_RETENTION,
    RETAINED_UNTIL_MAX,
    Stamp,
    VersioningSetting,
)
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.reading import stat_object
from blockstore.gateway.s3.body import read_document
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.snapshot_folder import locate
from blockstore.gateway.s3.versions.headers import version_headers
from blockstore.gateway.s3.xml_documents import document, leaf, leaves_of, parse, precise_iso_date
from blockstore.models.bucket import key_of
from blockstore.runtime.http.messages import HttpResponse

MODE_HEADER: Final = "x-amz-object-lock-mode"
UNTIL_HEADER: Final = "x-amz-object-lock-retain-until-date"
HOLD_HEADER: Final = "x-amz-object-lock-legal-hold"
BYPASS_HEADER: Final = "x-amz-bypass-governance-retention"
MODES: Final = {"GOVERNANCE": GOVERNANCE, "COMPLIANCE": COMPLIANCE}
MODE_NAMES: Final = {mode: name for name, mode in MODES.items()}


async def get_retention(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle GetObjectRetention."""
    stamp = await _fetch_stamp(call, bucket)
    if not stamp.mode:
        raise S3Error("NoSuchObjectLockConfiguration", "This version has no retention.")
    date = leaf("RetainUntilDate", _format_until(stamp.until))
    return document("Retention", leaf("Mode", MODE_NAMES[stamp.mode]), date)


async def put_retention(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle PutObjectRetention. An empty document removes the retention."""
    if bypasses := call.flag(BYPASS_HEADER):
        call.check_key("bypassing GOVERNANCE retention", "write", call.name)
    fields = leaves_of(parse(await read_document(call), "Retention"), "Mode", "RetainUntilDate")
    stamp = await _fetch_stamp(call, bucket)
    mode, until = parse_retention(fields.get("Mode"), fields.get("RetainUntilDate"), "MalformedXML")
    await retain_version(bucket.session, (key_of(call.name), stamp.id), mode, until, None, bypasses=bypasses)
    return HttpResponse(200, version_headers(stamp))


async def get_legal_hold(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle GetObjectLegalHold."""
    stamp = await _fetch_stamp(call, bucket)
    return document("LegalHold", leaf("Status", "ON" if stamp.is_held else "OFF"))


async def put_legal_hold(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle PutObjectLegalHold."""
    fields = leaves_of(parse(await read_document(call), "LegalHold"), "Status")
    is_held = parse_hold(fields.get("Status", ""), "MalformedXML")
    if not is_held:
        call.check_key("releasing a legal hold", "write", call.name)
    stamp = await _fetch_stamp(call, bucket)
    await hold_version(bucket.session, (key_of(call.name), stamp.id), is_held, None)
    return HttpResponse(200, version_headers(stamp))


async def fetch_lock_headers(bucket: OpenBucket, stamp: Stamp) -> dict[str, str]:
    """Return the headers that report a version's locks. A clone inherits stamps that protect nothing."""
    if not bucket.hint.is_locked:  # The opposite needs no check, because only an empty bucket loses its lock.
        await bucket.fetch_versioning()
        if not bucket.hint.is_locked:
            return {}
    headers = {HOLD_HEADER: "ON"} if stamp.is_held else {}
    if stamp.mode:
        headers |= {MODE_HEADER: MODE_NAMES[stamp.mode], UNTIL_HEADER: _format_until(stamp.until)}
    return headers


async def require_lock(bucket: OpenBucket) -> VersioningSetting:
    """Fetch the bucket's setting, or raise S3Error unless it has Object Lock."""
    setting = await bucket.fetch_versioning()
    if setting is None or not setting.is_locked:
        # Clients match the first words, which are Amazon's.
        raise S3Error(
            "InvalidRequest", "Bucket is missing Object Lock Configuration. Use PutObjectLockConfiguration."
        )
    return setting


def parse_retention(mode: str | None, date: str | None, error_code: str) -> tuple[int, float]:
    """Return the mode and the Unix time of a retention, or zeros if neither is given."""
    if mode is None and date is None:
        return NO_RETENTION, 0.0
    if mode not in MODES or date is None:
        raise S3Error(error_code, "A retention needs both a date and the mode GOVERNANCE or COMPLIANCE.")
    try:
        parsed = datetime.fromisoformat(date)
    except ValueError:
        parsed = None
    if parsed is None or parsed.tzinfo is None:
        raise S3Error(error_code, f"The date {date[:40]!r} must be in ISO 8601, with a time zone.")
    if not time.time() < parsed.timestamp() <= RETAINED_UNTIL_MAX:
        raise S3Error("InvalidArgument", "A retention must end in the future, and before the year 10000.")
    return MODES[mode], parsed.timestamp()


def parse_hold(status: str, error_code: str) -> bool:
    """Return True if the status places a legal hold."""
    if status not in ("ON", "OFF"):
        raise S3Error(error_code, "The status of a legal hold must be ON or OFF.")
    return status == "ON"


def _format_until(until: float) -> str:
    """Round up to milliseconds, so that a client that sends the date back does not shorten the retention."""
    milliseconds = round(until * 1_000)
    return precise_iso_date(milliseconds + (milliseconds / 1_000 < until))


async def _fetch_stamp(call: S3Request, bucket: OpenBucket) -> Stamp:
    await require_lock(bucket)
    version = await stat_object(bucket, *await locate(bucket, call.name), version_id=call.version_id)
    return version.stamp or Stamp(version.created_sequence, is_null=True)
