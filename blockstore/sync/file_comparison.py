"""Comparison of files and objects by their attributes, for copies to or from a bucket.

As in rsync and rclone, two entries with the same name are equal if their sizes and modification times match.
An object stores its file's mtime in its metadata, with rclone's key and format. If one side has no mtime, or
both are objects, the contents decide. Checksums can only prove that two objects differ. This module performs
no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from blockstore.sync.synchronizer import ComparisonResult

SECOND_NS = 10**9

MTIME = "mtime"
"""The metadata key for the modification time, in seconds since the Unix epoch with up to nine decimals."""

_MTIME = re.compile(r"(-?)(\d{1,12})(?:\.(\d{1,18}))?")


@dataclass(frozen=True, slots=True)
class SyncAttributes:
    """The attributes of a file or object that are available without reading it."""

    size: int
    mtime_ns: int | None = None
    checksum: str = ""  # Empty for a local file.


def compare_attributes(
    source: SyncAttributes, target: SyncAttributes, *, by_checksum: bool
) -> ComparisonResult:
    """Compare two files or objects without reading them. With `by_checksum`, ignore modification times."""
    if source.size != target.size:
        return ComparisonResult.DIFFERENT
    if source.checksum and target.checksum:
        return ComparisonResult.UNKNOWN if source.checksum == target.checksum else ComparisonResult.DIFFERENT
    if by_checksum or source.mtime_ns is None or target.mtime_ns is None:
        return ComparisonResult.UNKNOWN
    if not is_same_time(source.mtime_ns, target.mtime_ns):
        return ComparisonResult.DIFFERENT
    if source.mtime_ns == target.mtime_ns or _may_have_rounded_time(target):
        return ComparisonResult.EQUAL
    return ComparisonResult.UNKNOWN


def is_same_time(first_ns: int, second_ns: int) -> bool:
    """Compare two times, allowing for file systems that round to one or two seconds.

    A time without a fraction matches any time from which it could have been rounded.
    """
    if first_ns == second_ns:
        return True
    is_rounded = (first_ns % SECOND_NS == 0) != (second_ns % SECOND_NS == 0)
    return is_rounded and abs(first_ns - second_ns) < 2 * SECOND_NS


def format_mtime(mtime_ns: int) -> str:
    """Format a modification time as rclone does: `1445438282.123456789`."""
    seconds, rest = divmod(abs(mtime_ns), SECOND_NS)
    return f"{'-' if mtime_ns < 0 else ''}{seconds}.{rest:09d}"


def parse_mtime(metadata: Mapping[str, str]) -> int | None:
    """Return an object's mtime in nanoseconds, or None if it is missing or has another format."""
    match = _MTIME.fullmatch(metadata.get(MTIME, ""))
    if match is None:
        return None
    sign, seconds, decimals = match.groups(default="")
    ns = int(seconds) * SECOND_NS + int(f"{decimals:0<9}"[:9])
    return -ns if sign else ns


def _may_have_rounded_time(target: SyncAttributes) -> bool:
    """Return True if the target is a local file whose file system may have rounded its mtime."""
    return not target.checksum and target.mtime_ns is not None and target.mtime_ns % SECOND_NS == 0
