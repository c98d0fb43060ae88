"""Storing a request body as an object, with the ETag that S3 clients expect."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from blockstore.client.versions import stamp_of
from blockstore.codec.messages import ANY
from blockstore.codec.versions import Stamp
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.expected_version import ExpectedVersion
from blockstore.gateway.objects.upload_buffer import BodyChecksums, UploadBudget
from blockstore.models.bucket import encode_meta, key_of
from blockstore.models.s3_checksums import StoredChecksum, with_checksum
from blockstore.models.s3_metadata import with_etag
from blockstore.objects.streaming import put_pieces
from blockstore.runtime.http.messages import Read


async def write_object(
    bucket: OpenBucket,
    intake: UploadBudget,
    name: str,
    read: Read,
    metadata: Mapping[str, str],
    *,
    expected: int | ExpectedVersion = ANY,
    checksums: BodyChecksums | None = None,
    stored_checksum: Callable[[], StoredChecksum] | None = None,
    known_size: int = 0,
) -> tuple[str, Stamp | None]:
    """Durably store the data from `read` as the object `name`, and return its ETag and version, if any.

    If reading or checksum verification fails, the bucket is unchanged. `stored_checksum` is called after the
    last byte.

    Raises:
        InvalidRequest: The object is too large. If `known_size` shows that, nothing is read.
        PreconditionFailed: The current state does not match `expected`.
    """
    key = key_of(name)
    async with intake.gather(read, bucket.window, checksums) as pieces:

        def meta(crc: int) -> bytes:
            entries, now = with_etag(metadata, pieces.md5, crc), time.time()
            if stored_checksum is not None:
                entries = with_checksum(entries, stored_checksum(), crc, now)
            return encode_meta(entries, now)

        entry = await put_pieces(bucket.session, key, pieces, meta, expected=expected, known_size=known_size)
    return pieces.md5, stamp_of(entry) if entry.stamp else None
