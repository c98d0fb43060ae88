"""The S3 CopyObject operation.

A copy within a bucket, or from one of its snapshots, shares the source's data and costs one key mutation.
Between buckets, the data passes through the gateway. A copy that shares data keeps the source's ETag, parts
and checksum, and reads the data only if the request asks for a checksum that the source does not have.
"""

from __future__ import annotations

import hashlib
import time
from functools import partial

from blockstore.codec.messages import ChangeKeys, KeyMutation, WriteResponse
from blockstore.codec.versions import Stamp
from blockstore.errors import NotFound, PreconditionFailed, Unavailable
from blockstore.gateway.objects.buckets import BucketCache, OpenBucket
from blockstore.gateway.objects.expected_version import ExpectedVersion
from blockstore.gateway.objects.reading import (
    FULL_RANGE,
    ObjectDownload,
    ObjectRange,
    VersionIsMarker,
    read_object,
)
from blockstore.gateway.objects.upload_buffer import UploadBudget
from blockstore.gateway.objects.writing import write_object
from blockstore.gateway.s3.body import PUT_BYTES_MAX
from blockstore.gateway.s3.checksums import (
    ComputedChecksum,
    checksum_elements,
    native_checksum,
    refuse_composite,
    requested_algorithm,
    requested_type,
    stored_checksum_of,
)
from blockstore.gateway.s3.encryption import ENCRYPTION_HEADER
from blockstore.gateway.s3.errors import S3Error, s3_error_of
from blockstore.gateway.s3.objects.conditions import check_read, check_write_conditions
from blockstore.gateway.s3.objects.headers import metadata_from
from blockstore.gateway.s3.objects.tagging import check_metadata_fits, may_see_tags
from blockstore.gateway.s3.request import S3Request, check_name, percent_decode, version_id_of
from blockstore.gateway.s3.snapshot_folder import locate
from blockstore.gateway.s3.tags import tags_of_header
from blockstore.gateway.s3.versions.headers import SOURCE_VERSION_HEADER, version_headers, written_stamp
from blockstore.gateway.s3.versions.upload_locks import check_upload_lock, finish_upload
from blockstore.gateway.s3.xml_documents import document, etag_leaf, iso_date, leaf
from blockstore.models.bucket import encode_meta, key_of
from blockstore.models.s3_checksums import FULL_OBJECT, StoredChecksum, with_checksum
from blockstore.models.s3_metadata import (
    ETAG,
    IMPORT,
    IMPORT_SOURCE,
    PART_CHECKSUMS,
    PARTS,
    find_tags,
    s3_etag,
    shrink_to_fit,
    with_etag,
    with_tags,
    without_content_entries,
)
from blockstore.runtime.http.messages import HttpResponse

COPY_SOURCE = "x-amz-copy-source"


def source_of(call: S3Request) -> tuple[str, str, int | None]:
    """Return the bucket, object name and version ID of the copy source."""
    path, _, version = call.headers[COPY_SOURCE].partition("?versionId=")
    # Amazon S3 form-decodes this header, and clients such as s5cmd rely on that: a literal plus is `%2B`.
    bucket, _, name = (
        percent_decode(path.replace("+", " ").encode("latin-1")).removeprefix("/").partition("/")
    )
    if not (bucket and name):
        raise S3Error("InvalidArgument", f"{COPY_SOURCE} must have the form BUCKET/KEY.")
    check_name(name)
    return bucket, name, version_id_of(version)


async def open_source(
    call: S3Request, buckets: BucketCache, span: ObjectRange = FULL_RANGE
) -> ObjectDownload:
    """Open the copy source, and check the request's conditions on it."""
    bucket, name, version_id = source_of(call)

    async def read(origin: OpenBucket) -> ObjectDownload:
        call.check_policy_bucket(bucket, origin.session.volume)
        origin = origin.seen_by(call.key, bucket)
        return await read_object(origin, *await locate(origin, name), span, version_id)

    try:
        source = await buckets.use(bucket, read, is_repeatable=True)
    except NotFound as error:
        raise s3_error_of(error, name) from None
    except VersionIsMarker:
        raise S3Error("InvalidRequest", "The source of a copy must not be a delete marker.") from None
    check_read(call.headers, source, f"{COPY_SOURCE}-")
    return source


async def copy_object(
    call: S3Request, bucket: OpenBucket, buckets: BucketCache, intake: UploadBudget
) -> HttpResponse:
    """Handle CopyObject, by reference within a bucket if possible, else by streaming."""
    directive = _directive_of(call, "x-amz-metadata-directive")
    replaces_tags = _directive_of(call, "x-amz-tagging-directive") == "REPLACE"
    if call.headers.get("x-amz-tagging") and not replaces_tags:
        raise S3Error("InvalidRequest", "x-amz-tagging on a copy requires x-amz-tagging-directive: REPLACE.")
    refuse_composite(call.headers)
    origin, name, version_id = source_of(call)
    is_unchanged = directive == "COPY" and not replaces_tags and not requested_algorithm(call.headers)
    is_onto_itself = (origin, name, version_id) == (call.bucket, call.name, None)
    if is_onto_itself and is_unchanged and ENCRYPTION_HEADER not in call.headers:
        raise S3Error(
            "InvalidRequest", "Copying an object onto itself requires x-amz-metadata-directive: REPLACE."
        )
    lock = await check_upload_lock(call, bucket)
    expected = await check_write_conditions(call, bucket)
    source = await open_source(call, buckets)
    if directive == "COPY":
        metadata = without_content_entries(source.metadata)
        metadata |= {
            mark: source.metadata[mark] for mark in (IMPORT, IMPORT_SOURCE) if mark in source.metadata
        }
    else:
        metadata = metadata_from(call.headers)
    if replaces_tags:
        tags = tags_of_header(call.headers.get("x-amz-tagging", ""))
    else:
        tags = find_tags(source.metadata) if may_see_tags(call, origin, name) else {}
    metadata = with_tags(metadata, tags)
    check_metadata_fits(metadata)
    now = time.time()
    if origin == call.bucket:
        metadata, checksum = await _describe_shared_data(call, intake, source, metadata, now)
        etag, stamp = await _copy_by_reference(bucket, call.name, source, metadata, expected, now)
    else:
        etag, stamp, checksum = await _copy_by_streaming(call, bucket, intake, source, metadata, expected)
    response = document(
        "CopyObjectResult",
        etag_leaf(etag),
        leaf("LastModified", iso_date(int(now))),
        checksum_elements(checksum),
    )
    response.headers |= version_headers(source.stamp, SOURCE_VERSION_HEADER)
    response.headers |= await finish_upload(call, bucket, stamp, lock)
    return response


def _directive_of(call: S3Request, header: str) -> str:
    directive = call.headers.get(header, "COPY")
    if directive not in ("COPY", "REPLACE"):
        raise S3Error("InvalidArgument", f"{header} must be COPY or REPLACE.")
    return directive


async def _copy_by_streaming(
    call: S3Request,
    bucket: OpenBucket,
    intake: UploadBudget,
    source: ObjectDownload,
    metadata: dict[str, str],
    expected: ExpectedVersion,
) -> tuple[str, Stamp | None, StoredChecksum | None]:
    """Write the source's bytes as an object with one part, and return its ETag, version and checksum."""
    stored = stored_checksum_of(source)
    algorithm = requested_algorithm(call.headers) or ("" if stored is None else stored.algorithm)
    checksum = ComputedChecksum(algorithm) if algorithm else None
    etag, stamp = await write_object(
        bucket,
        intake,
        call.name,
        source.read,
        metadata,
        expected=expected,
        checksums=checksum,
        stored_checksum=None if checksum is None else checksum.result,
        known_size=source.entry.size,
    )
    return etag, stamp, None if checksum is None else checksum.result()


async def _describe_shared_data(
    call: S3Request, intake: UploadBudget, source: ObjectDownload, metadata: dict[str, str], now: float
) -> tuple[dict[str, str], StoredChecksum | None]:
    """Return `metadata` with the entries that describe the source's bytes, and the checksum among them."""
    crc, checksum = source.entry.crc, stored_checksum_of(source)
    algorithm, kept = requested_algorithm(call.headers), [ETAG, PARTS]
    if checksum is not None and not algorithm and requested_type(call.headers):
        algorithm = checksum.algorithm
    if not algorithm or (
        checksum is not None and (checksum.algorithm, checksum.type) == (algorithm, FULL_OBJECT)
    ):
        kept += [] if checksum is None else [PART_CHECKSUMS]
    elif algorithm == "CRC32C":
        checksum = native_checksum(crc)
    else:
        md5, checksum = await _compute_checksums(intake, source, algorithm)
        metadata, kept = with_etag(metadata, md5, crc), []
    metadata = metadata | {name: source.metadata[name] for name in kept if name in source.metadata}
    if checksum is not None:
        metadata = with_checksum(metadata, checksum, crc, now)
    metadata = shrink_to_fit(metadata, PART_CHECKSUMS, PARTS)
    check_metadata_fits(metadata)
    return metadata, checksum


async def _compute_checksums(
    intake: UploadBudget, source: ObjectDownload, algorithm: str
) -> tuple[str, StoredChecksum]:
    """Read the source, and return its MD5 and its checksum in `algorithm`."""
    if source.entry.size > PUT_BYTES_MAX:
        raise S3Error(
            "InvalidRequest",
            f"A copy can compute {algorithm} for at most 5 GiB. Omit the algorithm, or use a multipart copy.",
        )
    md5, checksum = hashlib.md5(usedforsecurity=False), ComputedChecksum(algorithm)
    while piece := await source.read():
        for update in (md5.update, checksum.update):
            await intake.run_hashing(partial(update, piece))
    return md5.hexdigest(), checksum.result()


async def _copy_by_reference(
    bucket: OpenBucket,
    name: str,
    source: ObjectDownload,
    metadata: dict[str, str],
    expected: ExpectedVersion,
    now: float,
) -> tuple[str, Stamp | None]:
    """Copy an object within its bucket without moving data, and return its ETag and version."""
    entry, meta = source.entry, encode_meta(metadata, now)
    unchanged = () if source.at else ((entry.key, entry.sequence),)

    async def commit(version: int) -> WriteResponse:
        mutation = KeyMutation(key_of(name), meta, expected=version, source=entry.key, at=source.at)
        return await bucket.session.request(ChangeKeys((mutation,), unchanged), None)

    try:
        written = await expected.commit(commit)
    except PreconditionFailed:
        if not await expected.is_current():
            raise
        raise Unavailable("The source object was changed during the copy. Retry the request.") from None
    return s3_etag(metadata, written.sequence, entry.crc, now), written_stamp(written)
