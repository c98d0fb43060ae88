"""Building and parsing of the web UI's folder and file URLs.

    /b/photos/2026/                a folder
    /b/photos@yesterday/2026/      the folder in a snapshot
    /b/photos/2026/a.jpg           a file
    /b/photos/a.jpg?version=2a     a version of a file
    /b/photos/?folder=a%2F..%2F    a folder name that a path cannot represent
    /b/photos/?file=..             a file name that a path cannot represent
    /t/home@yesterday/anna/        a folder in a file tree

Browsers remove the segments `.` and `..` from a path, even when encoded as `%2e` (WHATWG URL Standard, "path
state"), and proxies merge slashes. Such names go into the query, as do object names that end with a slash.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final
from urllib.parse import quote, unquote_to_bytes

from blockstore.client.versions import parse_version_id
from blockstore.errors import InvalidRequest
from blockstore.models.bucket import check_snapshot_name, check_volume_name, key_of, prefix_key

BUCKETS: Final = b"/b/"
TREES: Final = b"/t/"

Query = Mapping[str, bytes]


@dataclass(frozen=True, slots=True)
class WebPath:
    """A folder or file in a bucket or file tree, or in one of its snapshots."""

    bucket: str
    """The name of the bucket or file tree."""
    snapshot: str = ""
    name: str = ""
    """An object name, or a folder's prefix, which is empty or ends with a slash."""
    is_file: bool = False
    is_tree: bool = False
    version: str = ""
    """The ID of a file's version. A path has a snapshot or a version, but not both."""

    @property
    def is_writable(self) -> bool:
        """Whether the path is in the current state of a bucket."""
        return not self.snapshot and not self.version and not self.is_tree

    @property
    def volume_kind(self) -> str:
        """The word for the path's volume in messages."""
        return "file tree" if self.is_tree else "bucket"

    @property
    def label(self) -> str:
        """The last part of the name, without a folder's slash. It may be empty."""
        return (self.name if self.is_file else self.name[:-1]).rpartition("/")[2]

    def folder(self, name: str) -> WebPath:
        """Return the path of the folder with the full name `name` in this bucket and snapshot."""
        return replace(self, name=name, is_file=False, version="")

    def file(self, name: str) -> WebPath:
        """Return the path of the file with the full name `name` in this bucket and snapshot."""
        return replace(self, name=name, is_file=True, version="")

    def at(self, snapshot: str) -> WebPath:
        """Return the same path in `snapshot`, or in the current state if that is empty."""
        return replace(self, snapshot=snapshot, version="")

    def at_version(self, version: str) -> WebPath:
        """Return the path of a version of this file."""
        return replace(self, snapshot="", version=version)

    def above(self) -> list[WebPath]:
        """Return the ancestor folders, starting at the bucket's root."""
        if not self.name:
            return []
        inner = self.name if self.is_file else self.name[:-1]
        ends = [index + 1 for index, char in enumerate(inner) if char == "/"]
        return [self.folder(self.name[:end]) for end in (0, *ends)]

    def address(self, options: Mapping[str, str | bytes] | None = None) -> str:
        """Return the URL's path and query in ASCII. An option with an empty value is written without `=`."""
        volume = f"{self.bucket}@{quote(self.snapshot)}" if self.snapshot else self.bucket
        path = f"/t/{volume}/" if self.is_tree else f"/b/{volume}/"
        name_query = self.name_query()
        version = {"version": self.version} if self.version else {}
        query = "&".join(
            f"{name}={quote(value, safe='')}" if value else name
            for name, value in {**name_query, **version, **(options or {})}.items()
        )
        name = quote(self.name, errors="surrogateescape")  # a name in a file tree need not be UTF-8
        return path + ("" if name_query else name) + (f"?{query}" if query else "")

    def name_query(self) -> dict[str, str]:
        """Return the query parameter that holds the name, if a path cannot represent the name."""
        segments = self.name.split("/") if self.is_file else self.name.split("/")[:-1]
        if {"", ".", ".."}.isdisjoint(segments):
            return {}
        return {"file" if self.is_file else "folder": self.name}


def parse_query(query: str) -> Query:
    """Parse a query string as forms and `WebPath.address` write it."""
    pairs = (part.partition("=") for part in query.split("&") if part)
    return {name: unquote_to_bytes(value.replace("+", " ")) for name, _, value in pairs}


def is_volume_path(path: bytes) -> bool:
    """Return True if the URL's path lies in a bucket or file tree."""
    return path.startswith((BUCKETS, TREES)) and path not in (BUCKETS, TREES)


def parse_web_path(path: bytes, query: Query) -> WebPath:
    """Parse a URL below `/b/` or `/t/`. Raise InvalidRequest if it contains an invalid name."""
    is_tree = path.startswith(TREES)
    volume, _, rest = path.removeprefix(TREES if is_tree else BUCKETS).partition(b"/")
    bucket, at, snapshot = text_of(unquote_to_bytes(volume)).partition("@")
    check_volume_name("file tree" if is_tree else "bucket", bucket)
    if at:
        check_snapshot_name(snapshot)
    if is_tree:
        name = unquote_to_bytes(rest).decode(errors="surrogateescape")
        web_path = WebPath(bucket, snapshot, name, bool(name) and not name.endswith("/"), is_tree=True)
        if "\0" in name or web_path.name_query():
            raise InvalidRequest("A path in a file tree cannot contain NUL, `//`, or a `.` or `..` segment.")
        return web_path
    if "file" in query:
        name, is_file = text_of(query["file"]), True
    elif "folder" in query:
        name, is_file = text_of(query["folder"]), False
    elif "escaped" in query:  # a folder name, as the search form sends it
        name, is_file = text_of(unquote_to_bytes(query["escaped"])), False
    else:
        name = text_of(unquote_to_bytes(rest))
        is_file = bool(name) and not name.endswith("/")
    if not is_file and name and not name.endswith("/"):
        name += "/"
    (key_of if is_file else prefix_key)(name)
    version = text_of(query.get("version", b""))
    if "version" in query:
        parse_version_id(version)
        if snapshot or not is_file:
            raise InvalidRequest("Only a file outside a snapshot has versions.")
    return WebPath(bucket, snapshot, name, is_file, version=version)


def text_of(raw: bytes) -> str:
    """Decode bytes from a browser. Raise InvalidRequest if they are not UTF-8."""
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise InvalidRequest(f"The name {raw[:80]!r} is not valid UTF-8.") from None
