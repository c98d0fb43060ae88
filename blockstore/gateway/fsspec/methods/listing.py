"""The file system's listings and queries of file details."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from blockstore.errors import InvalidRequest
from blockstore.gateway.fsspec.methods.base import FileSystemBase
from blockstore.gateway.fsspec.paths import expand
from blockstore.gateway.fsspec.versions import refuse_version
from blockstore.gateway.fsspec.volume_files import Info, os_error
from blockstore.models.object_history import VersionId


class FileListingMethods(FileSystemBase):
    """Lists directories and describes files."""

    def ls(self, path: str, detail: bool = True, **options: Any) -> list[Any]:
        """List a directory. The root directory contains the store's buckets and file trees."""
        refuse_version("listings", options, self.storage_options)
        path = self._strip_protocol(path)
        if path:
            entries = self._run_on_volume(path, lambda files, name: files.entries(name))
        else:
            store = self._store()
            names = sorted(entry.name for entry in [*store.buckets(), *store.file_trees()])
            entries = [{"name": name, "size": 0, "type": "directory"} for name in names]
        return entries if detail else [entry["name"] for entry in entries]

    def info(self, path: str, **options: Any) -> Info:
        """Return the name, size, type and other details of a file or directory."""
        path = self._strip_protocol(path)
        if not path:
            return {"name": "", "size": 0, "type": "directory"}
        if (version := self._choose_version(options)) is not None:
            return self._run_on_versions(path, lambda files, name: files.info_by_id(name, version))
        info = self._run_on_volume(path, lambda files, name: files.info(name))
        if self.storage_options.get("version_aware") and info["type"] == "file":
            with suppress(InvalidRequest):  # Trees and snapshots have no versions.
                return self._run_on_versions(path, lambda files, name: files.info_by_id(name, None))
        return info

    def _type(self, path: str, **options: Any) -> str:
        """Return the fsspec type of `path`, or an empty string if it does not exist."""
        try:
            file_type: str = self.info(path, **options)["type"]
        except FileNotFoundError, NotADirectoryError:
            return ""
        return file_type

    def exists(self, path: str, **options: Any) -> bool:
        return self._type(path, **options) != ""

    def lexists(self, path: str, **options: Any) -> bool:
        """Return True if the path exists, even if it is a symbolic link to a missing target."""
        if self._choose_version(options) is not None:
            return self.exists(path, **options)
        path = self._strip_protocol(path)
        try:
            return not path or bool(self._run_on_volume(path, lambda files, name: files.link_info(name)))
        except FileNotFoundError, NotADirectoryError:
            return False

    def isdir(self, path: str) -> bool:
        return self._type(path) == "directory"

    def isfile(self, path: str) -> bool:
        return self._type(path) == "file"

    def walk(
        self,
        path: str,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: Any = "omit",
        **options: Any,
    ) -> Iterator[Any]:
        error_handler = _ignore_missing if on_error == "omit" else on_error
        yield from super().walk(path, maxdepth, topdown, error_handler, **options)

    def find(
        self,
        path: str,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        **options: Any,
    ) -> Any:
        """List all files below `path`. In a bucket, this takes a single listing unless `maxdepth` is set."""
        refuse_version("listings", options, self.storage_options)
        path = self._strip_protocol(path)
        if maxdepth is not None or not path:
            return super().find(path, maxdepth, withdirs, detail, **options)
        try:
            entries = self._run_on_volume(path, lambda files, name: files.list_recursively(name))
            if withdirs or not entries:
                entries = [*entries, self.info(path)]
        except FileNotFoundError, NotADirectoryError:
            entries = []
        by_name = {entry["name"]: entry for entry in entries if withdirs or entry["type"] != "directory"}
        return {name: by_name[name] for name in sorted(by_name)} if detail else sorted(by_name)

    def expand_path(
        self,
        path: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        assume_literal: bool = False,
        **options: Any,
    ) -> list[str]:
        """Expand patterns and, with `recursive`, directories. A path that exists is taken literally."""
        refuse_version("listings", options)
        return list(expand(self._paths, path, recursive=recursive, maxdepth=maxdepth, literal=assume_literal))

    def du(
        self,
        path: str,
        total: bool = True,
        maxdepth: int | None = None,
        withdirs: bool = False,
        **options: Any,
    ) -> Any:
        """Return the total size of the files below `path`, or the size of each one if `total` is false."""
        refuse_version("listings", options, self.storage_options)
        entries = self.find(path, maxdepth, withdirs, detail=True)
        sizes = {name: (entry or self.info(name))["size"] for name, entry in entries.items()}
        return sum(sizes.values()) if total else sizes

    def modified(self, path: str, version_id: VersionId | None = None) -> datetime:
        """Return the modification time of a file, in UTC."""
        info = self.info(path, version_id=version_id)
        if "mtime" not in info:
            raise os_error(errno.EISDIR, path)
        return datetime.fromtimestamp(info["mtime"], UTC)

    def created(self, path: str) -> datetime:
        """Raise NotImplementedError, because creation times are not stored."""
        raise NotImplementedError("Creation times are not stored. Use `modified` instead.")


def _ignore_missing(error: OSError) -> None:
    """Ignore the error if a directory was deleted during the walk, and otherwise raise it."""
    if not isinstance(error, FileNotFoundError | NotADirectoryError):
        raise error
