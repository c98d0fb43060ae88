"""Traversal of local directories. Symbolic links are never followed."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable


def list_directory(path: str) -> list[os.DirEntry[str]]:
    """Return the entries of a directory, in no particular order."""
    with os.scandir(path) as entries:
        return list(entries)


def walk(
    roots: Iterable[tuple[str, str]],
    visit: Callable[[os.DirEntry[str], str], bool],
    on_error: Callable[[str, str, OSError], None],
) -> None:
    """Visit the entries below some directories.

    Args:
        roots: The path and the relative name of each directory. The name of the top directory is empty.
        visit: Receives each entry and its relative name. Returns True for a directory to descend into.
        on_error: Receives the path, the relative name and the error of a directory that cannot be listed.
    """
    pending = list(roots)
    while pending:
        path, name = pending.pop()
        try:
            entries = list_directory(path)
        except OSError as error:
            on_error(path, name, error)
            continue
        prefix = f"{name}/" if name else ""
        for entry in entries:
            if visit(entry, prefix + entry.name):
                pending.append((entry.path, prefix + entry.name))
