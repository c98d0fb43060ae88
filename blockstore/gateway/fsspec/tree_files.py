"""A file tree as a file system: directories come with the first file in them, as in a bucket, and stay."""

from __future__ import annotations

import errno
import io
import os
import posixpath
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO, cast

from blockstore.api.blocking_tree import FileTree
from blockstore.api.devices.sparse_file import fill, read_stream
from blockstore.api.trees.file_tree import FILE_MODE, LEADS_NOWHERE, TreeEntry
from blockstore.api.trees.tree_copying import NewName
from blockstore.errors import PreconditionFailed
from blockstore.gateway.fsspec.files import Content, Info, Opened, Range
from blockstore.ids import KiB, MiB

BUFFER_BYTES = 256 * KiB
"""Fetched at once by small reads: a scan wants much, and a jump to a few bytes little."""

AT_ONCE_BYTES = 16 * MiB
"""Up to this a file is stored from memory."""


class _CheckedReader(io.BufferedReader):
    """A reader that calls `check` after every read."""

    def __init__(self, raw: io.RawIOBase, check: Callable[[], None]) -> None:
        super().__init__(raw, MiB)
        self._check = check

    def read(self, size: int | None = -1, /) -> bytes:
        data = super().read(size)
        self._check()
        return data


class TreeFiles:
    has_directories = True

    def __init__(self, place: str, tree: FileTree) -> None:
        self._place, self._tree = place, tree

    def _path(self, name: str) -> str:
        return f"{self._place}/{name}" if name else self._place

    def normalize(self, name: str) -> str:
        return posixpath.normpath(f"/{name}").lstrip("/")

    def _describe(self, name: str, found: os.stat_result) -> Info:
        """What a link leads to, or the link itself if it leads nowhere."""
        kinds = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "link"}
        kind = kinds.get(stat.S_IFMT(found.st_mode), "other")
        info = {"name": self._path(name), "size": 0 if kind == "directory" else found.st_size, "type": kind}
        return info | {
            "mtime": found.st_mtime, "mode": found.st_mode, "uid": found.st_uid, "gid": found.st_gid,
            "ino": found.st_ino,
        }  # fmt: skip

    # --- looking

    def info(self, name: str) -> Info:
        return self._describe(name, self._tree.stat(f"/{name}"))

    def link_info(self, name: str) -> Info:
        return self._describe(name, self._tree.stat(f"/{name}", follow_symlinks=False))

    def _entry(self, name: str, one: TreeEntry) -> Info:
        if one.is_symlink():
            try:
                return self.info(name) | {"islink": True}
            except OSError as error:
                if error.errno not in LEADS_NOWHERE:
                    raise
        return self._describe(name, one.stat())

    def entries(self, name: str) -> list[Info]:
        try:
            found = self._tree.scandir(f"/{name}")
        except NotADirectoryError:
            return [self.info(name)]
        return [self._entry(f"{name}/{one.name}" if name else one.name, one) for one in found]

    def below(self, name: str) -> list[Info]:
        try:
            return list(self._below(name))
        except (FileNotFoundError, NotADirectoryError):
            return []

    def _below(self, name: str) -> Iterator[Info]:
        """Links to directories are not followed: they may lead in a circle."""
        for one in self._tree.scandir(f"/{name}"):
            path = f"{name}/{one.name}" if name else one.name
            yield self._entry(path, one)
            if one.is_dir():
                yield from self._below(path)

    # --- content

    def read(self, name: str, start: int, end: int | None) -> bytes:
        return self._tree.read(f"/{name}", start, -1 if end is None else max(0, end - start))

    def read_many(self, wanted: Sequence[Range]) -> list[bytes | OSError]:
        """Files that are missing cost further requests."""
        if not wanted:
            return []
        try:
            if all(start == 0 and end is None for _, start, end in wanted):
                return list(self._tree.read_many([f"/{name}" for name, _, _ in wanted]))
            return [self.read(*one) for one in wanted]
        except OSError as error:
            if error.errno not in (*LEADS_NOWHERE, errno.EISDIR):
                raise
            if len(wanted) == 1:
                return [error]
        half = len(wanted) // 2
        return self.read_many(wanted[:half]) + self.read_many(wanted[half:])

    def open(self, name: str) -> Opened:
        raw: Any = self._tree.open(f"/{name}", "rb", buffering=0)
        return Opened(cast("io.RawIOBase", raw), self._describe(name, raw.stat()), BUFFER_BYTES)

    @contextmanager
    def open_version(self, name: str) -> Iterator[tuple[Content, str]]:
        path = f"/{name}"
        name_etag = self._tree.etag(path, follow_symlinks=False)
        content_etag = self._tree.etag(path)

        def check_unchanged() -> None:
            if self._tree.etag(path) != content_etag:
                raise PreconditionFailed(
                    f"{self._path(name)} changed while it was read, so it was not moved."
                )

        with _CheckedReader(self.open(name).raw, check_unchanged) as file:
            yield Content(name, cast("BinaryIO", file)), name_etag

    def change(self, name: str, mode: str) -> Any:
        if not mode.startswith("r"):
            self._make_folder(name)
        return self._tree.open(f"/{name}", mode)

    def put(self, contents: Sequence[Content]) -> None:
        for name, data, is_new in contents:
            if not isinstance(data, bytes):
                piece = fill(data, AT_ONCE_BYTES)
                if len(piece) == AT_ONCE_BYTES:
                    data.seek(0)
                    self._put_large(name, data, is_new)
                    continue
                data = piece
            try:
                self._tree.write(f"/{name}", data, exclusive=is_new)
            except FileNotFoundError:
                self._make_folder(name)
                self._tree.write(f"/{name}", data, exclusive=is_new)

    def _put_large(self, name: str, file: BinaryIO, is_new: bool) -> None:
        """What is replaced keeps its owner, mode and attributes."""
        path, now = f"/{name}", time.time_ns()
        self._make_folder(name)
        with self._tree.whole_file() as whole:
            size = read_stream(file, whole.write, lambda _: None)
            new = NewName("", stat.S_IFREG | FILE_MODE, os.geteuid(), os.getegid(), now, now, {}, 0, b"")
            if self._tree.exists(path):
                found, xattrs = self._tree.stat(path), dict(self._tree.getxattrs(path))
                new = new._replace(mode=found.st_mode, uid=found.st_uid, gid=found.st_gid, xattrs=xattrs)
            whole.put(path, new, size, exclusive=is_new)

    def _make_folder(self, name: str) -> None:
        if folder := name.rpartition("/")[0]:
            self._tree.mkdir(f"/{folder}", parents=True, exist_ok=True)

    # --- names

    def copy(self, name: str, to: str) -> None:
        opened = self.open(name)
        with io.BufferedReader(opened.raw, MiB) as file:
            self.put([Content(to, cast("BinaryIO", file))])

    def rename(self, name: str, to: str) -> bool:
        try:
            self._tree.rename(f"/{name}", f"/{to}")
        except FileNotFoundError:
            self.link_info(name)  # a missing source must not leave new directories behind
            self._make_folder(to)
            self._tree.rename(f"/{name}", f"/{to}")
        return True

    def remove(self, names: Sequence[str], *, recursive: bool) -> None:
        for name in names:
            path = f"/{name}"
            if not recursive or not stat.S_ISDIR(self._tree.stat(path, follow_symlinks=False).st_mode):
                self._tree.unlink(path)
            elif name:
                self._tree.rmtree(path)
            else:
                self.remove([one.name for one in self._tree.scandir("/")], recursive=True)

    def remove_version(self, name: str, etag: str) -> None:
        with suppress(PreconditionFailed, FileNotFoundError):
            self._tree.unlink(f"/{name}", if_etag=etag)

    def prune_directory(self, name: str) -> None:
        try:
            self._tree.rmdir(f"/{name}")
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, *LEADS_NOWHERE):
                raise

    def make_directory(self, name: str, *, exist_ok: bool) -> None:
        if name:
            self._tree.mkdir(f"/{name}", parents=True, exist_ok=exist_ok)

    def remove_directory(self, name: str) -> None:
        self._tree.rmdir(f"/{name}")
