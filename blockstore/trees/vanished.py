"""Directories that another client renames or removes between the listing of their parent and their own."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from blockstore.errors import NotFound

Listing = TypeVar("Listing")


def list_if_present(list_directory: Callable[[str], Listing], path: str) -> Listing | None:
    """List `path`, or return None if it is no longer a directory. Its contents may exist under another name.

    Raises:
        NotFound: The whole tree or snapshot was deleted.
    """
    try:
        return list_directory(path)
    except NotFound:
        raise
    except (FileNotFoundError, NotADirectoryError):
        return None
