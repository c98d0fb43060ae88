"""Extraneous entries: those that exist in the target of a copy but not in its source."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from blockstore.errors import NotFound


class Extraneous(NamedTuple):
    """The names to delete, relative to the target. A directory is deleted with all of its contents."""

    blocking: list[str]
    """Entries that must be deleted before the copy, because the source needs their names."""
    others: list[str]


def split_blocking(extraneous: Sequence[str], to_copy: Iterable[str]) -> Extraneous:
    """Separate the files that occupy the name of a new directory, or whose directory becomes a file."""
    files = set(to_copy)
    directories = {parent for name in files for parent in with_parents(name) if parent != name}
    blocking = [
        name for name in extraneous if name in directories or not files.isdisjoint(with_parents(name))
    ]
    return Extraneous(blocking, sorted(set(extraneous).difference(blocking)))


def with_parents(name: str) -> Iterator[str]:
    """Yield `a/b/c`, `a/b` and `a` for the name `a/b/c`."""
    while name:
        yield name
        name = name.rpartition("/")[0]


def nothing_to_copy(source: str) -> NotFound:
    """Return the error for an empty source, which usually means that a disk is not mounted."""
    error = NotFound(
        f"file to copy in {source!r}. Making the target match this source would delete all of the target's "
        "files"
    )
    error.next_step = (
        "Check the source path. Nothing was changed. To empty the target, delete its contents directly."
    )
    return error
