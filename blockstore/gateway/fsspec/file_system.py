"""Buckets and file trees for all that reads and writes by way of fsspec: pandas, pyarrow, dask, zarr, DuckDB,
`datasets` (docs/programs.md).

A path is `blockstore://NAME[@SNAPSHOT]/path`; no two volumes have one name."""

from __future__ import annotations

import errno
import io
import os
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.core import get_compression
from fsspec.implementations.local import LocalFileSystem

from blockstore.api.objects.file_mode import ENCODING
from blockstore.api.objects.object_file import ObjectWriter, TextObjectWriter
from blockstore.errors import InvalidRequest
from blockstore.gateway.fsspec.files import Content, Files, refused
from blockstore.gateway.fsspec.open_files import Packer, ReadFile, WholeTransaction, WrittenFile
from blockstore.gateway.fsspec.paths import (
    Pairing,
    expand,
    has_final_slash,
    is_pattern,
    is_single,
    pair_paths,
)
from blockstore.gateway.fsspec.reading import ReadingFileSystem, by_place

T = TypeVar("T")


class BlockstoreFileSystem(ReadingFileSystem):
    """`store` and `credentials` are as for `blockstore.open`, and come from where the command takes them if
    nothing is said."""

    transaction_type = WholeTransaction

    def _change(self, path: str, work: Callable[[Files, str], T]) -> T:
        if "@" in path.partition("/")[0]:
            raise refused(errno.EROFS, path)
        return self._ask(path, work)

    # --- content

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        """As fsspec's, whose text is in the machine's encoding: here it is UTF-8. What is written in a `with`
        block that fails is not stored."""
        if "b" not in mode:
            text = {key: options.pop(key, None) for key in ("encoding", "errors", "newline")}
            text["encoding"] = text["encoding"] or ENCODING
            mode = mode.replace("t", "") + "b"
            file = self.open(path, mode, block_size, cache_options, compression, **options)
            appears_whole = isinstance(file, ObjectWriter | Packer)
            return (TextObjectWriter if appears_whole else io.TextIOWrapper)(file, **text)
        packing = get_compression(path, compression)
        if packing is None or mode == "rb":
            return super().open(path, mode, block_size, cache_options, compression, **options)
        return Packer(super().open(path, mode, block_size, cache_options, **options), packing)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: Any = None,
        **options: Any,
    ) -> Any:
        if "/" not in path:
            raise refused(errno.EISDIR, path)
        if mode == "rb":
            return ReadFile(self, path, self._ask(path, lambda files, name: files.open(name)), block_size)
        if mode in ("wb", "xb"):
            if self._change(path, lambda *_: mode == "xb" and self.exists(path)):
                raise refused(errno.EEXIST, path)
            return WrittenFile(self, path, mode, autocommit=autocommit)
        if not autocommit:
            raise InvalidRequest(
                f"Mode {mode!r} changes a file in place, which a transaction cannot give up."
            )
        return self._change(path, lambda files, name: files.change(name, mode))

    def put_contents(self, contents: Sequence[tuple[str, Content]]) -> None:
        """Make them what is at these paths. In a bucket those that fit into one batch appear together."""
        for place, indices in by_place([path for path, _ in contents]).items():
            some = [contents[i][1]._replace(name=contents[i][0][len(place) + 1 :]) for i in indices]
            if not all(one.name for one in some):
                raise refused(errno.EISDIR, place)
            self._change(place, lambda files, _, some=some: files.put(some))  # type: ignore[misc]

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **options: Any) -> None:
        self._pipe({path: value}, mode, options)

    def pipe(self, path: Any, value: Any = None, mode: str = "overwrite", **options: Any) -> None:
        if not isinstance(path, dict | str):
            raise ValueError("path must be str or dict")
        self._pipe(path if isinstance(path, dict) else {path: value}, mode, options)

    def _pipe(self, values: dict[str, Any], mode: str, options: dict[str, Any]) -> None:
        is_new = mode == "create"
        if self._intrans:
            for path, value in values.items():
                with self.open(path, "xb" if is_new else "wb", **options) as file:
                    file.write(value)
            return
        self.put_contents(
            [
                (self._strip_protocol(path), Content("", bytes(value), is_new))
                for path, value in values.items()
            ]
        )

    def put_file(
        self,
        lpath: str,
        rpath: str,
        callback: Any = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **options: Any,
    ) -> None:
        """Without another copy on this machine's disk, as a file that is written needs it."""
        if self._intrans or os.path.isdir(lpath):
            super().put_file(lpath, rpath, callback, mode, **options)
            return
        with open(lpath, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            callback.set_size(size)
            self.put_contents([(self._strip_protocol(rpath), Content("", file, mode == "create"))])
            callback.relative_update(size)

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        """Upload files. A local path that exists is not a pattern."""
        if not (isinstance(lpath, list) and isinstance(rpath, list)):
            pairs = self._pair(LocalFileSystem(), lpath, rpath, recursive, maxdepth).pairs
            lpath, rpath = [pair.source for pair in pairs], [pair.target for pair in pairs]
        super().put(lpath, rpath, callback=callback, **options)

    def _pair(self, fs: Any, source: Any, target: Any, recursive: bool, maxdepth: int | None) -> Pairing:
        """Pair sources in `fs` with targets in this file system."""
        is_directory = is_single(target) and (has_final_slash(target) or self.isdir(target))
        target = self._strip_protocol(target if is_single(target) else list(target))
        return pair_paths(
            fs, source, target, is_directory=is_directory, recursive=recursive, maxdepth=maxdepth
        )

    # --- names

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **options: Any,
    ) -> None:
        """Copy files. A path that exists is not a pattern."""
        if not (isinstance(path1, list) and isinstance(path2, list)):
            pairs = self._pair(self, path1, path2, recursive, maxdepth).pairs
            path1, path2 = [pair.source for pair in pairs], [pair.target for pair in pairs]
        super().copy(path1, path2, recursive, maxdepth, on_error, **options)

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:
        """Within a bucket no bytes are moved."""
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        place, _, name = target.partition("/")
        try:
            if source.partition("/")[0] == place:
                self._change(source, lambda files, there: files.copy(there, name))
            else:
                with self.open(source) as file:
                    self.put_contents([(target, Content("", file))])
        except (FileNotFoundError, IsADirectoryError):
            if not self.isdir(source):
                raise
            self.makedirs(target, exist_ok=True)

    def mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any
    ) -> None:
        """A file, and in a tree a directory too, gets another name at once; all else is copied, then
        deleted."""
        if (
            isinstance(path1, str)
            and isinstance(path2, str)
            and maxdepth is None
            and not is_pattern(self, self._strip_protocol(path1))
        ):
            source, target = self._strip_protocol(path1), self._strip_protocol(path2)
            if source == target:
                return
            if path2.endswith("/") or self.isdir(target):
                target = f"{target}/{source.rpartition('/')[2]}"
            place, _, name = target.partition("/")
            if source.startswith(f"{place}/") and self._change(
                source, lambda files, there: files.rename(there, name)
            ):
                return
            if target.startswith(f"{source}/"):  # what was copied would be deleted with the rest
                raise refused(errno.EINVAL, target)
        super().mv(path1, path2, recursive, maxdepth, **options)

    def rm_file(self, path: str) -> None:
        """Delete one file. `path` is never a pattern."""
        self._remove([self._strip_protocol(path)], recursive=False)

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """With `recursive` all that is in a directory; with `maxdepth` only files. Of a bucket or a tree
        itself its contents: it stays, with its snapshots."""
        paths = list(expand(self, path))
        if recursive and maxdepth is not None:
            paths = sorted({file for one in paths for file in self.find(one, maxdepth)})
            recursive = False
        self._remove(paths, recursive=recursive)

    def _remove(self, paths: Sequence[str], *, recursive: bool) -> None:
        for place, indices in by_place(paths).items():
            names = [paths[index][len(place) + 1 :] for index in indices]
            if not recursive and not all(names):
                raise refused(errno.EISDIR, place)
            self._change(place, lambda files, _, names=names: files.remove(names, recursive=recursive))  # type: ignore[misc]

    def mkdir(self, path: str, create_parents: bool = True, **options: Any) -> None:
        self.makedirs(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Also the bucket, if there is no volume of that name. In a bucket, directories need not be made."""
        path = self._strip_protocol(path)
        place, _, name = path.partition("/")
        store = self._store(create=True)
        try:
            self._change(path, lambda files, name: files.make_directory(name, exist_ok=exist_ok))
        except FileNotFoundError:
            if self.exists(place):
                raise
            store.create_bucket(place, exist_ok=True)
        else:
            if not name and not exist_ok:
                raise refused(errno.EEXIST, path)

    def rmdir(self, path: str) -> None:
        path = self._strip_protocol(path)
        if "/" not in path:
            raise InvalidRequest(
                f"{path!r} has snapshots that would go with it: use `delete_bucket` or `delete_file_tree`."
            )
        self._change(path, lambda files, name: files.remove_directory(name))
