"""Detection of copy sources that would get the same name in the target."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple

from blockstore.errors import InvalidRequest
from blockstore.formatting import escape_name
from blockstore_cli.output import print_notice


class SourceEntry(NamedTuple):
    """A file or directory, local or in a tree."""

    path: str
    identity: Hashable
    is_directory: bool
    read_children: Callable[[], Iterable[tuple[str, SourceEntry]]]


def find_collisions(entries: Iterable[tuple[str, SourceEntry]], *, merge: bool) -> Iterator[Sequence[str]]:
    """Yield the paths of sources that share a name. With `merge`, directories may share one."""
    by_name: dict[str, dict[Hashable, SourceEntry]] = {}
    for name, entry in entries:
        by_name.setdefault(name, {}).setdefault(entry.identity, entry)
    for distinct in by_name.values():
        candidates = list(distinct.values())
        if len(candidates) == 1:
            continue
        if merge and all(entry.is_directory for entry in candidates):
            yield from find_collisions(
                (child for entry in candidates for child in entry.read_children()), merge=True
            )
        else:
            yield [entry.path for entry in candidates]


def list_merged_paths(entries: Iterable[tuple[str, SourceEntry]]) -> Iterator[str]:
    """Yield the relative paths in the target directories to which several sources contribute."""
    by_name: dict[str, dict[Hashable, SourceEntry]] = {}
    for name, entry in entries:
        by_name.setdefault(name, {}).setdefault(entry.identity, entry)
    for name, distinct in by_name.items():
        yield name
        directories = [entry for entry in distinct.values() if entry.is_directory]
        if len(directories) > 1:
            children = (child for entry in directories for child in entry.read_children())
            yield from (f"{name}/{path}" for path in list_merged_paths(children))


def refuse_collisions(collisions: Iterable[Sequence[str]]) -> None:
    """List the colliding sources and raise InvalidRequest, if there are any."""
    descriptions = [" and ".join(map(escape_name, paths)) for paths in collisions]
    for description in descriptions[1:]:
        print_notice(f"same name in the target: {description}")
    if descriptions:
        raise InvalidRequest(
            f"{descriptions[0]} would have the same name in the target. Nothing was changed. Copy them to "
            "different targets, or exclude that name."
        )
