"""The S3 operations DeleteObject and DeleteObjects.

Without a version ID, a deletion in a versioned bucket adds a delete marker. With one, it is permanent and
needs the role `write`. No decision here relies on a cached versioning setting.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final
from xml.etree.ElementTree import Element

from blockstore.client.version_changes import (
    STEPS_MAX,
    add_markers,
    delete_versions,
)
from blockstore.client.versions import (
    VersionRef,
    conflict_attempts,
    fetch_version_entries,
    format_version_id,
    stamp_of,
)
from blockstore.codec.messages import (
    ABSENT,
    NULL_ID,
    VERSIONED,
    Delete,
    Entry,
    Found,
    KeyWrite,
    WriteMany,
)
from blockstore.codec.versions import (
    Stamp,
)
from blockstore.errors import NotFound, ObjectLocked, PreconditionFailed
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.reading import (
    FULL_RANGE,
    ObjectDownload,
    is_listed_as,
)
from blockstore.gateway.s3.body import read_document
from blockstore.gateway.s3.errors import S3Error, not_implemented, s3_error_of
from blockstore.gateway.s3.objects.conditions import (
    IF_SIZE,
    IF_TIME,
    WRITE_CONDITIONS,
    check_version_conditions,
    fetch_expected_version,
)
from blockstore.gateway.s3.request import S3Request, check_name, version_id_of
from blockstore.gateway.s3.snapshot_folder import check_may_change
from blockstore.gateway.s3.versions.headers import (
    VERSION_HEADER,
    fetch_current_marker,
    version_headers,
    written_stamp,
)
from blockstore.gateway.s3.versions.locks import BYPASS_HEADER
from blockstore.gateway.s3.xml_documents import document, leaf, parse, tag
from blockstore.models.bucket import is_missing_object, key_of
from blockstore.runtime.http.messages import HttpResponse
from blockstore.runtime.http.request_record import TEXT_CHARS_MAX, AccessedObject

DELETED_MAX: Final = 1_000

_CONDITION_HEADERS: Final = {"ETag": "if-match", "LastModifiedTime": IF_TIME, "Size": IF_SIZE}
"""For each condition of DeleteObjects, the equivalent header of DeleteObject."""


@dataclass(slots=True)
class _ObjectDeletion:
    """One object or version of a request, and the outcome for it."""

    name: str
    version_id: int | None
    conditions: Mapping[str, str]
    stamp: Stamp | None = None  # the version that was deleted, or the marker that was added
    error: S3Error | None = None

    @contextmanager
    def recording_refusal(self) -> Generator[None]:
        try:
            yield
        except S3Error as error:
            self.error = error
        except PreconditionFailed as error:
            self.error = s3_error_of(error)


async def delete_object(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle DeleteObject, which also succeeds if the object or version does not exist."""
    conditions = {name: call.headers[name] for name in WRITE_CONDITIONS if name in call.headers}
    if call.version_id is None:
        return HttpResponse(204, version_headers(await _delete_current(bucket, call.name, conditions)))
    deletion = _ObjectDeletion(call.name, call.version_id, conditions)
    await _delete_by_id(call, bucket, [deletion])
    if deletion.error is not None:
        raise deletion.error
    return HttpResponse(204, {VERSION_HEADER: call.query["versionId"], **version_headers(deletion.stamp)})


async def delete_objects(call: S3Request, bucket: OpenBucket) -> HttpResponse:
    """Handle DeleteObjects. Versions go first, so that `null` never means a marker of the same request."""
    root = parse(await read_document(call), "Delete")
    entries = [_fields_of(element) for element in root.findall("Object")]
    if not 1 <= len(entries) <= DELETED_MAX:
        raise S3Error("MalformedXML", f"The request must list between 1 and {DELETED_MAX} objects.")
    deletions = [_deletion_of(call, fields) for fields in entries]
    valid = [deletion for deletion in deletions if deletion.error is None]
    try:
        await _delete_by_id(call, bucket, [deletion for deletion in valid if deletion.version_id is not None])
        await _delete_by_name(bucket, [deletion for deletion in valid if deletion.version_id is None])
    finally:  # A failed request may have deleted some of the objects.
        call.request.record.objects = [
            _accessed_object(call.bucket, deletion, fields.get("VersionId", ""))
            for deletion, fields in zip(deletions, entries, strict=True)
        ]
    is_quiet = (root.findtext("Quiet") or "").strip().lower() == "true"
    results = (
        _result_element(deletion, fields.get("VersionId", ""))
        for deletion, fields in zip(deletions, entries, strict=True)
        if deletion.error is not None or not is_quiet
    )
    return document("DeleteResult", *results)


async def _delete_by_name(bucket: OpenBucket, deletions: Sequence[_ObjectDeletion]) -> None:
    """Delete the objects that have a condition one by one, and all others in batches."""
    for deletion in deletions:
        if deletion.conditions:
            with deletion.recording_refusal():
                deletion.stamp = await _delete_current(bucket, deletion.name, deletion.conditions)
    batch = [deletion for deletion in deletions if not deletion.conditions]
    if not batch or await bucket.fetch_versioning() is None:
        await bucket.bucket.delete_many([deletion.name for deletion in batch])
        return
    markers = await add_markers(bucket.session, [key_of(deletion.name) for deletion in batch], None)
    for deletion in batch:
        deletion.stamp = written_stamp(markers[key_of(deletion.name)], is_marker=True)


async def _delete_current(bucket: OpenBucket, name: str, conditions: Mapping[str, str]) -> Stamp | None:
    """Delete the object if the conditions hold, and return the new delete marker, if any."""
    session, key = bucket.session, key_of(name)
    try:
        expected = await fetch_expected_version(bucket, name, conditions)
        if expected.sequence == ABSENT:
            return None
        written = await expected.commit(lambda sequence: session.request(Delete(key, sequence), None))
    except NotFound as error:
        if not is_missing_object(error):
            raise
        if await bucket.fetch_versioning() is None:
            return None
        if conditions:
            if await fetch_current_marker(bucket, name) is not None:
                raise S3Error("PreconditionFailed", "The current version is a delete marker.") from None
            return None
        written = (await add_markers(session, [key], None))[key]
    bucket.hint.is_versioned |= bool(written.versioning)
    return written_stamp(written, is_marker=True)


async def _delete_by_id(call: S3Request, bucket: OpenBucket, deletions: Sequence[_ObjectDeletion]) -> None:
    """Delete versions permanently."""
    bypasses, attempts = call.flag(BYPASS_HEADER), conflict_attempts(bucket.session, None)
    while deletions:
        next(attempts)
        if (setting := await bucket.fetch_versioning()) is not None:
            await _delete_versions(call, bucket, deletions, bypasses=bypasses and setting.is_locked)
            return
        if await _try_delete_unversioned(bucket, deletions[:STEPS_MAX]):
            deletions, attempts = deletions[STEPS_MAX:], conflict_attempts(bucket.session, None)


async def _delete_versions(
    call: S3Request, bucket: OpenBucket, deletions: Sequence[_ObjectDeletion], *, bypasses: bool
) -> None:
    """Delete versions of a versioned bucket by their numbers, which a later null version does not share."""
    refs = [(key_of(deletion.name), deletion.version_id or NULL_ID) for deletion in deletions]
    entries = await fetch_version_entries(bucket.session, refs, None)
    verified: list[tuple[_ObjectDeletion, VersionRef]] = []
    for deletion, (key, version_id), entry in zip(deletions, refs, entries, strict=True):
        deletion.error = None
        with deletion.recording_refusal():
            call.check_key("deleting a version", "write", deletion.name)
            if entry is not None and is_listed_as(entry, version_id):
                _check_conditions(bucket, deletion, entry)
                verified.append((deletion, (key, stamp_of(entry).id)))
    outcomes = await delete_versions(bucket.session, [ref for _, ref in verified], None, bypasses=bypasses)
    for (deletion, _), outcome in zip(verified, outcomes, strict=True):
        if isinstance(outcome, ObjectLocked):
            deletion.error = s3_error_of(outcome)
        elif outcome is not None:
            deletion.stamp = stamp_of(outcome)


async def _try_delete_unversioned(bucket: OpenBucket, deletions: Sequence[_ObjectDeletion]) -> bool:
    """Delete objects that are their only version, `null`. Return False if the caller must start again."""
    session, keys = bucket.session, [key_of(deletion.name) for deletion in deletions]
    locations = await session.look_up_locations(keys, 0, None)
    if await bucket.fetch_versioning() is not None:  # The lookups may have missed noncurrent versions.
        return False
    try:
        writes = await _plan_unversioned(bucket, deletions, locations)
        if not writes:
            return True
        written = await session.request(WriteMany(tuple(writes.values())), None)
    except PreconditionFailed, NotFound:  # If the bucket is gone, the next attempt reports that.
        return False
    if written.versioning:  # It was enabled a moment ago, so the write has added markers. Take them back.
        await delete_versions(session, [(key, written.sequence) for key in writes], None)
    return written.versioning != VERSIONED


async def _plan_unversioned(
    bucket: OpenBucket, deletions: Sequence[_ObjectDeletion], locations: Sequence[Found | None]
) -> dict[bytes, KeyWrite]:
    """Return a conditional write for each existing object whose deletion is valid."""
    writes: dict[bytes, KeyWrite] = {}
    for deletion, location in zip(deletions, locations, strict=True):
        deletion.error = None
        with deletion.recording_refusal():
            if deletion.version_id != NULL_ID:
                raise S3Error("NoSuchVersion", "The bucket is not versioned, so the only version ID is null.")
            if location is not None:
                await fetch_expected_version(bucket, deletion.name, deletion.conditions)
                writes[location.entry.key] = KeyWrite(location.entry.key, None, 0, 0, location.entry.sequence)
    return writes


def _check_conditions(bucket: OpenBucket, deletion: _ObjectDeletion, entry: Entry) -> None:
    if not deletion.conditions:
        return
    if stamp_of(entry).is_marker:
        raise S3Error("PreconditionFailed", "The version is a delete marker.")
    version = ObjectDownload(bucket.session, 0, Found(entry), FULL_RANGE, None)
    check_version_conditions(deletion.conditions, version)


def _deletion_of(call: S3Request, fields: Mapping[str, str]) -> _ObjectDeletion:
    """Validate and authorize one object of DeleteObjects."""
    name = fields["Key"]
    conditions = {
        header: fields[field].strip() for field, header in _CONDITION_HEADERS.items() if field in fields
    }
    deletion = _ObjectDeletion(name, None, conditions)
    with deletion.recording_refusal():
        check_name(name)
        check_may_change(name)
        call.check_key("DeleteObjects", "edit", name)
        deletion.version_id = version_id_of(fields.get("VersionId", ""))
        if unknown := fields.keys() - {"Key", "VersionId", *_CONDITION_HEADERS}:
            raise not_implemented(f"the condition <{min(unknown)[:64]}>")
    return deletion


def _accessed_object(bucket: str, deletion: _ObjectDeletion, requested_version: str) -> AccessedObject:
    """Describe a deletion for the access log, with the deleted version or the new delete marker."""
    marker = None if deletion.stamp is None else format_version_id(deletion.stamp)
    version = marker if deletion.version_id is None else requested_version
    error = None if deletion.error is None else deletion.error.code
    return AccessedObject(bucket, deletion.name[:TEXT_CHARS_MAX], version, error=error)


def _result_element(deletion: _ObjectDeletion, version: str) -> str:
    subject = leaf("Key", deletion.name) + (leaf("VersionId", version) if version else "")
    if (error := deletion.error) is not None:
        return tag("Error", subject, leaf("Code", error.code), leaf("Message", error))
    if (stamp := deletion.stamp) is not None and stamp.is_marker:
        subject += leaf("DeleteMarker", True) + leaf("DeleteMarkerVersionId", format_version_id(stamp))
    return tag("Deleted", subject)


def _fields_of(element: Element) -> dict[str, str]:
    """Validate an `<Object>` element and return the text of its children by tag."""
    fields = {child.tag: child.text or "" for child in element}
    if not fields.get("Key"):
        raise S3Error("MalformedXML", "Each object needs a <Key>.")
    if len(fields) < len(element) or any(len(child) for child in element):
        raise S3Error("MalformedXML", "An <Object> must not have repeated or nested elements.")
    return fields
