"""What differs between two trees of files or objects: what is to be copied, and what to be deleted.

Pure. As rsync and rclone do, two of one name are equal when size and time of change are. The time of a file
travels in its object's metadata, under the key and in the form that rclone uses. Where one side has no such
time, and between objects, the bytes decide. Checksums only show that two objects differ.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

SECOND_NS = 10**9

MTIME = "mtime"
"""Metadata: when the file was changed last, in seconds since 1970 with up to nine decimals."""

_MTIME = re.compile(r"(-?)(\d{1,12})(?:\.(\d{1,18}))?")


@dataclass(frozen=True, slots=True)
class Facts:
    """What is known of a file or an object without reading it."""

    size: int
    mtime_ns: int | None = None
    checksum: str = ""  # "" of a file, which would have to be read


@dataclass(frozen=True, slots=True)
class Change:
    kind: Literal["added", "changed", "removed"]
    name: str  # below the two roots
    size: int
    mtime_ns: int | None = None


@dataclass(frozen=True, slots=True, order=True)
class LeftOut:
    """What cannot be copied. `below` is its name below the source: what the target has there is not deleted.
    `asks` when it would be refused but for --skip, before anything is copied."""

    name: str
    reason: str
    below: str = ""
    asks: bool = False
    is_damaged: bool = False


@dataclass(slots=True)
class Differences:
    changes: list[Change] = field(default_factory=list)
    unsure: list[Change] = field(default_factory=list)  # changed, unless their bytes are equal
    n_equal: int = 0


def compare(sources: Mapping[str, Facts], targets: Mapping[str, Facts], *, by_checksum: bool) -> Differences:
    """What of the sources the targets lack, in order of the sources."""
    found = Differences()
    for name, source in sources.items():
        target = targets.get(name)
        if target is None:
            found.changes.append(Change("added", name, source.size, source.mtime_ns))
            continue
        change = Change("changed", name, source.size, source.mtime_ns)
        if source.size != target.size:
            found.changes.append(change)
        elif source.checksum and target.checksum:
            (found.unsure if source.checksum == target.checksum else found.changes).append(change)
        elif by_checksum or source.mtime_ns is None or target.mtime_ns is None:
            found.unsure.append(change)
        elif not is_same_time(source.mtime_ns, target.mtime_ns):
            found.changes.append(change)
        elif source.mtime_ns == target.mtime_ns or _may_have_rounded_time(target):
            found.n_equal += 1
        else:
            found.unsure.append(change)
    return found


def surplus(
    sources: Mapping[str, Facts], targets: Mapping[str, Facts], left_out: Iterable[LeftOut]
) -> list[Change]:
    """What only the targets have. What lies where something was left out may be its copy of before."""
    kept = {one.below for one in left_out}
    return [
        Change("removed", name, facts.size)
        for name, facts in targets.items()
        if name not in sources and not any(above in kept for above in _with_folders(name))
    ]


def in_the_way(surplus: Iterable[str], wanted: Iterable[str]) -> list[str]:
    """Files that are to go because a folder of the wanted ones comes there, or their folder becomes a
    file."""
    files = set(wanted)
    folders = {above for name in files for above in _with_folders(name) if above != name}
    return [name for name in surplus if name in folders or not files.isdisjoint(_with_folders(name))]


def is_same_time(one_ns: int, other_ns: int) -> bool:
    """Some file systems keep whole seconds, or every second one: a time without a fraction stands for any
    that it may have been made of."""
    if one_ns == other_ns:
        return True
    is_rounded = (one_ns % SECOND_NS == 0) != (other_ns % SECOND_NS == 0)
    return is_rounded and abs(one_ns - other_ns) < 2 * SECOND_NS


def mtime_text(mtime_ns: int) -> str:
    """As rclone writes it: `1445438282.123456789`."""
    seconds, rest = divmod(abs(mtime_ns), SECOND_NS)
    return f"{'-' if mtime_ns < 0 else ''}{seconds}.{rest:09d}"


def parse_mtime(metadata: Mapping[str, str]) -> int | None:
    """None when there is none, or when somebody else's `mtime` means something else."""
    match = _MTIME.fullmatch(metadata.get(MTIME, ""))
    if match is None:
        return None
    sign, seconds, decimals = match.groups(default="")
    ns = int(seconds) * SECOND_NS + int(f"{decimals:0<9}"[:9])
    return -ns if sign else ns


def _may_have_rounded_time(target: Facts) -> bool:
    """Only a file system rounds the time that a copy sets; an object stores it exactly."""
    return not target.checksum and target.mtime_ns is not None and target.mtime_ns % SECOND_NS == 0


def _with_folders(name: str) -> Iterable[str]:
    """`a/b/c`, `a/b`, `a`."""
    while name:
        yield name
        name = name.rpartition("/")[0]
