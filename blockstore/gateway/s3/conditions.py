"""The headers `If-…`. Source: RFC 9110, section 13.2.2, for their order."""

from __future__ import annotations

from collections.abc import Mapping
from email.utils import mktime_tz, parsedate_tz

from blockstore.codec.messages import ABSENT, ANY
from blockstore.errors import NotFound
from blockstore.gateway.http.messages import http_date
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.reading import Download, stat_object
from blockstore.gateway.s3.call import Call
from blockstore.gateway.s3.errors import S3Error
from blockstore.kinds.bucket import is_of_object


def check_read(headers: Mapping[str, str], version: Download, prefix: str = "") -> None:
    """Raise NotModified or PreconditionFailed. `prefix` stands before the headers' names for the source of a
    copy, where every condition that does not hold is a failure."""
    if (wanted := headers.get(f"{prefix}if-match")) is not None:
        if not _names(wanted, version.etag):
            raise _failed("has another ETag")
    elif _is_later(version.modified, headers.get(f"{prefix}if-unmodified-since")) is True:
        raise _failed("was changed since then")
    if (unwanted := headers.get(f"{prefix}if-none-match")) is not None:
        is_known = _names(unwanted, version.etag)
    else:
        is_known = _is_later(version.modified, headers.get(f"{prefix}if-modified-since")) is False
    if is_known and prefix:
        raise _failed("has not changed")
    if is_known:
        told = {"ETag": f'"{version.etag}"', "Last-Modified": http_date(int(version.modified))}
        raise S3Error("NotModified", "", told)


def is_range_wanted(headers: Mapping[str, str], version: Download) -> bool:
    """With `If-Range`, only of the version of which the client has the rest."""
    return headers.get("if-range") in (None, f'"{version.etag}"', http_date(int(version.modified)))


async def expected_version(call: Call, bucket: OpenBucket) -> int:
    """What a change must find in the journal for the request's conditions to hold, so that of racing writers
    one wins. It is looked up now, so that a put that is refused need not send its body."""
    wanted, unwanted = call.headers.get("if-match"), call.headers.get("if-none-match")
    if wanted is None and unwanted is None:
        return ANY
    try:
        version = await stat_object(bucket, call.name)
    except NotFound as error:
        if wanted is None and is_of_object(error):
            return ABSENT
        raise
    if wanted is not None and not _names(wanted, version.etag):
        raise _failed("has another ETag")
    if unwanted is not None and _names(unwanted, version.etag):
        raise _failed("is there already")
    return version.entry.sequence


def _names(text: str, etag: str) -> bool:
    return text == "*" or etag in (one.strip().removeprefix("W/").strip('"') for one in text.split(","))


def _is_later(modified: float, date: str | None) -> bool | None:
    """None without a date that can be read: then the condition does not count."""
    try:
        parsed = parsedate_tz(date) if date else None
        return None if parsed is None else int(modified) > mktime_tz(parsed)
    except (ValueError, OverflowError):
        return None


def _failed(why: str) -> S3Error:
    return S3Error("PreconditionFailed", f"The object {why}.")
