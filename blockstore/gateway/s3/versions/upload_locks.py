"""The Object Lock headers of puts, copies, forms and multipart uploads.

They are validated before the upload, and applied between its commit and the response. Every acknowledged
upload is therefore locked. A failure in between leaves a version with only the default retention.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from blockstore.client.version_changes import (
    hold_version,
)
from blockstore.client.versions import (
    VersionRef,
    conflict_attempts,
    fetch_version_entry,
    stamp_of,
)
from blockstore.codec.messages import (
    ChangeVersions,
    VersionStep,
)
from blockstore.codec.versions import (
    COMPLIANCE,
    NO_RETENTION,
    Stamp,
)
from blockstore.errors import PreconditionFailed
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.versions.headers import version_headers
from blockstore.gateway.s3.versions.locks import (
    HOLD_HEADER,
    MODE_HEADER,
    MODE_NAMES,
    UNTIL_HEADER,
    parse_hold,
    parse_retention,
    require_lock,
)
from blockstore.models.bucket import key_of
from blockstore.models.s3_metadata import UPLOAD_LOCK

LOCK_HEADERS: Final = frozenset({MODE_HEADER, UNTIL_HEADER, HOLD_HEADER})
DAY_SECONDS: Final = 86_400
SKEW_SECONDS: Final = 900
"""By this much, a client that asks for the default period may compute an earlier date than the gateway."""


class UploadLock(NamedTuple):
    """The retention and legal hold that an upload requests."""

    mode: int
    until: float
    is_held: bool

    def to_metadata(self) -> dict[str, str]:
        return {UPLOAD_LOCK: f"{self.mode}/{self.until}/{self.is_held:d}"}


def find_upload_lock(metadata: Mapping[str, str]) -> UploadLock | None:
    """Return the lock that a multipart upload was created with."""
    if UPLOAD_LOCK not in metadata:
        return None
    match = re.fullmatch(r"([012])/([0-9]+\.[0-9]+)/([01])", metadata[UPLOAD_LOCK])
    if match is None:
        raise S3Error("InvalidRequest", "The lock of this upload has an unknown format. Upload it again.")
    return UploadLock(int(match[1]), float(match[2]), match[3] == "1")


async def check_upload_lock(call: S3Request, bucket: OpenBucket) -> UploadLock | None:
    """Return the lock in the request's headers, or raise S3Error if the bucket cannot apply it."""
    headers = call.headers
    if LOCK_HEADERS.isdisjoint(headers):
        return None
    mode, until = parse_retention(headers.get(MODE_HEADER), headers.get(UNTIL_HEADER), "InvalidArgument")
    lock = UploadLock(mode, until, parse_hold(headers.get(HOLD_HEADER, "OFF"), "InvalidArgument"))
    await check_against_default(bucket, lock)
    return lock


async def check_against_default(bucket: OpenBucket, lock: UploadLock) -> None:
    """Raise S3Error unless the bucket has Object Lock, with a default retention that permits `lock`."""
    setting = await require_lock(bucket)
    _check_mode(lock, setting.mode, time.time() + setting.days * DAY_SECONDS - SKEW_SECONDS)


async def finish_upload(
    call: S3Request, bucket: OpenBucket, stamp: Stamp | None, lock: UploadLock | None
) -> dict[str, str]:
    """Lock the version that an upload created, and return the headers that identify it."""
    if stamp is None or stamp.is_null:  # Amazon S3 reports no ID for an upload while versioning is suspended.
        if lock is not None:
            raise S3Error("InvalidBucketState", "The object was stored, but the bucket has lost its lock.")
        return {}
    if lock is not None:
        ref = key_of(call.name), stamp.id
        if lock.mode:
            await _extend_retention(bucket, ref, lock)
        if lock.is_held:
            await hold_version(bucket.session, ref, True, None)
    return version_headers(stamp)


async def _extend_retention(bucket: OpenBucket, ref: VersionRef, lock: UploadLock) -> None:
    """Apply the retention without weakening the version's own, so that the key needs no right to bypass."""
    session = bucket.session
    for _ in conflict_attempts(session, None):
        entry = await fetch_version_entry(session, ref, None)
        stamp = stamp_of(entry)
        _check_mode(lock, stamp.mode, stamp.until - DAY_SECONDS)  # The default began only at the commit.
        step = VersionStep(
            "retain", entry.key, entry.sequence, mode=lock.mode, until=max(lock.until, stamp.until)
        )
        with suppress(PreconditionFailed):
            await session.request(ChangeVersions((step,), stamp.mode not in (NO_RETENTION, lock.mode)), None)
            return


def _check_mode(lock: UploadLock, mode: int, until: float) -> None:
    """Refuse another mode unless it is stronger. Combining the two would prolong an irrevocable lock."""
    if lock.mode and mode not in (NO_RETENTION, lock.mode) and (mode == COMPLIANCE or lock.until < until):
        raise S3Error(
            "InvalidRequest",
            "The retention of an upload must not be weaker than the bucket's default. Use the mode "
            f"{MODE_NAMES[mode]}, or change the default.",
        )
