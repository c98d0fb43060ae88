"""Error pages of the web UI, which state what failed and what to do next."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from blockstore.errors import (
    AlreadyExists,
    BlockStoreError,
    FirstCopyIncomplete,
    InvalidRequest,
    LimitExceeded,
    NoSpace,
    NotFound,
    PermissionDenied,
    QuotaExceeded,
    ReadOnlyVolume,
)
from blockstore.gateway.objects.form import BrokenForm
from blockstore.gateway.web.layout import WebPage
from blockstore.gateway.web.security import CHALLENGE
from blockstore.gateway.web.urls import WebPath
from blockstore.gateway.web.viewer import Viewer
from blockstore.runtime.http.messages import HttpResponse

_CONTACT_ADMIN: Final = "If the problem persists, contact your administrator."


@dataclass(frozen=True, slots=True)
class ErrorPage:
    status: int
    title: str
    what: str
    next_step: str
    headers: Mapping[str, str] = field(default_factory=dict)
    way_back: WebPath | None = None

    def page(self) -> WebPage:
        """Return the `WebPage` that displays this error."""
        context = {
            "status": self.status,
            "what": self.what,
            "next_step": self.next_step,
            "web_path": self.way_back,
        }
        return WebPage(self.title, "error.html", context, self.status)


RouteResult = HttpResponse | WebPage | ErrorPage

LOG_IN: Final = ErrorPage(
    401,
    "Log in with an access key",
    "Enter the name of the access key as the user name, and its secret as the password.",
    "An administrator can create an access key with `blockstore credential create NAME --role read --s3`.",
    CHALLENGE,
)

PAGE_NOT_FOUND: Final = ErrorPage(
    404,
    "Page not found",
    "There is no page at this address.",
    "Check the address, or start from the home page.",
)

FOREIGN_RESULT: Final = ErrorPage(
    403,
    "This page is no longer valid",
    "It belongs to another access key, to a bucket that was deleted, or to an earlier release.",
    "Start from the home page. `blockstore undo BUCKET --list` shows what can still be undone.",
)

BUCKET_FORBIDDEN: Final = ErrorPage(
    403,
    "Access denied",
    "This access key can open only the buckets listed on the home page.",
    "Switch to another access key, or ask an administrator for access to this bucket.",
)
"""The response is the same whether or not the bucket exists."""

TREE_FORBIDDEN: Final = ErrorPage(
    403,
    "Access denied",
    "A file tree can be opened only by an `admin` key without limits, or by a key that was created for it.",
    "An administrator can create one with `blockstore credential create NAME --role read --s3 --tree TREE`.",
)
"""The response is the same whether or not the tree exists."""

PREFIX_FORBIDDEN: Final = ErrorPage(
    403,
    "Access denied",
    "This access key is limited to certain name prefixes in this bucket.",
    "Open the bucket to see them, or switch to another access key.",
)
"""The response is the same whether or not the object exists."""

READ_ONLY_KEY: Final = ErrorPage(
    403,
    "This access key is read-only",
    "Nothing was changed.",
    "Switch to an access key with the `edit` role, or ask an administrator for one.",
)

READ_ONLY_VOLUME: Final = ErrorPage(
    403,
    "This bucket is read-only",
    "The bucket is a mirror, was demoted, or is part of a migration or an archive, so it is read-only.",
    "Make the change at the primary site, or ask your administrator.",
)

CROSS_SITE: Final = ErrorPage(
    403,
    "Cross-site request blocked",
    "The form was submitted from another site, so nothing was changed.",
    "Use the form in the web UI. If you use a reverse proxy, it must forward the `Host` header.",
)


def wrong_method(allowed: str) -> ErrorPage:
    """Build the 405 page, with `allowed` as its `Allow` header."""
    return ErrorPage(
        405,
        "Method not allowed",
        "This address accepts no such request. Snapshots and file trees are read-only.",
        "To upload files, open a folder. S3 clients must use the S3 port, which is set by `s3 serve "
        "--listen`.",
        {"Allow": allowed},
    )


def outdated_confirmation(web_path: WebPath) -> ErrorPage:
    """Build the 409 page for a confirmation that no longer describes the file or folder."""
    kind = "file" if web_path.is_file else "folder"
    return ErrorPage(
        409,
        "The confirmation is out of date",
        f"The {kind}, its snapshots or the chance to undo changed meanwhile, so nothing was done.",
        f"Look at the {kind} again, and repeat the action if it is still what you want.",
        way_back=web_path.above()[-1] if web_path.is_file else web_path,
    )


def failure_of(error: BlockStoreError, viewer: Viewer | None, web_path: WebPath | None = None) -> ErrorPage:
    """Return the error page for a store error.

    The store's messages may name nodes, disks and other buckets, so only keys for the entire store see them.
    """
    if isinstance(error, NotFound) and web_path is not None:
        return _missing(error, web_path)
    if isinstance(error, BrokenForm):
        return ErrorPage(400, "Invalid form", str(error), error.next_step)
    if isinstance(error, AlreadyExists):
        return ErrorPage(409, "The name is already in use", str(error), "Go back and choose another name.")
    if isinstance(error, FirstCopyIncomplete):
        return ErrorPage(503, "The bucket is still being copied", str(error), "Try again later.")
    if isinstance(error, InvalidRequest):
        return ErrorPage(400, "Invalid request", str(error), "Check the name and the address.")
    has_prefixes = viewer is not None and web_path is not None and viewer.key.prefixes_in(web_path.bucket)
    if isinstance(error, QuotaExceeded | LimitExceeded) and has_prefixes:  # The figures cover other prefixes.
        next_step = "Delete files, or ask the administrator for more space."
        return ErrorPage(507, "The quota is exceeded", "The write would exceed a quota.", next_step)
    if isinstance(error, QuotaExceeded):  # its message concerns only this bucket
        next_step = "Delete files from this bucket, or ask the administrator to raise its quota."
        return ErrorPage(507, "The quota is exceeded", str(error), next_step)
    if isinstance(error, LimitExceeded):
        next_step = "Delete files, or ask the administrator to raise the limit."
        return ErrorPage(507, "The limit is reached", str(error), next_step)
    if isinstance(error, ReadOnlyVolume):
        return READ_ONLY_VOLUME
    if isinstance(error, PermissionDenied):
        status, title = 403, "Permission denied"
    elif isinstance(error, NoSpace):
        status, title = 507, "The store is full"
    elif error.retry:
        status, title = 503, "The store is unavailable"
    else:
        status, title = 500, "The request failed"
    if viewer is not None and viewer.sees_everything:
        return ErrorPage(status, title, str(error), error.next_step)
    return ErrorPage(status, title, f"{title}.", f"Try again later. {_CONTACT_ADMIN}")


def _missing(error: NotFound, web_path: WebPath) -> ErrorPage:
    """Build the 404 page for a missing snapshot, file or bucket."""
    if error.kind == "snapshot":
        message = f"The {web_path.volume_kind} {web_path.bucket!r} has no snapshot {web_path.snapshot!r}."
        folder = (web_path.above()[-1] if web_path.is_file else web_path).at("")
        return ErrorPage(
            404,
            "Snapshot not found",
            message,
            "Open the folder to see the available snapshots.",
            way_back=folder,
        )
    if error.kind == "version":
        message = f"The file {web_path.name!r} has no content with the version ID {web_path.version}."
        step = "The version was deleted, has expired or is a delete marker. Choose another version."
        return ErrorPage(404, "Version not found", message, step, way_back=web_path.above()[-1])
    if error.kind in ("object", "path") and web_path.name:
        noun = "file" if web_path.is_file else "folder"
        message = f"The {web_path.volume_kind} {web_path.bucket!r} has no {noun} {web_path.name!r}"
        message += f" in the snapshot {web_path.snapshot!r}." if web_path.snapshot else "."
        step = f"Look for the {noun} in its folder, or in a snapshot of the folder."
        step += " In a versioned bucket, the folder can show deleted files." * web_path.is_writable
        return ErrorPage(404, f"{noun.title()} not found", message, step, way_back=web_path.above()[-1])
    kind = web_path.volume_kind
    message = f"{kind.capitalize()} {web_path.bucket!r} does not exist."
    return ErrorPage(
        404, f"{kind.capitalize()} not found", message, f"The home page lists the available {kind}s."
    )
