"""Object and range reads for HTTP responses. Large objects are streamed in pieces."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Final

from blockstore.client.cluster import ClusterSession
from blockstore.client.reads.snapshot_reader import VersionSource
from blockstore.client.versions import VersionRef, fetch_version_entry, locate_version, no_version, stamp_of
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import NULL_ID, Entry, Found
from blockstore.codec.segments import is_segmented
from blockstore.codec.versions import Stamp
from blockstore.errors import Corrupt, NotFound, PreconditionFailed, Unavailable
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.local_download import LocalDownload
from blockstore.ids import MiB
from blockstore.models.bucket import decode_meta, decode_object_record, key_of, reword_missing_key
from blockstore.models.s3_metadata import s3_etag
from blockstore.runtime.http.messages import HttpResponse

PIECE_BYTES: Final = 1 * MiB
"""The amount that the gateway buffers for a slow client."""

_RANGE = re.compile(r"bytes=([0-9]{0,18})-([0-9]{0,18})")


@dataclass(frozen=True, slots=True)
class ObjectRange:
    """The byte range [start, end). An `end` of -1 means the end, and a negative `start` counts from it."""

    start: int = 0
    end: int = -1

    def within(self, size: int) -> tuple[int, int]:
        """Resolve the range to start and end offsets in an object of `size` bytes."""
        start = max(0, size + self.start) if self.start < 0 else min(self.start, size)
        return start, size if self.end < 0 else min(self.end, size)


FULL_RANGE: Final = ObjectRange()


def parse_range(text: str) -> ObjectRange | None:
    """Parse a `Range` header.

    Return None for multiple or malformed ranges, which select the entire object (RFC 9110, 14.2).
    """
    match = _RANGE.fullmatch(text)
    if match is None or not (match[1] or match[2]):
        return None
    if not match[1]:
        return ObjectRange(-int(match[2])) if int(match[2]) else ObjectRange(0, 0)
    if not match[2]:
        return ObjectRange(int(match[1]))
    return ObjectRange(int(match[1]), int(match[2]) + 1) if int(match[2]) >= int(match[1]) else None


class VersionIsMarker(Exception):
    """The version that a request names by its ID is a delete marker."""

    def __init__(self, stamp: Stamp) -> None:
        super().__init__("This version is a delete marker, which can only be deleted.")
        self.stamp = stamp


def find_last_modified(entry: Entry, stamp: Stamp) -> float:
    """Return the time that S3 reports for a version: that of its creation, unless it was given another."""
    record = decode_object_record(entry.meta)
    return stamp.created if stamp.created and record.written is None else record.modified


class ObjectDownload:
    """A byte range of one object version. Reads fail rather than mix in data from another version.

    Attributes:
        modified: The time in the object's metadata, to which its checksum is bound.
        last_modified: The time that S3 reports (`find_last_modified`).
        created_sequence: The sequence of the write. Unlike the entry's, it survives changes of a version.
        stamp: The version's ID and locks. In a snapshot it is None, because an index has no stamps.
    """

    def __init__(
        self, source: VersionSource, at: int, lookup: Found, span: ObjectRange, data: bytes | None
    ) -> None:
        self._source, self._lookup, self._data = source, lookup, data
        self.at = at
        self.entry = entry = lookup.entry
        self.modified, self.metadata = decode_meta(entry.meta)
        self.stamp = stamp = stamp_of(entry) if entry.stamp and not at else None
        self.created_sequence = stamp.id if stamp else entry.sequence
        self.last_modified = find_last_modified(entry, stamp) if stamp else self.modified
        self.etag = s3_etag(self.metadata, self.created_sequence, entry.crc, self.modified)
        self.start, self.end = span.within(entry.size)
        self._position, self._crc = self.start, 0
        self._local: LocalDownload | None = None

    def allow_local_reads(self, cluster: ClusterSession) -> None:
        """Read a range of several pieces from the files of nodes on this machine, where that is possible."""
        extents, placements = self.entry.extents, self._lookup.placements
        if self.end - self.start > PIECE_BYTES and cluster.near is not None and not is_segmented(extents):
            self._local = LocalDownload(
                cluster.near, cluster.caller, cluster.nodes, extents, placements, self.end
            )

    async def read(self) -> bytes:
        """Return the next piece, or b"" at the end. Raise Unavailable if the version no longer exists."""
        start, end, entry = self._position, self.end, self.entry
        if start >= end:
            return b""
        if self._data is not None:
            self._position = end
            return self._data
        self._position = until = min(end, start + PIECE_BYTES)
        piece = None if self._local is None else await self._local.read(start, until)
        if piece is None:
            try:
                piece = await self._source.fetch_version(self._lookup, self.at, start, until, None)
            except PreconditionFailed as error:
                raise Unavailable(str(error)) from None
        if end - self.start == entry.size > PIECE_BYTES:
            self._crc = crc32c(piece, self._crc)
            if until == end and self._crc != entry.crc:
                raise Corrupt(f"Object {entry.key!r}", "checksum mismatch")
        return piece

    async def response(self, status: int, headers: dict[str, str]) -> HttpResponse:
        """Return a response. The first piece is read now, while an error status can still be sent."""
        first = await self.read()
        if self._position >= self.end:
            return HttpResponse(status, headers, first)
        return HttpResponse(status, headers, self._pieces(first), self.end - self.start)

    async def _pieces(self, piece: bytes) -> AsyncGenerator[bytes]:
        """Yield `piece` and then the remaining pieces of the download."""
        while piece:
            yield piece
            piece = await self.read()


async def read_object(
    bucket: OpenBucket, name: str, at: int = 0, span: ObjectRange = FULL_RANGE, version_id: int | None = None
) -> ObjectDownload:
    """Open the current object, its state at snapshot sequence `at`, or the version with an ID.

    Raises:
        NotFound: The object or version does not exist.
        VersionIsMarker: `version_id` belongs to a delete marker.
    """
    source, key, start = bucket.find_source(at), key_of(name), max(0, span.start)
    if version_id is not None and await _may_have_versions(bucket, (key, version_id), at):
        lookup, data = await locate_version(bucket.session, (key, version_id), start, span.end, None)
        _check_version(bucket, (key, version_id), lookup.entry)
    else:
        try:
            lookup, data = await source.fetch_inline(key, at, start, span.end, None)
        except NotFound as error:
            raise reword_missing_key(bucket.session.name, name, error) from None
    if data is not None and span.start < 0:
        data = data[span.start :]
    download = ObjectDownload(source, at, lookup, span, data)
    download.allow_local_reads(bucket.session.cluster)
    return download


async def stat_object(
    bucket: OpenBucket, name: str, at: int = 0, span: ObjectRange = FULL_RANGE, version_id: int | None = None
) -> ObjectDownload:
    """Open an object like `read_object`, but fetch only its metadata."""
    source, key = bucket.find_source(at), key_of(name)
    if version_id is not None and await _may_have_versions(bucket, (key, version_id), at):
        entry = await fetch_version_entry(bucket.session, (key, version_id), None)
        _check_version(bucket, (key, version_id), entry)
    else:
        try:
            entry = await source.fetch_entry(key, at, None)
        except NotFound as error:
            raise reword_missing_key(bucket.session.name, name, error) from None
    return ObjectDownload(source, at, Found(entry), span, None)


def is_listed_as(entry: Entry, version_id: int) -> bool:
    """Return False if a lookup found a null version by its number, which is not an ID that S3 lists."""
    return version_id == NULL_ID or not stamp_of(entry).is_null


async def _may_have_versions(bucket: OpenBucket, ref: VersionRef, at: int) -> bool:
    """Return False if the object is its only version, `null`. For another ID, raise NotFound instead."""
    if not at:
        return True
    if ref[1] != NULL_ID:
        raise no_version(bucket.session.name, ref)
    return False


def _check_version(bucket: OpenBucket, ref: VersionRef, entry: Entry) -> None:
    if not is_listed_as(entry, ref[1]):
        raise no_version(bucket.session.name, ref)
    if (stamp := stamp_of(entry)).is_marker:
        raise VersionIsMarker(stamp)
