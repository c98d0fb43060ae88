"""The file system's reads and downloads."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence
from functools import partial
from typing import Any

from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.implementations.local import make_path_posix

from blockstore.errors import InvalidRequest
from blockstore.gateway.fsspec.methods.listing import FileListingMethods
from blockstore.gateway.fsspec.options import warn_of_unknown_options
from blockstore.gateway.fsspec.paths import (
    LocalFiles,
    PathPair,
    check_collisions,
    expand,
    group_by_volume,
    has_final_slash,
    is_single,
    pair_lists,
    pair_paths,
    parents_of,
)
from blockstore.gateway.fsspec.transfers import download
from blockstore.gateway.fsspec.versions import refuse_version
from blockstore.gateway.fsspec.volume_files import Range, os_error
from blockstore.models.object_history import VersionId
from blockstore.sync.local_names import find_conflicts, why_conflicting
from blockstore.sync.output_file import open_output


class FileReadMethods(FileListingMethods):
    """Reads files into memory or into local files."""

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **options: Any) -> bytes:
        """Read a file, or the bytes from `start` to `end`. Negative offsets count from the end."""
        path = self._strip_protocol(path)
        version = self._choose_version(options)
        first, last = self._range(path, start, end, version)
        if version is not None:
            return self._run_on_versions(
                path, lambda files, name: files.read_by_id(name, version, first, last)
            )
        return self._run_on_volume(path, lambda files, name: files.read(name, first, last))

    def _range(
        self, path: str, start: int | None, end: int | None, version: VersionId | None = None
    ) -> tuple[int, int | None]:
        """Resolve offsets as a slice does, counting negative ones from the end of the file."""
        if start is end is None:
            return 0, None
        first, last = start or 0, end
        if first < 0 or (last is not None and last < 0):
            size = self.info(path, version_id=version)["size"]
            first = first if first >= 0 else max(0, size + first)
            last = last if last is None or last >= 0 else size + last
        return first, last if last is None else max(first, last)

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **options: Any) -> Any:
        """Read one or more files. Reads of several files are batched into a few requests."""
        if self._selects_version(options, path, recursive=recursive):
            return self.cat_file(path, **options)
        paths = list(expand(self._paths, path))
        if recursive:
            found = (self.find(name) or ([] if self.exists(name) else [name]) for name in paths)
            paths = sorted({file for files in found for file in files})  # A missing name fails below.
        elif isinstance(path, str) and paths == [self._strip_protocol(path)]:
            return self.cat_file(path, **options)
        start, end = options.get("start"), options.get("end")
        results = self._read_many(paths, [start] * len(paths), [end] * len(paths), on_error == "raise")
        values = zip(paths, results, strict=True)
        return {name: value for name, value in values if on_error != "omit" or isinstance(value, bytes)}

    def get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        """Download files. Raise InvalidRequest if a file would be written outside the directory `lpath`."""
        warn_of_unknown_options(options)
        if self._selects_version(options, rpath, lpath, recursive=recursive):
            source, target = self._strip_protocol(rpath), make_path_posix(os.fspath(lpath))
            if has_final_slash(lpath) or os.path.isdir(target):
                target = os.path.join(target, source.rpartition("/")[2])
            download(self, [PathPair(source, target)], {}, callback, options)
            return
        if is_single(lpath):
            root = make_path_posix(os.fspath(lpath))
            is_directory = has_final_slash(lpath) or os.path.isdir(root)
            pairs, listed = pair_paths(
                self._paths, rpath, root, is_directory=is_directory, recursive=recursive, maxdepth=maxdepth
            )
            roots = {_locate(root)}
        else:
            pair = partial(pair_paths, is_directory=False) if is_single(rpath) else pair_lists
            pairs, listed = pair(self._paths, rpath, lpath, recursive=recursive, maxdepth=maxdepth)
            roots = {_locate(path) for path in lpath}
        located = [PathPair(source, _locate(target)) for source, target in pairs]
        for source, target in located:
            if target not in roots and roots.isdisjoint(["/", *parents_of(target)]):
                raise InvalidRequest(
                    f"{source!r} would be written outside the target directory. Rename it first."
                )
        check_collisions(located, self.isfile)
        conflicts = find_conflicts(
            "/", lambda: (path.lstrip("/") for _, path in located if isinstance(path, str))
        )
        if name := min(conflicts, default=""):
            raise OSError(errno.EINVAL, why_conflicting(conflicts, name), f"/{name}")
        download(self, pairs, listed, callback, options)

    def get_file(
        self,
        rpath: str,
        lpath: Any = None,
        callback: Any = DEFAULT_CALLBACK,
        outfile: Any = None,
        **options: Any,
    ) -> None:
        """Download one file, or create a local directory for a directory.

        A new or regular local file appears only when it is complete.
        """
        if outfile is not None or not is_single(lpath):
            super().get_file(rpath, lpath, callback=callback, outfile=outfile, **options)
        elif self._choose_version(options) is None and self.isdir(rpath):
            os.makedirs(lpath, exist_ok=True)
        else:
            LocalFiles.create_parent(lpath)
            # The source is opened first, because a missing one must not truncate a target that is not staged.
            with self.open(rpath, "rb", **options) as source, open_output(lpath) as target:
                callback.set_size(getattr(source, "size", None))
                n_unreported = 0
                while data := source.read(self.blocksize):
                    callback.relative_update(n_unreported)
                    n_unreported = target.write(data)
            callback.relative_update(n_unreported)  # The file exists when it is reported as complete.

    def cat_ranges(
        self,
        paths: list[str],
        starts: Any,
        ends: Any,
        max_gap: int | None = None,
        on_error: str = "return",
        **options: Any,
    ) -> list[Any]:
        """Read byte ranges of files. Nearby ranges are merged automatically, so `max_gap` is ignored."""
        refuse_version("`cat_ranges`", options, self.storage_options)
        if not isinstance(paths, list):
            raise TypeError("paths must be a list")
        starts = starts if isinstance(starts, list) else [starts] * len(paths)
        ends = ends if isinstance(ends, list) else [ends] * len(paths)
        if not len(starts) == len(ends) == len(paths):
            raise ValueError("paths, starts and ends must have the same length")
        return self._read_many(
            [self._strip_protocol(path) for path in paths], starts, ends, on_error == "raise"
        )

    def _read_many(
        self, paths: Sequence[str], starts: Sequence[int | None], ends: Sequence[int | None], strict: bool
    ) -> list[Any]:
        """Read ranges of files in batches.

        A missing file or a directory yields an error in its position. With `strict`, the first such error is
        raised.
        """
        results = dict[int, bytes | OSError]()
        for volume, indices in group_by_volume(paths).items():
            requests = dict[int, Range]()
            for index in indices:
                name = paths[index][len(volume) + 1 :]
                try:
                    if not name:
                        raise os_error(errno.EISDIR, volume)
                    requests[index] = (name, *self._range(paths[index], starts[index], ends[index]))
                except (FileNotFoundError, IsADirectoryError) as refusal:
                    results[index] = refusal
            ranges = list(requests.values())
            try:
                values = self._run_on_volume(volume, lambda files, _, ranges=ranges: files.read_many(ranges))  # type: ignore[misc]
            except FileNotFoundError as error:  # the volume itself is missing
                values = [error] * len(requests)
            results.update(zip(requests, values, strict=True))
        for index in range(len(paths) if strict else 0):
            if isinstance(failure := results[index], OSError):
                raise failure
        return [results[index] for index in range(len(paths))]


def _locate(target: Any) -> Any:
    """Return the absolute path of a local target, or the target itself if it is an open file."""
    return os.path.abspath(target or "/") if is_single(target) else target
