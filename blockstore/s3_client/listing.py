"""S3 listings that preserve every key exactly, and never end early without an error."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import unquote_plus
from xml.etree import ElementTree

from blockstore.errors import InvalidRequest, Unavailable
from blockstore.s3_client.connection import S3Connection
from blockstore.s3_client.responses import MalformedResponse, S3ErrorResponse

if TYPE_CHECKING:
    from blockstore.s3_client.client import S3Client

PAGE_KEYS = 1_000

_ROOT_TAGS = {"list_objects_v2": "ListBucketResult", "list_object_versions": "ListVersionsResult"}


class S3ListEntry(NamedTuple):
    key: str
    size: int
    modified: float  # Unix time
    etag: str
    version: str = ""  # The version ID, or "" for whichever version is current.


class S3Page(NamedTuple):
    document: ElementTree.Element
    entries: list[tuple[ElementTree.Element, S3ListEntry]]  # in the server's order

    def has_more(self, position: str) -> bool:
        """Return True if the listing continues. `position` is where the page says that it does."""
        return (
            self.document.findtext("IsTruncated", "true" if position else "false").strip().lower() == "true"
        )


def list_objects(s3: S3Connection, prefix: str) -> Iterator[S3ListEntry]:
    """Yield the objects whose keys start with `prefix`."""
    return _follow_pages(s3.url, prefix, partial(fetch_page, s3, "list_objects_v2"))


def try_find_key(s3: S3Connection, key: str, client: S3Client) -> bool:
    """Make one attempt to find out from a listing whether an object exists."""

    def fetch(**parameters: object) -> S3Page:
        return _try_fetch_page(s3.url, "list_objects_v2", parameters, client)

    return any(entry.key == key for entry in _follow_pages(s3.url, key, fetch))


def _follow_pages(url: str, prefix: str, fetch: Callable[..., S3Page]) -> Iterator[S3ListEntry]:
    position: dict[str, str] = {}
    while True:
        page = fetch(Prefix=prefix, MaxKeys=PAGE_KEYS, **position)
        yield from (entry for _, entry in page.entries)
        token = page.document.findtext("NextContinuationToken", "")
        if not page.has_more(token):  # An empty page need not be the last one.
            return
        if token in ("", position.get("ContinuationToken")):
            raise Unavailable(f"{url} sent an incomplete listing without a new continuation token.")
        position = {"ContinuationToken": token}


def fetch_page(s3: S3Connection, operation: str, **parameters: object) -> S3Page:
    """Fetch one page of a listing of objects or versions."""
    return s3.request("", partial(_try_fetch_page, s3.url, operation, parameters))


def _try_fetch_page(url: str, operation: str, parameters: dict[str, object], client: S3Client) -> S3Page:
    try:
        document = client.call(operation, EncodingType="url", **parameters)["Document"]
    except S3ErrorResponse as response:
        if response.status == 404 and not response.code:  # A web server or a proxy has no such path.
            raise MalformedResponse("it sent the status 404 without an S3 error") from None
        raise
    if document.tag == "ListBucketResult" != _ROOT_TAGS[operation]:  # The server has ignored the query.
        raise InvalidRequest(f"{url} cannot list object versions.")
    if document.tag != _ROOT_TAGS[operation]:
        raise MalformedResponse(f"it sent the document {document.tag[:50]!r} instead of a listing")
    elements = [each for each in document if each.tag in ("Contents", "Version", "DeleteMarker")]
    is_encoded = is_url_encoded(document)
    return S3Page(document, [(each, parse_entry(each, is_encoded=is_encoded)) for each in elements])


def is_url_encoded(document: ElementTree.Element) -> bool:
    """Return True if a listing's keys are encoded. Amazon then sends a space as `+`, and a plus as `%2B`."""
    return document.findtext("EncodingType") == "url"


def parse_entry(element: ElementTree.Element, *, is_encoded: bool) -> S3ListEntry:
    key = element.findtext("Key", "")
    try:
        return S3ListEntry(
            unquote_plus(key) if is_encoded else key,
            int(element.findtext("Size", "0")),
            datetime.fromisoformat(element.findtext("LastModified", "")).timestamp(),
            element.findtext("ETag", "").strip('"'),
        )
    except ValueError, OverflowError:
        raise MalformedResponse(f"it listed {key[:200]!r} with an invalid size or time") from None
