"""The web UI's folder pages: the listing, snapshots, upload form and upload results."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from blockstore.codec.messages import SnapshotRecord
from blockstore.formatting import format_count
from blockstore.gateway.web import media
from blockstore.gateway.web.layout import WebPage, title_of
from blockstore.gateway.web.urls import WebPath
from blockstore.gateway.web.viewer import Viewer
from blockstore.models.bucket import CommonPrefix, ObjectInfo

SIDEBAR_SNAPSHOTS: Final = 6
"""The number of snapshots in the sidebar. A bucket may have 3,000, so a separate page lists them all."""


@dataclass(frozen=True, slots=True)
class SpecialFile:
    """An entry of a file tree that is neither a directory nor a regular file."""

    name: str
    kind: str


@dataclass(frozen=True, slots=True)
class DeletedFile:
    """A name whose current version is a delete marker."""

    name: str
    deleted: float


@dataclass(frozen=True, slots=True)
class FolderListing:
    """One page of a folder."""

    web_path: WebPath
    find: str
    """The name prefix that the listing is filtered by, relative to the folder."""
    is_first: bool
    entries: Sequence[ObjectInfo | CommonPrefix | SpecialFile | DeletedFile]
    next_start: bytes
    """Where the next page starts; empty on the last."""
    snapshots: Sequence[SnapshotRecord]
    """The bucket's snapshots, oldest first."""
    is_versioned: bool = False
    with_deleted: bool = False


@dataclass(frozen=True, slots=True)
class UploadOutcome:
    """The result of storing one file of an upload form."""

    name: str
    status: int
    """The HTTP status for this file alone."""
    stored: int | None = None
    """The size of the new object, or None if it was not stored."""
    previous: ObjectInfo | None = None
    """The object that previously had this name."""
    error: str = ""
    version: str | None = None
    """The ID of the new version, in a versioned bucket."""


@dataclass(frozen=True, slots=True)
class FolderRow:
    """A file or subfolder in the listing. A subfolder has no `info` and no `download_url`."""

    web_path: WebPath
    icon: str
    info: ObjectInfo | None = None
    download_url: str | None = None
    kind: str = ""
    """The kind of a special file."""
    deleted: float | None = None


@dataclass(frozen=True, slots=True)
class SnapshotLink:
    """A link to the folder in a snapshot, or to its current state if `created` is None."""

    name: str
    url: str
    is_selected: bool
    created: float | None


@dataclass(frozen=True, slots=True)
class UploadRow:
    """The result of uploading one file."""

    name: str
    """The name relative to the folder."""
    url: str | None
    """None if no file has this name."""
    size: int | None
    """None if the file was not stored."""
    previous: ObjectInfo | None
    error: str


@dataclass(frozen=True, slots=True)
class UploadReport:
    """The results of one upload form."""

    title: str
    results: Sequence[UploadRow]


def folder_page(folder: FolderListing, viewer: Viewer, outcomes: Sequence[UploadOutcome] = ()) -> WebPage:
    """Return one page of a folder's listing, preceded by the results of an upload if there are any."""
    web_path = folder.web_path
    search: dict[str, str | bytes] = {"find": folder.find} if folder.find else {}
    toggled = search if folder.with_deleted else {**search, "deleted": ""}
    if folder.with_deleted:
        search = {**search, "deleted": ""}
    sidebar_snapshots = [
        snapshot
        for age, snapshot in enumerate(reversed(folder.snapshots))
        if age < SIDEBAR_SNAPSHOTS or snapshot.name == web_path.snapshot
    ]
    has_more_snapshots = len(sidebar_snapshots) < len(folder.snapshots)
    context = {
        "web_path": web_path,
        "can_upload": viewer.may_upload_to(web_path),
        "can_snapshot": viewer.may_edit and web_path.is_writable and viewer.covers(web_path.bucket),
        "uploads": _upload_report(web_path, outcomes) if outcomes else None,
        "search": folder.find,
        # The name is percent-encoded because browsers normalize line endings in form values.
        "escaped_folder": quote(web_path.name) if web_path.name_query() else None,
        "with_deleted": folder.with_deleted,
        "toggle_deleted_url": web_path.address(toggled) if folder.is_versioned else None,
        "rows": _rows(folder),
        "first_page_url": None if folder.is_first else web_path.address(search),
        "next_page_url": web_path.address({**search, "from": folder.next_start})
        if folder.next_start
        else None,
        "n_snapshots": len(folder.snapshots),
        "snapshots": _snapshot_links(web_path, sidebar_snapshots),
        "all_snapshots_url": web_path.address({"states": ""}) if has_more_snapshots else None,
    }
    return WebPage(title_of(web_path), "folder.html", context)


def snapshots_page(web_path: WebPath, snapshots: Sequence[SnapshotRecord]) -> WebPage:
    """Return the page that links to a folder in every snapshot of its bucket."""
    context = {"web_path": web_path, "snapshots": _snapshot_links(web_path, snapshots[::-1])}
    return WebPage(title_of(web_path), "snapshots.html", context)


def outcomes_page(web_path: WebPath, outcomes: Sequence[UploadOutcome]) -> WebPage:
    """Return the results of an upload alone, for use when the folder cannot be listed."""
    context = {"web_path": web_path, "uploads": _upload_report(web_path, outcomes)}
    return WebPage(title_of(web_path), "upload_results.html", context)


def _upload_report(web_path: WebPath, outcomes: Sequence[UploadOutcome]) -> UploadReport:
    """Summarize upload outcomes as a title and one row per file."""
    n_stored = sum(outcome.stored is not None for outcome in outcomes)
    if n_stored == len(outcomes):
        title = f"Uploaded {format_count(n_stored, 'file')}"
    else:
        title = f"Uploaded {n_stored:,} of {format_count(len(outcomes), 'file')}"
    return UploadReport(title, [_upload_row(web_path, outcome) for outcome in outcomes])


def _upload_row(web_path: WebPath, outcome: UploadOutcome) -> UploadRow:
    """Build the table row that shows one file's upload outcome."""
    exists = outcome.stored is not None or outcome.previous is not None
    return UploadRow(
        name=outcome.name.removeprefix(web_path.name),
        url=web_path.file(outcome.name).address() if exists else None,
        size=outcome.stored,
        previous=outcome.previous,
        error=outcome.error,
    )


def _rows(folder: FolderListing) -> list[FolderRow]:
    """Build the table rows of a folder listing in display order."""
    entries = list(folder.entries)
    # Subfolders come first, unless the listing spans several pages and must therefore stay in name order.
    if folder.is_first and not folder.next_start:
        entries.sort(key=lambda entry: not isinstance(entry, CommonPrefix))
    return [_row(folder.web_path, entry) for entry in entries]


def _row(web_path: WebPath, entry: ObjectInfo | CommonPrefix | SpecialFile | DeletedFile) -> FolderRow:
    """Build the table row for one file or subfolder."""
    if isinstance(entry, CommonPrefix):
        return FolderRow(web_path.folder(entry.name), "folder")
    file = web_path.file(entry.name)
    if isinstance(entry, DeletedFile):
        return FolderRow(file, "file", deleted=entry.deleted)
    if isinstance(entry, SpecialFile):
        return FolderRow(file, "file", kind=entry.kind)
    icon = "picture" if media.media_kind_of(media.type_of(entry.name)) == "image" else "file"
    return FolderRow(file, icon, entry, file.address({"download": ""}))


def _snapshot_links(web_path: WebPath, snapshots: Sequence[SnapshotRecord]) -> list[SnapshotLink]:
    """Build links to this path in the current state and in each snapshot."""

    def link(name: str, created: float | None) -> SnapshotLink:
        return SnapshotLink(
            name or "Current", web_path.at(name).address(), name == web_path.snapshot, created
        )

    return [link("", None), *(link(snapshot.name, snapshot.created) for snapshot in snapshots)]
