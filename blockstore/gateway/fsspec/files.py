"""What the file system asks of a bucket and of a file tree, which each does in its own way."""

from __future__ import annotations

import errno
import io
import os
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, BinaryIO, NamedTuple, Protocol

from blockstore.api.trees.tree_copying import NewName

Info = dict[str, Any]
"""A file or directory as fsspec wants it: `name` with the volume's, `size`, `type`, and what else there
is."""

Range = tuple[str, int, int | None]
"""A name, and which of its bytes."""


class Content(NamedTuple):
    """What a file is to have."""

    name: str
    data: bytes | BinaryIO
    is_new: bool = False
    """FileExistsError if there is one."""
    metadata: dict[str, str] | None = None
    attributes: NewName | None = None
    """The mode, owner, times and extended attributes of a file that is moved out of a tree."""


class Opened(NamedTuple):
    """To read: an unbuffered file, what it is, and how much to fetch at once."""

    raw: io.RawIOBase
    info: Info
    buffer_bytes: int


class Files(Protocol):
    """A volume, or a snapshot of one. Names are relative to it; the empty one is its root."""

    has_directories: bool
    """False for a bucket, whose directories are only prefixes of names."""

    def normalize(self, name: str) -> str:
        """Return one spelling for names such as `a//b` and `a/./b`, if they mean the same file."""
        ...

    def info(self, name: str) -> Info: ...

    def link_info(self, name: str) -> Info:
        """Like `info`, but describe a symbolic link itself, with the type `link`."""
        ...

    def entries(self, name: str) -> list[Info]:
        """What is in a directory; a file alone, if it is one."""
        ...

    def below(self, name: str) -> list[Info]:
        """All files and directories in a directory, and in those; nothing if it is none."""
        ...

    def read(self, name: str, start: int, end: int | None) -> bytes: ...

    def read_many(self, wanted: Sequence[Range]) -> list[bytes | OSError]:
        """In that order; an error for each that is no file."""
        ...

    def open(self, name: str) -> Opened: ...

    def open_content(self, name: str) -> AbstractContextManager[Content]:
        """Open a file in order to copy it, and yield its bytes and metadata."""
        ...

    def open_version(self, name: str) -> AbstractContextManager[tuple[Content, str]]:
        """Open a file in order to move it, and yield its content and the etag for `remove_version`.

        Reading returns the bytes of that version or raises PreconditionFailed.
        """
        ...

    def change(self, name: str, mode: str, metadata: dict[str, str] | None) -> Any:
        """The file, open in place, to append to it or to write within it."""
        ...

    def put(self, contents: Sequence[Content]) -> None:
        """Each appears whole, with the directories that it needs."""
        ...

    def copy(self, name: str, to: str) -> None: ...

    def rename(self, name: str, to: str) -> bool:
        """False if there is none of that name that could have another."""
        ...

    def remove(self, names: Sequence[str], *, recursive: bool) -> None: ...

    def remove_version(self, name: str, etag: str) -> None:
        """Delete a file if it still has this etag, and otherwise do nothing."""
        ...

    def prune_directory(self, name: str) -> None:
        """Remove a directory if it is empty, and otherwise do nothing."""
        ...

    def make_directory(self, name: str, *, exist_ok: bool) -> None: ...

    def fetch_attributes(self, name: str) -> NewName | None:
        """Return the mode, owner, times and extended attributes; None in a bucket."""
        ...

    def make_directory_like(self, name: str, attributes: NewName | None) -> None:
        """Create a directory with these attributes, unless it exists."""
        ...

    def remove_directory(self, name: str) -> None:
        """An empty one."""
        ...


def refused(code: int, path: str) -> OSError:
    """As the operating system says it."""
    return OSError(code, os.strerror(code), path)


def missing(path: str) -> OSError:
    return refused(errno.ENOENT, path)
