"""The state that all methods of the file system share: the store, its volumes and the default options."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from typing import Any

from fsspec.spec import AbstractFileSystem

from blockstore.api.blocking import Store
from blockstore.errors import InvalidRequest, NotFound
from blockstore.gateway.fsspec.bucket_files import BucketFiles
from blockstore.gateway.fsspec.metadata import check_metadata
from blockstore.gateway.fsspec.options import STORAGE_OPTIONS, warn_of_unknown_options
from blockstore.gateway.fsspec.paths import LiteralPath, PathSource, find_covered, is_single
from blockstore.gateway.fsspec.store_cache import OpenStore, make_absolute, open_store
from blockstore.gateway.fsspec.tree_files import TreeFiles
from blockstore.gateway.fsspec.versions import as_versioned, refuse_s3_spelling, refuse_version
from blockstore.gateway.fsspec.volume_files import VolumeFiles, os_error
from blockstore.models.bucket import check_volume_name
from blockstore.models.object_history import VersionId


class FileSystemBase(AbstractFileSystem):  # type: ignore[misc]  # fsspec has no types
    """Opens the store, and runs each call on the volume that contains its path."""

    def __init__(self, store: Any = None, credentials: Any = None, **options: Any) -> None:
        warn_of_unknown_options(options, STORAGE_OPTIONS)
        super().__init__(**options)
        self._location, self._credentials = make_absolute(store), make_absolute(credentials)
        self._opened: OpenStore | None = None
        self._volumes = dict[str, VolumeFiles]()

    def _store(self, *, create: bool = False) -> Store:
        """Return the store, opening it on first use."""
        if self._opened is None:
            self._opened = open_store(self._location, self._credentials, create=create)
        return self._opened.store

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        """Remove `blockstore://` and surrounding slashes from a path or a list of paths."""
        if isinstance(path, list):
            return [cls._strip_protocol(item) for item in path]
        text = path if isinstance(path, str) else os.fspath(path)
        return text.removeprefix("blockstore://").strip("/")

    @property
    def _paths(self) -> PathSource:
        return PathSource(self._strip_protocol, self.lexists, self.isdir, self.glob, self.find)

    def _find(self, volume: str) -> VolumeFiles:
        """Look up `NAME[@SNAPSHOT]` and return the adapter for that bucket or file tree."""
        name, at, snapshot = volume.partition("@")
        try:
            check_volume_name("volume", name)
        except InvalidRequest as error:
            raise FileNotFoundError(errno.ENOENT, str(error), volume) from None
        store = self._store()
        try:
            bucket = store.bucket(name)
        except InvalidRequest:  # the volume is not a bucket
            tree = store.file_tree(name)
            return TreeFiles(volume, tree.at(snapshot) if at else tree)
        assert self._opened is not None
        return BucketFiles(volume, bucket.at(snapshot) if at else bucket, self._opened.empty_directories)

    def _run_on_volume[T](self, path: str, work: Callable[[VolumeFiles, str], T]) -> T:
        """Call `work` with the volume that contains `path` and the name within that volume."""
        volume, _, name = path.partition("/")
        cached = self._volumes.get(volume)
        if cached is not None:
            try:
                return work(cached, name)
            except NotFound as error:
                if error.kind in ("object", "version"):
                    raise
                self._volumes.pop(volume, None)  # it was deleted, and its name may have been reused
        files = self._volumes[volume] = self._find(volume)
        return work(files, name)

    def _change[T](self, path: str, work: Callable[[VolumeFiles, str], T]) -> T:
        """Call `work` on the volume of `path` in order to modify it. Raise EROFS for a snapshot."""
        refuse_version("changes", self.storage_options)
        if "@" in path.partition("/")[0]:
            raise os_error(errno.EROFS, path)
        return self._run_on_volume(path, work)

    def _choose_metadata(self, options: dict[str, Any]) -> dict[str, str] | None:
        """Return the `metadata` option of the call, or else that of the file system.

        `fsspec.open(url, metadata=...)` passes its arguments to the file system, not to `open`.
        """
        return check_metadata(options.get("metadata", self.storage_options.get("metadata")))

    def _choose_version(self, options: dict[str, Any]) -> VersionId | None:
        """Return the `version_id` option of the call, or else that of the file system."""
        version: VersionId | None = options.get("version_id")
        refuse_s3_spelling(options, self.storage_options)
        if version is None:
            version = self.storage_options.get("version_id")
        return version

    def _run_on_versions[T](self, path: str, work: Callable[[BucketFiles, str], T]) -> T:
        """Call `work` like `_run_on_volume`, but refuse a path that cannot have versions."""
        return self._run_on_volume(path, lambda files, name: work(as_versioned(files, path), name))

    def _selects_version(self, options: dict[str, Any], *paths: Any, recursive: bool) -> bool:
        """Return True if a call is for one version. Its paths are then literal, as a name may be deleted."""
        if recursive or any(isinstance(path, list | tuple | set) for path in paths):
            refuse_version("lists of paths and recursive calls", options, self.storage_options)
        return self._choose_version(options) is not None

    def _normalize(self, path: str) -> str:
        """Normalize `path` by the rules of its volume, if the volume exists."""
        try:
            name = self._run_on_volume(path, lambda files, name: files.normalize(name))
        except FileNotFoundError:  # the volume may still be created
            return path
        return f"{path.partition('/')[0]}/{name}" if name else path.partition("/")[0]

    def _refuse_pending(self, paths: Any, *, recursive: bool = False, literal: bool = False) -> None:
        """Refuse to copy, move, replace or delete a file that the transaction has yet to store."""
        if not self._intrans:
            return
        pending = {self._normalize(path) for path in self.transaction.pending_paths()}
        for path in ([paths] if is_single(paths) else paths) if pending else ():
            name = self._normalize(self._strip_protocol(path))
            if literal or isinstance(path, LiteralPath):
                name = LiteralPath(name)
            if covered := find_covered(self._paths, name, pending, recursive=recursive):
                raise InvalidRequest(
                    f"{covered[0]!r} is being written in the current transaction. Copy, move or delete it "
                    "after the transaction ends."
                )
