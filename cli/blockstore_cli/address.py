"""Parsing of object addresses on the command line: `BUCKET[@SNAPSHOT]:NAME`.

Bucket and snapshot names cannot contain `:`, `@` or `/`, so the first `:` ends them. An argument is a local
path if it has no `:`, or has a `/` before its first `:`. A local file named `a:b` must be written as `./a:b`.
In a destination, a name with a trailing slash is a folder, as in a file system.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from blockstore.errors import InvalidRequest
from blockstore.formatting import escape_name

_INVALID_UTF8 = re.compile("[\udc80-\udcff]")
"""Matches the surrogate escapes with which Python represents bytes that are not valid UTF-8."""


_BUCKET = re.compile(r"[a-z0-9][a-z0-9._-]*(@[A-Za-z0-9][A-Za-z0-9._+-]*)?")


@dataclass(frozen=True, slots=True)
class ObjectAddress:
    """An object name or prefix in a bucket or in one of its snapshots."""

    bucket: str
    name: str = ""
    snapshot: str = ""

    def __str__(self) -> str:
        at = f"@{self.snapshot}" if self.snapshot else ""
        return f"{self.bucket}{at}:{self.name}"


def parse_object_address(text: str, *, name_needed: bool = False) -> ObjectAddress:
    """Parse `BUCKET[@SNAPSHOT][:NAME]`. Raise InvalidRequest if the address is malformed or incomplete."""
    if _INVALID_UTF8.search(text):
        raise InvalidRequest(f"Object names must be valid UTF-8, and '{escape_name(text)}' is not.")
    head, _, name = text.partition(":")
    bucket, at, snapshot = head.partition("@")
    if not bucket or (at and not snapshot):
        raise InvalidRequest(
            f"{text!r} is not a valid object address. Use BUCKET:NAME or BUCKET@SNAPSHOT:NAME."
        )
    if "/" in head and (suggestion := _suggest_address(head)):
        raise InvalidRequest(
            f"{head!r} is not a valid bucket name. Put a colon after the bucket name, as in {suggestion}."
        )
    if name_needed and not name:
        raise InvalidRequest(f"{text!r} does not include an object name. Use {head}:NAME.")
    return ObjectAddress(bucket, name, snapshot)


def is_object_address(text: str) -> bool:
    """Return True if the argument is an object address rather than a local path."""
    head, colon, _ = text.partition(":")
    return bool(colon) and "/" not in head


def parse_writable_address(text: str, *, name_needed: bool = False) -> ObjectAddress:
    """Parse an address that will be written to. Raise InvalidRequest if it names a snapshot."""
    address = parse_object_address(text, name_needed=name_needed)
    if address.snapshot:
        raise InvalidRequest(
            f"Cannot write to {text!r} because snapshots are read-only. Omit @{address.snapshot}."
        )
    return address


def resolve_destination(text: str, basename: str, *, exact: bool = False) -> ObjectAddress:
    """Return the address to which a source with the base name `basename` is written.

    If `text` is a bucket or ends in a slash, `basename` is appended to it. With `exact`, `text` is always the
    full object name. For standard input, `basename` is empty.
    """
    address = parse_writable_address(text, name_needed=exact)
    if exact or (address.name and not address.name.endswith("/")):
        return address
    if not basename:
        raise InvalidRequest(f"{text!r} is a bucket or folder. Append a name for the object.")
    return ObjectAddress(address.bucket, address.name + basename)


def object_basename(name: str) -> str:
    """Return the last component of an object name, including any trailing slash."""
    return name[name.rstrip("/").rfind("/") + 1 :]


def _suggest_address(head: str) -> str:
    """Convert `photos/train` to `photos:train`, or return "" if the bucket name would be invalid."""
    bucket, _, name = head.partition("/")
    return f"{bucket}:{name}" if _BUCKET.fullmatch(bucket) else ""
