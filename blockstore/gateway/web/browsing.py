"""Fetching of folder listings, file details and file content for the web UI."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from blockstore.client.history import choose_snapshot
from blockstore.client.versions import (
    fetch_version_page,
    fetch_versioning,
    format_version_id,
    no_version,
    stamp_of,
)
from blockstore.codec.messages import Entry, KeyPage, ListKeys, ListVersions, SnapshotRecord
from blockstore.codec.versions import is_head, object_key
from blockstore.gateway.objects.buckets import OpenBucket
from blockstore.gateway.objects.reading import (
    FULL_RANGE,
    ObjectDownload,
    ObjectRange,
    VersionIsMarker,
    parse_range,
    read_object,
    stat_object,
)
from blockstore.gateway.web import media
from blockstore.gateway.web.file_page import TEXT_BYTES_MAX, FileDetails
from blockstore.gateway.web.folder_page import DeletedFile, FolderListing
from blockstore.gateway.web.security import FILE_POLICY
from blockstore.gateway.web.urls import WebPath
from blockstore.gateway.web.viewer import Viewer
from blockstore.models.bucket import CommonPrefix, ObjectInfo, name_of, prefix_key
from blockstore.models.s3_metadata import CONTENT_TYPE
from blockstore.objects.versions.reading import object_info_of, ref_of
from blockstore.runtime.http.messages import HttpRequest, HttpResponse

PAGE_NAMES = 200
"""The number of names on one page, about 80 KB of HTML."""

SIDEBAR_VERSIONS: Final = 10

REQUESTS_PER_PAGE_MAX: Final = 20
"""The maximum number of requests per page. An owner returns few or no names while it skips deleted keys."""


async def fetch_folder(
    bucket: OpenBucket,
    viewer: Viewer,
    web_path: WebPath,
    find: str = "",
    start: bytes = b"",
    *,
    with_deleted: bool = False,
) -> FolderListing:
    """Return the page of a folder that begins at `start`, limited to names that start with `find`.

    Only the viewer's prefixes are listed. The folders above them are derived from the key, so that they
    reveal nothing about the bucket. Every page costs the same, regardless of its position. A missing bucket
    or snapshot raises NotFound.
    """
    snapshots = await bucket.fetch_snapshots()
    is_versioned = web_path.is_writable and await fetch_versioning(bucket.session, None) is not None
    with_deleted = with_deleted and is_versioned
    at, entries, rest = _sequence(web_path, snapshots), list[Entry | CommonPrefix](), start
    pending = deque(_listed_prefixes(viewer, web_path, find, start))
    n_requests = 0
    while pending and len(entries) < PAGE_NAMES and n_requests < REQUESTS_PER_PAGE_MAX:
        prefix, is_subfolder = pending[0]
        if is_subfolder:
            entries.append(CommonPrefix(name_of(prefix)))
        else:
            limit, n_requests = PAGE_NAMES - len(entries), n_requests + 1
            request = ListKeys(prefix, delimiter=b"/", limit=limit, at=at, start=max(rest, prefix))
            page = await (
                _fetch_heads(bucket, request) if with_deleted else bucket.session.fetch_page(request, None)
            )
            entries += page.entries
            if page.more:
                rest = page.next
                continue
        pending.popleft()
    rest = max(rest, pending[0][0]) if pending else b""
    # S3 clients mark a folder with an empty object that has the folder's name.
    marker = web_path.name.encode()
    listed = [
        entry if isinstance(entry, CommonPrefix) else _listed(entry)
        for entry in entries
        if isinstance(entry, CommonPrefix) or object_key(entry.key) != marker or entry.size
    ]
    return FolderListing(web_path, find, not start, listed, rest, snapshots, is_versioned, with_deleted)


async def _fetch_heads(bucket: OpenBucket, request: ListKeys) -> KeyPage:
    """Answer a listing with current delete markers included, and with folders that have only versions."""
    listing = ListVersions(request.prefix, request.start, delimiter=request.delimiter, limit=request.limit)
    entries, following = await fetch_version_page(bucket.session, listing, None)
    # The next page skips the remaining versions of the last name, however many there are.
    rest = max(following.name, object_key(entries[-1].key) + b"\x01") if following else b""
    return KeyPage(tuple(entry for entry in entries if is_head(entry.key)), more=bool(rest), at=0, next=rest)


def _listed_prefixes(viewer: Viewer, web_path: WebPath, find: str, start: bytes) -> list[tuple[bytes, bool]]:
    """Return the viewer's prefixes in a folder from `start` on, and whether each stands for a subfolder."""
    searched = web_path.name + find
    prefixes: dict[bytes, bool] = {}
    for prefix in viewer.visible_prefixes(web_path.bucket, searched):
        head, slash, _ = prefix[len(searched) :].partition("/")
        prefixes[prefix_key(searched + head + slash)] = bool(slash)
    return [pair for pair in prefixes.items() if start < pair[0] or start.startswith(pair[0])]


async def fetch_info(bucket: OpenBucket, web_path: WebPath) -> ObjectInfo:
    """Return a file's size, time and metadata, or raise NotFound."""
    return object_info_of(
        (await stat_object(bucket, web_path.name, await _fetch_sequence(bucket, web_path))).entry
    )


async def fetch_file(bucket: OpenBucket, web_path: WebPath) -> FileDetails:
    """Return the data for a file's page, or raise NotFound."""
    at = await _fetch_sequence(bucket, web_path)
    download = await _read_file(bucket, web_path, at, ObjectRange(0, TEXT_BYTES_MAX))
    info = object_info_of(download.entry)
    media_type = media.type_of(web_path.name, info.metadata.get(CONTENT_TYPE, ""))
    text = None
    if media.media_kind_of(media_type) == "other":
        text = media.as_text(await download.read(), is_whole=info.size <= TEXT_BYTES_MAX)
    versions = await bucket.fetch_log(web_path.name, SIDEBAR_VERSIONS)
    return FileDetails(web_path, info, media_type, text, versions)


async def _read_file(
    bucket: OpenBucket, web_path: WebPath, at: int, span: ObjectRange = FULL_RANGE
) -> ObjectDownload:
    """Open the path's version, or the file at the snapshot sequence `at`."""
    if not web_path.version:
        return await read_object(bucket, web_path.name, at, span)
    ref = ref_of(web_path.name, web_path.version)
    try:
        return await read_object(bucket, web_path.name, 0, span, ref[1])
    except VersionIsMarker:
        raise no_version(web_path.bucket, ref) from None


async def send_file(
    bucket: OpenBucket, web_path: WebPath, request: HttpRequest, *, is_opened: bool
) -> HttpResponse:
    """Return a file or the requested range, as an attachment or, with `is_opened`, for inline display.

    The headers stored with the file are never sent. A missing file raises NotFound.
    """
    at = await _fetch_sequence(bucket, web_path)
    span = parse_range(request.headers.get("range", ""))
    download = await _read_file(bucket, web_path, at, span or FULL_RANGE)
    if span is not None and request.headers.get("if-range", f'"{download.etag}"') != f'"{download.etag}"':
        span, download = None, await _read_file(bucket, web_path, at)  # the file was replaced
    if download.stamp is not None:
        request.record.version = format_version_id(download.stamp)
    media_type = media.type_of(web_path.name, download.metadata.get(CONTENT_TYPE, ""))
    headers = file_headers(web_path, media_type, download.etag, is_opened=is_opened)
    if span is None:
        return await download.response(200, headers)
    if download.start >= download.end:
        return HttpResponse(416, {"Content-Range": f"bytes */{download.entry.size}"})
    headers["Content-Range"] = f"bytes {download.start}-{download.end - 1}/{download.entry.size}"
    return await download.response(206, headers)


def file_headers(web_path: WebPath, media_type: str, etag: str, *, is_opened: bool) -> dict[str, str]:
    """Return the headers with which a browser can safely save or, with `is_opened`, display a file."""
    return {
        "Content-Type": media.sent_type(media_type) if is_opened else media.BYTES,
        "Content-Disposition": media.disposition("inline" if is_opened else "attachment", web_path.label),
        "Content-Security-Policy": FILE_POLICY,
        "Accept-Ranges": "bytes",
        "ETag": f'"{etag}"',
    }


async def _fetch_sequence(bucket: OpenBucket, web_path: WebPath) -> int:
    """Fetch the sequence number of the path's snapshot, or return 0 if it has none."""
    return _sequence(web_path, await bucket.fetch_snapshots()) if web_path.snapshot else 0


def _sequence(web_path: WebPath, snapshots: Sequence[SnapshotRecord]) -> int:
    """Return the sequence number of the path's snapshot, or 0 if it has none."""
    return choose_snapshot(web_path.bucket, snapshots, web_path.snapshot).sequence if web_path.snapshot else 0


def _listed(entry: Entry) -> ObjectInfo | CommonPrefix | DeletedFile:
    """Convert a listing entry to a file, a subfolder or a deleted file."""
    if entry.stamp and stamp_of(entry).is_marker:
        return DeletedFile(name_of(object_key(entry.key)), stamp_of(entry).created)
    return object_info_of(entry) if entry.sequence else CommonPrefix(name_of(entry.key))
