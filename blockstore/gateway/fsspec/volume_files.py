"""The interface that the fsspec file system needs from a bucket or a file tree."""

from __future__ import annotations

import errno
import io
import os
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, BinaryIO, NamedTuple, Protocol

from blockstore.trees.atomic_write import NewTreeEntry

Info = dict[str, Any]
"""An fsspec info dict: `name` (including the volume), `size`, `type` and optional details."""

Range = tuple[str, int, int | None]
"""A file name with start and end offsets."""


class FileContent(NamedTuple):
    """The name, data and metadata of a file to store."""

    name: str
    data: bytes | BinaryIO
    is_new: bool = False
    """If True, raise FileExistsError instead of replacing an existing file."""
    metadata: dict[str, str] | None = None
    attributes: NewTreeEntry | None = None
    """The mode, owner, times and extended attributes of a file that is moved out of a tree."""
    etag: str = ""
    """The version of an object that `read_small` has read."""
    replaces_links: bool = False
    """If True, take the name of a hard or symbolic link, as a rename does, instead of writing through it."""


class RawReadFile(NamedTuple):
    """An unbuffered file that is open for reading, with its info and preferred buffer size."""

    raw: io.RawIOBase
    info: Info
    buffer_bytes: int


class VolumeFiles(Protocol):
    """A volume or one of its snapshots. Names are relative to its root, whose name is empty."""

    has_directories: bool
    """False for a bucket, whose directories are only prefixes of names."""

    def normalize(self, name: str) -> str:
        """Return one spelling for names such as `a//b` and `a/./b`, if they mean the same file."""
        ...

    def info(self, name: str) -> Info: ...

    def link_info(self, name: str) -> Info:
        """Return the same details as `info`, but describe a symbolic link itself, with the type `link`."""
        ...

    def entries(self, name: str) -> list[Info]:
        """List a directory. For a file, return only that file."""
        ...

    def list_recursively(self, name: str) -> list[Info]:
        """List a directory recursively. Return an empty list if `name` is not a directory."""
        ...

    def read(self, name: str, start: int, end: int | None) -> bytes: ...

    def read_many(self, wanted: Sequence[Range]) -> list[bytes | OSError]:
        """Read the ranges in order, with an error in place of each name that is not a file."""
        ...

    def read_small(self, names: Sequence[str]) -> list[FileContent | None]:
        """Read small files in order to copy them. None marks one that needs `open_content`."""
        ...

    def find_files(self, directories: Sequence[str]) -> set[str]:
        """Return the names of directories that also name a file, as they can in a bucket."""
        ...

    def open(self, name: str) -> RawReadFile: ...

    def open_content(self, name: str) -> AbstractContextManager[FileContent]:
        """Open a file in order to copy it, and yield its bytes and metadata."""
        ...

    def open_version(self, name: str) -> AbstractContextManager[tuple[FileContent, str]]:
        """Open a file in order to move it, and yield its content and the etag for `remove_versions`.

        Reading returns the bytes of that version or raises PreconditionFailed.
        """
        ...

    def change(self, name: str, mode: str, metadata: dict[str, str] | None) -> Any:
        """Open a file in order to append to it or update it in place."""
        ...

    def put(self, contents: Sequence[FileContent]) -> None:
        """Store each file atomically, and create missing parent directories."""
        ...

    def copy(self, name: str, to: str) -> None: ...

    def try_copy_group(self, pairs: Sequence[tuple[str, str]], *, moves: bool) -> bool:
        """Copy or rename files whose names all differ. Return False if each must be tried by itself."""
        ...

    def rename(self, name: str, to: str) -> bool:
        """Rename atomically. Return False if the source is missing or is only a prefix in a bucket."""
        ...

    def remove(self, names: Sequence[str], *, recursive: bool) -> None: ...

    def remove_versions(self, etags: Mapping[str, str]) -> None:
        """Delete each named file if it still has its etag, and otherwise leave it."""
        ...

    def prune_directory(self, name: str) -> None:
        """Remove a directory if it is empty, and otherwise do nothing."""
        ...

    def make_directory(self, name: str, *, exist_ok: bool) -> None: ...

    def remember_directory(self, name: str) -> None:
        """Make a directory exist for this process, if the volume cannot store it."""
        ...

    def fetch_attributes(self, name: str) -> NewTreeEntry | None:
        """Return the mode, owner, times and extended attributes; None in a bucket."""
        ...

    def make_directory_like(self, name: str, attributes: NewTreeEntry | None) -> None:
        """Create a directory with these attributes, unless it exists."""
        ...

    def remove_directory(self, name: str) -> None:
        """Remove an empty directory."""
        ...


def os_error(code: int, path: str) -> OSError:
    """Return an OSError with the system's message for `code`."""
    return OSError(code, os.strerror(code), path)


def not_found_error(path: str) -> OSError:
    return os_error(errno.ENOENT, path)
