"""The web UI's actions. GET shows a confirmation page and changes nothing; POST performs the action.

The router has already checked the origin of a POST, and that the viewer may open the path.

The page that confirms a deletion or restore carries a token that identifies the bucket, the current version
and the snapshot that it showed. The change is refused unless the token still matches, and is then sent as one
atomic request that is conditional on that version. Names alone would not do, because buckets and snapshots
can be recreated.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from blockstore.api.store import Store
from blockstore.client.session import VolumeSession
from blockstore.client.versions import (
    fetch_version_entry,
    stamp_of,
)
from blockstore.codec.messages import ABSENT, ChangeKeys, Delete, Entry, KeyMutation
from blockstore.errors import InvalidRequest, NotFound, PreconditionFailed
from blockstore.gateway.objects.buckets import BucketCache, OpenBucket
from blockstore.gateway.objects.form import FormReader
from blockstore.gateway.objects.reading import stat_object
from blockstore.gateway.web import error_pages, presigning
from blockstore.gateway.web.browsing import fetch_info
from blockstore.gateway.web.error_pages import RouteResult
from blockstore.gateway.web.layout import WebPage, title_of
from blockstore.gateway.web.urls import Query, WebPath, text_of
from blockstore.gateway.web.viewer import Viewer
from blockstore.models.bucket import ObjectInfo, check_bucket_name, crc_of_etag, encode_meta, key_of
from blockstore.models.object_time import with_time
from blockstore.objects.versions.reading import check_not_marker, object_info_of, ref_of
from blockstore.runtime.http.messages import HttpRequest, HttpResponse
from blockstore.undo.command import CommandScope, fetch_terms
from blockstore.undo.results import UndoableCommand

ACTIONS: Final = ("delete", "restore", "share", "snapshot")
"""The query parameters that select an action on a path in a bucket."""


def find_action(web_path: WebPath, query: Query) -> str:
    """Return the action that the query selects, or "" if there is none."""
    return "" if web_path.is_tree else next((name for name in ACTIONS if name in query), "")


@dataclass(frozen=True, slots=True)
class ObjectChange:
    """A deletion or restore, as its confirmation page shows it."""

    web_path: WebPath
    volume: int
    current: ObjectInfo | None
    """The version that the change removes, or None if the object does not exist."""
    kept_in: str
    """The newest snapshot that contains `current`, or "" if there is none."""
    restored: ObjectInfo | None
    """The version to restore, or None for a deletion."""
    at: int
    """The sequence number of the snapshot, or 0 if the change reads from none."""
    source: Entry | None
    """The entry of a version that is restored by its ID."""
    kept_as: str
    """The ID under which a versioned bucket keeps `current`, or "" if it does not."""
    is_suspended: bool
    undo_refusal: str
    """Why `blockstore undo` cannot bring `current` back, or "" if it can."""
    command: UndoableCommand | None = None
    """The undoable command, once the change has been made."""

    @property
    def expected(self) -> int:
        """The condition under which the change is applied."""
        return ABSENT if self.current is None else self.current.sequence

    @property
    def token(self) -> str:
        """A value that differs whenever the change would remove or restore something else."""
        versions = f"{stamp_of(self.source).id if self.source else 0}.{self.kept_as}.{self.is_suspended:d}"
        kept = f"{self.kept_in != '':d}.{not self.undo_refusal:d}"
        return f"{self.volume}.{self.expected}.{self.at}.{kept}.{versions}"


async def fetch_change(bucket: OpenBucket, web_path: WebPath) -> ObjectChange:
    """Describe the restore of a version or of a file in a snapshot, or the deletion of a current file.

    Raises:
        NotFound: The file or the snapshot does not exist.
    """
    restored, at, source = None, 0, None
    if web_path.snapshot:
        at = await bucket.fetch_sequence(web_path.snapshot)
        restored = object_info_of((await stat_object(bucket, web_path.name, at)).entry)
    elif web_path.version:
        source = await fetch_version_entry(bucket.session, ref_of(web_path.name, web_path.version), None)
        check_not_marker(web_path.bucket, source)
        restored = object_info_of(source)
    newest = (await bucket.fetch_log(web_path.name, limit=1))[0]
    current = newest.info if newest.is_current else None
    if current is None and restored is None:
        raise NotFound(f"object {web_path.name!r}", "object", web_path.name)
    kept_in = "" if current is None else newest.last_snapshot
    is_suspended = (await bucket.bucket.versioning()).state == "suspended"
    kept_as = newest.version.id if current and newest.version else ""
    if is_suspended and kept_as == "null":
        kept_as = ""
    refusal = (await fetch_terms(bucket.session, None)).refusal
    return ObjectChange(
        web_path,
        bucket.session.volume,
        current,
        kept_in,
        restored,
        at,
        source,
        kept_as,
        is_suspended,
        refusal,
    )


async def apply_change(bucket: OpenBucket, web_path: WebPath, token: str) -> ObjectChange:
    """Delete or restore the file, and return what was changed.

    A restore keeps all metadata. If it replaces a file, it sets a new time, so that caches notice it.

    Raises:
        PreconditionFailed: The state is not the one that `token` identifies. Nothing was changed.
        NotFound: The file or the snapshot does not exist. Nothing was changed.
        Unavailable: The change may or may not have been applied.
    """
    change, session = await fetch_change(bucket, web_path), bucket.session
    if change.token != token:
        raise PreconditionFailed(
            f"Object {web_path.name!r} has changed since the confirmation page was loaded."
        )
    action = "delete" if change.restored is None else "restore"
    with CommandScope(f"web {action} {web_path.bucket}:{web_path.name}") as scope:
        if not change.undo_refusal:
            scope.include(session)
        await _send_change(session, key_of(web_path.name), change)
        return replace(change, command=await scope.fetch_outcome(session, None))


async def _send_change(session: VolumeSession, key: bytes, change: ObjectChange) -> None:
    meta = None if change.restored is None or change.expected == ABSENT else _encode_as_new(change.restored)
    if change.restored is None:
        await session.request(Delete(key, change.expected), None)
    elif (source := change.source) is not None:
        mutation = KeyMutation(key, meta, expected=change.expected, source=source.key)
        await session.request(ChangeKeys((mutation,), ((source.key, source.sequence),)), None)
    else:
        mutation = KeyMutation(key, meta, expected=change.expected, source=key, at=change.at)
        await session.request(ChangeKeys((mutation,)), None)


def _encode_as_new(info: ObjectInfo) -> bytes:
    """Encode a version's metadata with the current time."""
    return with_time(encode_meta(info.metadata, info.modified), crc_of_etag(info.etag), time.time())


class WebActions:
    """The handlers of all actions. They check the role, and any scope beyond the path."""

    def __init__(self, store: Store, buckets: BucketCache, s3: presigning.S3Location) -> None:
        self._store, self._buckets, self._s3 = store, buckets, s3

    async def run(self, action: str, request: HttpRequest, viewer: Viewer, web_path: WebPath) -> RouteResult:
        """Confirm or perform one of the `ACTIONS`."""
        if action == "share" and web_path.is_file and not web_path.version:
            handler = partial(self._share, request, viewer, web_path)
        elif action == ("delete" if web_path.is_writable else "restore") and web_path.is_file:
            handler = partial(_change_object, action, request, web_path)
        elif action == "snapshot" and web_path.is_writable and not web_path.is_file:
            if not viewer.covers(web_path.bucket):
                return error_pages.PREFIX_FORBIDDEN
            handler = partial(_take_snapshot, request, web_path)
        else:
            return error_pages.PAGE_NOT_FOUND
        if action != "share" and not viewer.may_edit:
            return error_pages.READ_ONLY_KEY
        return await handler((await self._buckets.find(web_path.bucket)).seen_by(viewer.key, web_path.bucket))

    async def create_bucket(self, request: HttpRequest, viewer: Viewer) -> RouteResult:
        """Ask for a name, or create a bucket with the store's default policy."""
        if not viewer.may_edit:
            return error_pages.READ_ONLY_KEY
        if request.method != "POST":
            return WebPage("Create a bucket", "new_bucket.html", {})
        name = (await _read_fields(request, "name"))["name"].strip()
        check_bucket_name(name)
        request.record.bucket = name
        if not viewer.covers(name):
            return error_pages.BUCKET_FORBIDDEN
        await self._store.create_bucket(name)
        return HttpResponse(303, {"Location": WebPath(name).address()})

    async def _share(
        self, request: HttpRequest, viewer: Viewer, web_path: WebPath, bucket: OpenBucket
    ) -> RouteResult:
        """Ask for a lifetime and the S3 address, or show a presigned URL."""
        presigning.s3_name_of(web_path)  # refuses names that the S3 port cannot serve
        await fetch_info(bucket, web_path)
        if request.method != "POST":
            origin = self._s3.origin_for(request.headers, request.is_secure)
            context = {"web_path": web_path, "origin": origin, "lifetimes": presigning.LIFETIMES}
            return WebPage(f"Share {title_of(web_path)}", "share.html", context)
        fields = await _read_fields(request, "lifetime", "origin")
        if fields["lifetime"] not in presigning.LIFETIMES:
            raise InvalidRequest("Select one of the lifetimes that the form offers.")
        origin, lifetime_seconds = presigning.normalize_origin(fields["origin"]), int(fields["lifetime"])
        now = time.time()
        url = presigning.presigned_url(origin, web_path, viewer.key, lifetime_seconds, now)
        context = {"web_path": web_path, "url": url, "expires": now + lifetime_seconds}
        return WebPage(f"Share {title_of(web_path)}", "shared.html", context)


async def _change_object(
    action: str, request: HttpRequest, web_path: WebPath, bucket: OpenBucket
) -> RouteResult:
    """Confirm or perform a deletion or a restore."""
    if request.method != "POST":
        context = {"web_path": web_path, "action": action, "change": await fetch_change(bucket, web_path)}
        return WebPage(f"{action.title()} {title_of(web_path)}", "change.html", context)
    try:
        change = await apply_change(bucket, web_path, (await _read_fields(request, "confirmed"))["confirmed"])
    except PreconditionFailed:
        return error_pages.outdated_confirmation(web_path)
    return WebPage(title_of(web_path), "changed.html", {"web_path": web_path.at(""), "change": change})


async def _take_snapshot(request: HttpRequest, web_path: WebPath, bucket: OpenBucket) -> RouteResult:
    """Ask for a name, or take a snapshot and show the folder in it."""
    if request.method != "POST":
        context = {"web_path": web_path, "suggestion": time.strftime("%Y-%m-%d-%H%M%S")}
        return WebPage(f"Take a snapshot of {web_path.bucket}", "new_snapshot.html", context)
    name = (await _read_fields(request, "name"))["name"].strip()
    await bucket.bucket.snapshot(name)
    request.record.snapshot = name
    return HttpResponse(303, {"Location": web_path.at(name).address()})


async def _read_fields(request: HttpRequest, *names: str) -> dict[str, str]:
    """Read a form. Raise InvalidRequest unless it has exactly the text fields `names`, each once."""
    form = FormReader(request.headers.get("content-type", ""), request.read)
    fields: dict[str, str] = {}
    while part := await form.next_part():
        name = text_of(part.field)
        if name not in names or name in fields or part.file_name is not None:
            raise InvalidRequest(f"The form has an unexpected field {name[:40]!r}.")
        fields[name] = text_of(await form.read_field())
    if missing := [name for name in names if name not in fields]:
        raise InvalidRequest(f"The form has no field {missing[0]!r}.")
    return fields
