"""What S3 keeps of an object besides its bytes, as entries of the object's metadata.

Their names begin with a colon, which no header's name has: so they meet nothing that a client can set as
`x-amz-meta-…`, and the format of metadata stays as it is.

| name | value |
| --- | --- |
| `:etag` | `MD5/CRC32C`, or `MD5-PARTS/CRC32C`. It counts only while the CRC is the object's. |
| `:upload` | the upload in parts that made the object |
| `:import` | `SOURCE/CRC32C`, where SOURCE is a hash of the S3 object version that was imported |
| `:content-type` and the others of `KEPT_HEADERS` | as the header was sent |
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from blockstore.kinds.bucket import etag_of

ETAG: Final = ":etag"
UPLOAD: Final = ":upload"
IMPORT: Final = ":import"
CONTENT_TYPE: Final = ":content-type"
KEPT_HEADERS: Final = (
    "content-type", "cache-control", "content-disposition", "content-encoding", "content-language", "expires",
)  # fmt: skip

_is_etag = re.compile(r"[0-9a-f]{32}(-[0-9]{1,5})?").fullmatch


def marked(metadata: Mapping[str, str], etag: str, crc: int) -> dict[str, str]:
    """`metadata` of an object with that ETag, whose bytes have that checksum."""
    return {**metadata, ETAG: f"{etag}/{crc:08x}"}


def without_content_entries(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the metadata to keep when an object's bytes change. The CRC alone cannot detect every change."""
    return {name: value for name, value in metadata.items() if name not in (ETAG, UPLOAD, IMPORT)}


def s3_etag(metadata: Mapping[str, str], sequence: int, crc: int) -> str:
    """Without quotes. A program may change an object's bytes and keep its metadata: then, and for what never
    came through the door, it is the store's own etag, whose dash tells clients that it is no MD5."""
    etag, _, of = metadata.get(ETAG, "").partition("/")
    return etag if of == f"{crc:08x}" and _is_etag(etag) else etag_of(sequence, crc)
