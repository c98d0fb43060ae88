"""S3 listings that preserve every key exactly.

obstore fails a listing that contains a key such as `a//b`, and mistakes an error with status 200 for an empty
page. This module therefore builds and parses the requests, and obstore only signs and sends them. The query
is embedded in the bucket URL, and the path that obstore appends becomes a parameter that S3 ignores. Each
page needs a new connection.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import NamedTuple
from urllib.parse import quote, unquote_plus, urlencode
from xml.etree import ElementTree

from blockstore.errors import InvalidRequest, Unavailable
from blockstore.ids import MiB
from blockstore.s3_client.connection import S3Connection

IGNORED_PARAMETER = "x-blockstore="
"""S3 ignores parameters that start with `x-`. The `/NAME` that obstore appends becomes this one's value."""

PAGE_KEYS = 1_000
PAGE_BYTES = MiB
"""An upper estimate of a page's size, which is typically a few hundred KiB."""


class S3ListEntry(NamedTuple):
    key: str
    size: int
    modified: float  # Unix time
    etag: str
    version: str = ""  # The version ID, or "" for whichever version is current.


def list_objects(s3: S3Connection, prefix: str, after: str = "") -> Iterator[S3ListEntry]:
    """Yield the objects whose keys start with `prefix` and sort after `after`, in byte order."""
    query = {"list-type": "2", "encoding-type": "url", "prefix": prefix, "max-keys": str(PAGE_KEYS)}
    if after:
        query["start-after"] = after
    while True:
        page = fetch_page(s3, query, "ListBucketResult")
        is_encoded = page.findtext("EncodingType") == "url"
        for element in page.iterfind("Contents"):
            yield parse_entry(element, is_encoded=is_encoded)
        token = page.findtext("NextContinuationToken", "")
        if page.findtext("IsTruncated", "true" if token else "false").strip().lower() != "true":
            return
        if not token:
            raise Unavailable(f"{s3.url} sent an incomplete listing without a continuation token.")
        query["continuation-token"] = token


def parse_entry(element: ElementTree.Element, *, is_encoded: bool) -> S3ListEntry:
    key = element.findtext("Key", "")
    return S3ListEntry(
        unquote_plus(key) if is_encoded else key,
        int(element.findtext("Size", "0")),
        datetime.fromisoformat(element.findtext("LastModified", "")).timestamp(),
        element.findtext("ETag", "").strip('"'),
    )


def fetch_page(s3: S3Connection, query: Mapping[str, str], tag: str) -> ElementTree.Element:
    """Fetch one page of a listing, whose root element is `tag`."""

    def attempt() -> ElementTree.Element:
        page = try_fetch_document(s3, "", query)
        if page.tag == "ListBucketResult" != tag:  # The server has ignored the query.
            raise InvalidRequest(f"{s3.url} cannot list object versions.")
        if page.tag != tag:
            raise Unavailable(f"{s3.url} did not return a listing: {page.findtext('Message', page.tag)}.")
        return page

    return s3.retry.run(attempt)


def format_url(s3: S3Connection, key: str, query: Mapping[str, str], *, is_write: bool = False) -> str:
    """Return the URL for `store_at` that addresses an object, or the bucket if `key` is empty."""
    if {".", ".."} & set(key.split("/")):
        raise InvalidRequest(
            f"Cannot read {key!r} from S3 because a URL cannot contain the path segments '.' or '..'."
        )
    # Some servers refuse a write with an unknown parameter. The appended path then becomes a fragment.
    parameters = urlencode(query, quote_via=quote) + (
        "#" if is_write else "&" * bool(query) + IGNORED_PARAMETER
    )
    return f"{s3.address()}{'/' if key else ''}{quote(key)}?{parameters}"


def try_fetch_document(
    s3: S3Connection, key: str, query: Mapping[str, str], subject: str = ""
) -> ElementTree.Element:
    """Make one attempt to fetch an XML document, and strip the namespace from its tags."""
    store = s3.store_at(format_url(s3, key, query), PAGE_BYTES)
    text = s3.try_once(subject, lambda _: bytes(s3.library.get(store, "-").bytes()), PAGE_BYTES)
    try:
        document = ElementTree.fromstring(text or (b"<Empty/>" if subject else b""))
    except ElementTree.ParseError as error:
        raise Unavailable(
            f"{s3.url} returned a malformed {'response' if subject else 'listing'}: {error}."
        ) from error
    for element in document.iter():
        element.tag = element.tag.rpartition("}")[2]
    return document
