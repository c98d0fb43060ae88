"""Object and range reads for HTTP responses. Large objects are streamed in pieces."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Final

from blockstore.client.reads.snapshot_reader import VersionSource
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import Found
from blockstore.errors import Corrupt, NotFound, PreconditionFailed, Unavailable
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.ids import MiB
from blockstore.models.bucket import decode_meta, key_of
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


class ObjectDownload:
    """A byte range of one object version. Reads fail rather than mix in data from another version."""

    def __init__(
        self, source: VersionSource, at: int, lookup: Found, span: ObjectRange, data: bytes | None
    ) -> None:
        self._source, self._lookup, self._data = source, lookup, data
        self.at = at
        self.entry = entry = lookup.entry
        self.modified, self.metadata = decode_meta(entry.meta)
        self.etag = s3_etag(self.metadata, entry.sequence, entry.crc, self.modified)
        self.start, self.end = span.within(entry.size)
        self._position, self._crc = self.start, 0

    async def read(self) -> bytes:
        """Return the next piece, or b"" at the end. Raise Unavailable if the version no longer exists."""
        start, end, entry = self._position, self.end, self.entry
        if start >= end:
            return b""
        if self._data is not None:
            self._position = end
            return self._data
        self._position = until = min(end, start + PIECE_BYTES)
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
    bucket: OpenBucket, name: str, at: int = 0, span: ObjectRange = FULL_RANGE
) -> ObjectDownload:
    """Open the current object, or its version at snapshot sequence `at`. Raise NotFound if it is missing."""
    source, key = bucket.find_source(at), key_of(name)
    try:
        start = max(0, span.start)
        lookup, data = await source.fetch_inline(key, at, start, span.end, None)
    except NotFound as error:
        raise bucket.bucket.not_found(name, error) from None
    if data is not None and span.start < 0:
        data = data[span.start :]
    return ObjectDownload(source, at, lookup, span, data)


async def stat_object(
    bucket: OpenBucket, name: str, at: int = 0, span: ObjectRange = FULL_RANGE
) -> ObjectDownload:
    """Open an object like `read_object`, but fetch only its metadata."""
    try:
        entry = await bucket.find_source(at).fetch_entry(key_of(name), at, None)
    except NotFound as error:
        raise bucket.bucket.not_found(name, error) from None
    return ObjectDownload(bucket.find_source(at), at, Found(entry), span, None)
