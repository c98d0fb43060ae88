"""Reading the objects of any S3 bucket by their exact keys.

obstore treats keys as paths and cannot address `a//b` or `/a`. Such keys use the workaround in `listing.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from blockstore.errors import InvalidRequest
from blockstore.s3_client.connection import S3Connection
from blockstore.s3_client.listing import S3ListEntry, format_url, list_objects

_STANDARD_ATTRIBUTES = (
    "Cache-Control",
    "Content-Disposition",
    "Content-Encoding",
    "Content-Language",
    "Content-Type",
)
"""The library capitalizes these and "Storage-Class". The names of user metadata are in lower case."""


class ObjectHeaders(NamedTuple):
    """What a response says about the complete object."""

    size: int
    etag: str
    standard: dict[str, str]  # by header name, in lower case
    user_metadata: dict[str, str]  # without the prefix `x-amz-meta-`


class S3ObjectRange(NamedTuple):
    data: bytes
    headers: ObjectHeaders


class BucketReader:
    """A thread-safe reader for the objects below a prefix."""

    def __init__(self, s3: S3Connection, path: str) -> None:
        """Create a reader for the folder `path`, or "" for everything.

        `s3` must refer to the bucket's root.
        """
        self._s3 = s3
        self.prefix = f"{path.strip('/')}/" if path.strip("/") else ""
        """The prefix of all listed keys."""
        self.is_protected = not self._s3.is_plain
        """Whether TLS would detect corruption in transit."""

    def __str__(self) -> str:
        return self._s3.url

    @property
    def connection(self) -> S3Connection:
        return self._s3

    def stop_retrying(self) -> None:
        """Stop retrying failed requests."""
        self._s3.retry.stop_retrying()

    def list(self) -> Iterator[S3ListEntry]:
        """Yield all objects below the prefix."""
        return list_objects(self._s3, self.prefix)

    def read(self, key: str, start: int, length: int, version: str = "") -> S3ObjectRange:
        """Read a range of an object or version. With a `length` of 0, only the headers are read.

        Raises:
            InvalidRequest: No URL can address the key, or the library cannot decode the object's headers.
        """
        url, is_path = format_url(self._s3, key, {}), all(key.split("/")) and key.isprintable()

        def read(store: Any) -> S3ObjectRange:
            name = key
            if not is_path:
                name = "-"
                store = self._s3.store_at(url, length)
            try:
                options: Any = {"range": (start, start + length)} if length else {}
                options |= {"version": version} if version else {}
                response = self._s3.library.get(store, name, options=options)
            except self._s3.exceptions.GenericError as error:
                if "contained non UTF-8 characters" in str(error):  # Retrying would not help.
                    raise InvalidRequest(
                        f"{key!r} has a header that is not ASCII, which obstore cannot read. "
                        "Copy this object with another S3 client."
                    ) from error
                raise
            headers = _headers_of(response)
            return S3ObjectRange(bytes(response.bytes()) if length else b"", headers)

        return self._s3.request(key, read, length)


def _headers_of(response: Any) -> ObjectHeaders:
    """Extract the size, ETag, standard headers and user metadata from an obstore response."""
    attributes = dict(response.attributes)
    attributes.pop("Storage-Class", None)
    standard = {name.lower(): attributes.pop(name) for name in _STANDARD_ATTRIBUTES if name in attributes}
    etag = str(response.meta.get("e_tag") or "").strip('"')
    return ObjectHeaders(response.meta["size"], etag, standard, attributes)
