"""The file system's writes and uploads, and the creation of directories."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Sequence
from typing import Any

from fsspec.callbacks import DEFAULT_CALLBACK

from blockstore.arguments.buffers import view_data
from blockstore.errors import InvalidRequest
from blockstore.gateway.fsspec.cached_writes import refuse_interrupted_upload
from blockstore.gateway.fsspec.methods.opening import FileOpenMethods
from blockstore.gateway.fsspec.options import warn_of_unknown_options
from blockstore.gateway.fsspec.paths import (
    LocalFiles,
    PathPair,
    PathPairing,
    PathSource,
    check_collisions,
    group_by_volume,
    has_final_slash,
    is_single,
    pair_lists,
    pair_paths,
)
from blockstore.gateway.fsspec.transfers import refuse_omitted_links, upload
from blockstore.gateway.fsspec.versions import refuse_version
from blockstore.gateway.fsspec.volume_files import FileContent, VolumeFiles, os_error


class FileWriteMethods(FileOpenMethods):
    """Stores values and local files, and creates directories."""

    def put_contents(self, contents: Sequence[tuple[str, FileContent]]) -> None:
        """Store each content at its path.

        In a bucket, files that fit into one batch are written atomically.
        """
        for volume, indices in group_by_volume([path for path, _ in contents]).items():
            group = [contents[i][1]._replace(name=contents[i][0][len(volume) + 1 :]) for i in indices]
            if not all(content.name for content in group):
                raise os_error(errno.EISDIR, volume)
            self._put_in_volume(volume, group)

    def _put_in_volume(self, volume: str, contents: Sequence[FileContent]) -> None:
        """Write files to one volume, rewinding their streams on a retry."""
        is_retry = False

        def put(files: VolumeFiles, _: str) -> None:
            nonlocal is_retry
            for content in contents if is_retry else ():  # the volume was recreated
                if not isinstance(content.data, bytes):
                    content.data.seek(0)
            is_retry = True
            files.put(contents)

        self._change(volume, put)

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **options: Any) -> None:
        """Store `value` as the file `path`. With `mode="create"`, fail if the file already exists."""
        self._pipe({path: value}, mode, options)

    def pipe(self, path: Any, value: Any = None, mode: str = "overwrite", **options: Any) -> None:
        """Store `value` as the file `path`, or store several files given as a dict of paths and values."""
        if not isinstance(path, dict | str):
            raise ValueError("path must be str or dict")
        self._pipe(path if isinstance(path, dict) else {path: value}, mode, options)

    def _pipe(self, values: dict[str, Any], mode: str, options: dict[str, Any]) -> None:
        """Write each value to its path, as part of the transaction if one is open."""
        refuse_version("writing", options)
        warn_of_unknown_options(options)
        is_new = _is_exclusive(mode)
        if self._intrans:
            for path, value in values.items():
                with self.open(path, "xb" if is_new else "wb", **options) as file:
                    file.write(value)
            return
        metadata = self._choose_metadata(options)
        self.put_contents(
            [
                (self._strip_protocol(path), FileContent("", _to_bytes(value), is_new, metadata))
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
        """Upload one local file. Outside a transaction, the file is streamed without a temporary copy."""
        refuse_version("writing", options)
        warn_of_unknown_options(options)
        if os.path.isdir(lpath):
            self._make_directory(rpath, exist_ok=True)
            return
        is_new = _is_exclusive(mode)
        with open(lpath, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            callback.set_size(size)
            if self._intrans:
                with self.open(rpath, "xb" if is_new else "wb", **options) as target:
                    shutil.copyfileobj(file, target)
            else:
                content = FileContent("", file, is_new, self._choose_metadata(options))
                self.put_contents([(self._strip_protocol(rpath), content)])
            callback.relative_update(size)

    def touch(self, path: str, truncate: bool = True, **options: Any) -> None:
        """Create an empty file. Without `truncate`, an existing file raises NotImplementedError."""
        try:
            self.open(path, "wb" if truncate else "xb", **options).close()
        except FileExistsError:
            if truncate or not self.lexists(path):
                raise
            raise NotImplementedError(
                f"{path!r} already exists, and `touch` cannot update its modification time."
            ) from None

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        """Upload files. A local path that exists is taken literally, even if it contains wildcards.

        Raises:
            InvalidRequest: A directory contains a symbolic link to a directory. Nothing was uploaded.
        """
        refuse_version("writing", options)
        warn_of_unknown_options(options)
        refuse_interrupted_upload()
        local = LocalFiles()
        if is_single(lpath) or is_single(rpath):
            pairs, sources = self._pair(local.paths, lpath, rpath, recursive, maxdepth)
        else:
            targets = self._strip_protocol(list(rpath))
            pairs, sources = pair_lists(local.paths, lpath, targets, recursive=recursive, maxdepth=maxdepth)
        check_collisions(
            (PathPair(source, self._normalize(target)) for source, target in pairs), local.isfile
        )
        refuse_omitted_links(sources)
        is_new = _is_exclusive(options.get("mode", "overwrite"))
        template = FileContent("", b"", is_new, self._choose_metadata(options))
        upload(self, pairs, callback, None if self._intrans else template, options)  # a commit is batched

    def _is_target_directory(self, path: Any) -> bool:
        """Return True if sources go into `path`. The answer is the same in every process."""
        if has_final_slash(path):
            return True
        try:
            info = self.info(path)
        except FileNotFoundError, NotADirectoryError:
            return False
        return bool(info["type"] == "directory" and info.get("stored", True))

    def _pair(
        self,
        fs: PathSource,
        source: Any,
        target: Any,
        recursive: bool,
        maxdepth: int | None,
        *,
        missing_ok: bool = False,
    ) -> PathPairing:
        """Pair sources in `fs` with targets in this file system."""
        is_directory = is_single(target) and self._is_target_directory(target)
        target = self._strip_protocol(target if is_single(target) else list(target))
        return pair_paths(
            fs,
            source,
            target,
            is_directory=is_directory,
            recursive=recursive,
            maxdepth=maxdepth,
            missing_ok=missing_ok,
        )

    def mkdir(self, path: str, create_parents: bool = True, **options: Any) -> None:
        """Create a directory. Missing parents are always created, as in `makedirs`."""
        refuse_version("writing", options)
        self.makedirs(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Create a directory and its parents.

        If the volume does not exist, create it as a bucket. A bucket stores no directories, so an empty one
        exists only for this process.
        """
        self._make_directory(path, exist_ok=exist_ok)
        self._change(self._strip_protocol(path), lambda files, name: files.remember_directory(name))

    def _make_directory(self, path: str, *, exist_ok: bool) -> None:
        """Create a directory in a tree, or the bucket of `path` if its volume does not exist."""
        path = self._strip_protocol(path)
        volume, _, name = path.partition("/")
        store = self._store(create=True)
        try:
            self._change(path, lambda files, name: files.make_directory(name, exist_ok=exist_ok))
        except FileNotFoundError:
            if self.exists(volume):
                raise
            store.create_bucket(volume, exist_ok=True)
        else:
            if not name and not exist_ok:
                raise os_error(errno.EEXIST, path)


def _is_exclusive(mode: str) -> bool:
    """Interpret the `mode` of `pipe` and `put`. Some callers pass a mode of `open`."""
    if mode not in ("overwrite", "w", "wb", "create", "x", "xb"):
        raise InvalidRequest(f'Invalid mode {mode!r}. Use "overwrite" or "create".')
    return mode in ("create", "x", "xb")


def _to_bytes(value: Any) -> bytes:
    """Convert a buffer to bytes. Unlike `bytes(value)`, this rejects an integer."""
    return value if isinstance(value, bytes) else view_data(value).tobytes()
