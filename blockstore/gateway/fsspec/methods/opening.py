"""The file system's `open`, and the transactions that defer the writes of open files."""

from __future__ import annotations

import errno
import io
from typing import Any

from fsspec.core import get_compression

from blockstore.api.internal import bridge_of
from blockstore.errors import InvalidRequest
from blockstore.gateway.fsspec.block_cache import BlockCachedFile
from blockstore.gateway.fsspec.bucket_files import BucketFiles
from blockstore.gateway.fsspec.methods.listing import FileListingMethods
from blockstore.gateway.fsspec.open_files import CompressingWriter, ReadFile, SpooledWriteFile
from blockstore.gateway.fsspec.options import warn_of_unknown_options
from blockstore.gateway.fsspec.versions import refuse_version
from blockstore.gateway.fsspec.volume_files import VolumeFiles, not_found_error, os_error
from blockstore.objects.file_mode import ENCODING
from blockstore.objects.object_file import ObjectWriter, TextObjectWriter
from blockstore.objects.part_writer import UploadTarget


class FileOpenMethods(FileListingMethods):
    """Opens files as the objects of `open_files.py`."""

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | str | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        """Open a file.

        Text mode uses UTF-8 by default, regardless of the locale. In the modes `w` and `x`, the file is
        stored when it is closed. It is not stored if the `with` block raises an exception, or if it is
        closed during one. A file that is never closed is stored only if its name is free.
        """
        if "b" not in mode:
            text = {key: options.pop(key, None) for key in ("encoding", "errors", "newline")}
            text["encoding"] = text["encoding"] or ENCODING
            mode = mode.replace("t", "") + "b"
            file = self.open(path, mode, block_size, cache_options, compression, **options)
            is_atomic = isinstance(file, ObjectWriter | CompressingWriter)
            return (TextObjectWriter if is_atomic else io.TextIOWrapper)(file, **text)
        warn_of_unknown_options(options)
        options.pop("cache_type", None)  # `_open` recognizes `blockcache` by this option
        codec = get_compression(path, compression)
        if codec is None or mode == "rb":
            return super().open(path, mode, block_size, cache_options, compression, **options)
        if "r" in mode:
            raise InvalidRequest(
                f"A compressed file cannot be opened with mode {mode!r}; use rb, wb, xb or ab."
            )
        return CompressingWriter(super().open(path, mode, block_size, cache_options, **options), codec)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: Any = None,
        autocommit: bool = True,
        cache_options: Any = None,
        **options: Any,
    ) -> Any:
        """Open a file for reading, for a spooled write or for in-place modification."""
        if "/" not in path:
            raise os_error(errno.EISDIR, path)
        if mode != "rb" or "cache_type" in options:  # `blockcache` identifies blocks by the path alone.
            refuse_version("writing and for `blockcache`", options, self.storage_options)
        if mode == "rb":
            reader = BlockCachedFile if "cache_type" in options else ReadFile
            if (version := self._choose_version(options)) is not None:
                opened = self._run_on_versions(path, lambda files, name: files.open_by_id(name, version))
            else:
                opened = self._run_on_volume(path, lambda files, name: files.open(name))
            return reader(self, path, opened, None if block_size == "default" else block_size)
        metadata = self._choose_metadata(options)
        if mode in ("wb", "xb"):
            if self._change(path, lambda *_: mode == "xb" and self._is_taken(path)):
                raise os_error(errno.EEXIST, path)
            target, store = self._find_upload_target(path), bridge_of(self._store())
            file = SpooledWriteFile(self, path, mode, autocommit=autocommit, target=target, store=store)
            file.set_metadata(metadata or {})
            return file
        if not autocommit:
            raise InvalidRequest(
                f"Mode {mode!r} modifies the file in place and cannot be used in a transaction."
            )
        return self._change(path, lambda files, name: files.change(name, mode, metadata))

    def _find_upload_target(self, path: str) -> UploadTarget | None:
        """Return where a large file at `path` uploads its parts, or None if `path` is in a tree."""

        def as_bucket(files: VolumeFiles) -> BucketFiles:
            if not isinstance(files, BucketFiles):  # a tree has replaced the bucket
                raise not_found_error(path)
            return files

        if not self._run_on_volume(path, lambda files, _: isinstance(files, BucketFiles)):
            return None
        return UploadTarget(
            path.partition("/")[2],
            lambda work: self._run_on_volume(path, lambda files, _: as_bucket(files).run_upload(work)),
        )

    def _is_taken(self, path: str) -> bool:
        """Return True if `path` exists or the current transaction will write it."""
        return self.exists(path) or bool(self._intrans and self.transaction.will_write(path))

    def start_transaction(self) -> Any:
        """Return the current transaction, starting one if there is none."""
        if not self._intrans:
            super().start_transaction().start()
        return self.transaction
