"""Reading the objects of any S3 bucket by their exact keys."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from blockstore.errors import BlockStoreError, InvalidRequest
from blockstore.s3_client.connection import S3Connection
from blockstore.s3_client.listing import S3ListEntry, list_objects
from blockstore.s3_client.responses import MalformedResponse

if TYPE_CHECKING:
    from blockstore.s3_client.client import S3Client

_STANDARD_HEADERS = (
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
)
_USER_PREFIX = "x-amz-meta-"


class ObjectHeaders(NamedTuple):
    """What a response says about the complete object."""

    size: int
    etag: str
    standard: dict[str, str]  # by header name, in lower case
    user_metadata: dict[str, str]  # without the prefix `x-amz-meta-`
    has_tags: bool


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
        """Read a range of an object or version. A `length` of 0 is for an object that was listed as empty.

        Raises:
            InvalidRequest: No URL can address the key.
        """

        def read(client: S3Client) -> S3ObjectRange:
            return try_read_range(self._s3, client, key, start, length or None, version)

        return self._s3.request(key, read)

    def fetch_tags(self, key: str, version: str = "") -> dict[str, str]:
        """Return the tags of an object or version."""
        parameters = {"Key": check_key(key)} | ({"VersionId": version} if version else {})

        def fetch(client: S3Client) -> dict[str, str]:
            tags = client.call("get_object_tagging", **parameters)["Document"].find("TagSet")
            if tags is None:
                raise MalformedResponse("it sent another document instead of tags")
            return {tag.findtext("Key", ""): tag.findtext("Value", "") for tag in tags}

        return self._s3.request(f"the tags of {key}", fetch)

    def fetch_part_bytes(self, key: str, version: str = "") -> int:
        """Return the size of the first part of a multipart object, or 0 if the server does not say."""
        parameters = dict(self._s3.settings.get_parameters, Key=check_key(key))
        if version:
            parameters["VersionId"] = version
        try:  # The size is only a hint, so one attempt is enough.
            response = self._s3.try_once(
                key, lambda client: client.call("head_object", PartNumber=1, **parameters)
            )
        except BlockStoreError:
            return 0
        return int(response.get("ContentLength", 0))


def check_key(key: str) -> str:
    """Refuse a key that a server or a proxy could resolve to another object."""
    if {".", ".."} & set(key.split("/")):
        raise InvalidRequest(
            f"Cannot read {key!r} from S3 because a URL cannot contain the path segments '.' or '..'."
        )
    return key


def try_read_range(
    s3: S3Connection, client: S3Client, key: str, start: int, length: int | None, version: str = ""
) -> S3ObjectRange:
    """Make one attempt to read `length` bytes, or up to the object's end."""
    parameters = dict(s3.settings.get_parameters, Key=check_key(key))
    if start or length is not None:
        parameters["Range"] = f"bytes={start}-{'' if length is None else start + length - 1}"
    if version:
        parameters["VersionId"] = version
    response = client.call("get_object", **parameters)
    data = response["Body"]
    size = response["ContentRange"].rpartition("/")[2] if "ContentRange" in response else str(len(data))
    if not (size.isascii() and size.isdecimal() and len(size) < 20):
        raise MalformedResponse("it did not state the object's size")
    if len(data) != (expected := min(int(size) - start, int(size) if length is None else length)):
        raise MalformedResponse(f"it sent {len(data):,} bytes instead of {expected:,}")
    return S3ObjectRange(data, _extract_headers(response, int(size)))


def _extract_headers(response: Mapping[str, Any], size: int) -> ObjectHeaders:
    headers = {name: _as_text(value) for name, value in response["ResponseMetadata"]["HTTPHeaders"].items()}
    return ObjectHeaders(
        size,
        headers.get("etag", "").strip('"'),
        {name: headers[name] for name in _STANDARD_HEADERS if name in headers},
        {name.removeprefix(_USER_PREFIX): headers[name] for name in headers if name.startswith(_USER_PREFIX)},
        bool(response.get("TagCount")),
    )


def _as_text(value: str) -> str:
    """Reinterpret a Latin-1 header value as UTF-8 if it is valid UTF-8."""
    try:
        return value.encode("latin-1").decode()
    except UnicodeError:
        return value
