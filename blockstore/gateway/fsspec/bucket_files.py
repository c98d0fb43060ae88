"""The fsspec adapter for buckets, in which a directory exists as long as an object has its prefix."""

from __future__ import annotations

import errno
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import batched, islice
from typing import Any, BinaryIO, cast

from blockstore.api.blocking_bucket import Bucket, Snapshot
from blockstore.api.internal import run_on_objects, run_on_store, view_of
from blockstore.config import BATCH_BYTES_MAX, BATCH_KEYS_MAX, INLINE_BYTES_MAX, OPERATION_SECONDS
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, PreconditionFailed
from blockstore.gateway.fsspec.empty_directories import EmptyDirectories
from blockstore.gateway.fsspec.volume_files import (
    FileContent,
    Info,
    Range,
    RawReadFile,
    not_found_error,
    os_error,
)
from blockstore.grouping import split_into_groups
from blockstore.models.bucket import (
    CommonPrefix,
    ObjectInfo,
    describe_object,
    encode_meta,
    is_missing_object,
    key_of,
)
from blockstore.models.object_history import VersionId
from blockstore.objects.copying import PAIRS_MAX, copy_keys
from blockstore.objects.file_uploads import FileUploads
from blockstore.objects.object_file import FILE_BUFFER_BYTES
from blockstore.objects.small_objects import fetch_small_objects
from blockstore.trees.atomic_write import NewTreeEntry


class BucketFiles:
    has_directories = False

    def __init__(self, volume_path: str, objects: Bucket | Snapshot, directories: EmptyDirectories) -> None:
        self._volume_path, self._objects = volume_path, objects
        self._empty_directories = directories

    @property
    def _bucket(self) -> Bucket:
        """The underlying bucket, which must not be a snapshot."""
        assert isinstance(self._objects, Bucket)  # the file system rejects writes to snapshots
        return self._objects

    def _is_remembered(self, name: str) -> bool:
        """Return True if this process has created the directory. Snapshots have no such directories."""
        objects = self._objects
        return isinstance(objects, Bucket) and self._empty_directories.contains(view_of(objects).volume, name)

    def _forget_directories(self, names: Sequence[str]) -> None:
        self._empty_directories.remove(view_of(self._bucket).volume, names)

    def _path(self, name: str) -> str:
        """Return the fsspec path of `name`, including the volume."""
        return f"{self._volume_path}/{name}" if name else self._volume_path

    def normalize(self, name: str) -> str:
        """Return `name` unchanged, because object names are literal."""
        return name

    def _info(self, info: ObjectInfo) -> Info:
        """Convert an `ObjectInfo` to an fsspec info dict."""
        details = {"name": self._path(info.name), "size": info.size, "type": "file", "mtime": info.modified}
        return details | {"etag": info.etag, "metadata": info.metadata}

    def _directory(self, name: str) -> Info:
        """Build the fsspec info dict of a directory."""
        return {"name": self._path(name), "size": 0, "type": "directory"}

    # --- listing

    def info(self, name: str) -> Info:
        """Fetch the info of the object `name`, or else of the directory with that prefix."""
        if name:
            try:
                return self._info(self._objects.stat(name))
            except NotFound as error:
                if not is_missing_object(error):
                    raise
        if next(islice(self._objects.list(_directory_prefix(name)), 1), None) is None and name:
            if self._is_remembered(name):
                return self._directory(name) | {"stored": False}
            raise not_found_error(self._path(name))
        return self._directory(name)

    def link_info(self, name: str) -> Info:
        """Return the same result as `info`, because buckets have no symbolic links."""
        return self.info(name)

    def entries(self, name: str) -> list[Info]:
        """List the info of a directory's children, or of `name` itself if it is a file."""
        prefix, infos = _directory_prefix(name), list[Info]()
        for item in self._objects.list(prefix, delimiter="/"):
            if isinstance(item, CommonPrefix):
                infos.append(self._directory(item.name[:-1]))
            elif item.name != prefix:  # skip the marker that other tools write for an empty directory
                infos.append(self._info(item))
        if infos:
            return infos
        own_info = self.info(name)
        return [own_info] if own_info["type"] == "file" else []

    def list_recursively(self, name: str) -> list[Info]:
        """List the info of all objects below `name` and of the directories they imply."""
        prefix, infos, folders = _directory_prefix(name), list[Info](), set[str]()
        for item in self._objects.list(prefix):
            if not item.name.endswith("/"):
                infos.append(self._info(item))
            folder = item.name.rpartition("/")[0]
            while len(folder) > len(prefix) and folder not in folders:
                folders.add(folder)
                folder = folder.rpartition("/")[0]
        return infos + [self._directory(folder) for folder in folders]

    # --- content

    def read(self, name: str, start: int, end: int | None) -> bytes:
        return self._objects.get(name, start=start, end=end)

    def read_many(self, wanted: Sequence[Range]) -> list[bytes | OSError]:
        """Read several byte ranges, returning an error in place of each missing object."""
        reads_entire_files = all(start == 0 and end is None for _, start, end in wanted)
        values = self._objects.read_many(
            [byte_range[0] for byte_range in wanted] if reads_entire_files else wanted, missing_ok=True
        )
        return [
            not_found_error(self._path(name)) if value is None else value
            for (name, _, _), value in zip(wanted, values, strict=True)
        ]

    def read_small(self, names: Sequence[str]) -> list[FileContent | None]:
        keys = [key_of(name) for name in names]
        results = run_on_objects(
            self._objects, lambda session, at: fetch_small_objects(session, keys, at, OPERATION_SECONDS)
        )
        return [
            result
            and FileContent(result[0].name, result[1], metadata=result[0].metadata, etag=result[0].etag)
            for result in results
        ]

    def find_files(self, directories: Sequence[str]) -> set[str]:
        values = self._objects.read_many([(name, 0, 0) for name in directories], missing_ok=True)
        return {name for name, value in zip(directories, values, strict=True) if value is not None}

    def open(self, name: str) -> RawReadFile:
        file = self._objects.open(name)
        return RawReadFile(file.detach(), self._info(file.info), FILE_BUFFER_BYTES)

    @contextmanager
    def open_content(self, name: str) -> Iterator[FileContent]:
        """Open an object and yield its stream and metadata."""
        with self.open_version(name) as (content, _):
            yield content

    @contextmanager
    def open_version(self, name: str) -> Iterator[tuple[FileContent, str]]:
        """Open an object and yield its content and etag."""
        with self._objects.open(name) as file:
            yield FileContent(name, cast("BinaryIO", file), metadata=file.info.metadata), file.info.etag

    def change(self, name: str, mode: str, metadata: dict[str, str] | None) -> Any:
        """Open an object in `mode`, and set `metadata` if the file is writable."""
        file = self._bucket.open(name, mode)  # type: ignore[call-overload]
        if metadata is not None and file.writable():
            file.set_metadata(metadata)
        return file

    def put(self, contents: Sequence[FileContent]) -> None:
        """Store the files, starting with those that are too large for a batch.

        A small manifest that was written last therefore does not appear before the files that it describes.
        """
        small = list[tuple[FileContent, bytes]]()
        for content in contents:
            if isinstance(content.data, bytes) and len(content.data) <= INLINE_BYTES_MAX:
                small.append((content, content.data))
            else:
                try:
                    self._bucket.put(
                        content.name, content.data, metadata=content.metadata, if_absent=content.is_new
                    )
                except PreconditionFailed:
                    if not content.is_new:
                        raise  # the source has changed
                    raise self._exists_error(content.name) from None
        for group in split_into_groups(small, _count_batch_bytes, BATCH_KEYS_MAX, BATCH_BYTES_MAX):
            try:
                with self._bucket.batch() as batch:
                    for content, data in group:
                        batch.put(content.name, data, metadata=content.metadata, if_absent=content.is_new)
            except PreconditionFailed:
                existing = [
                    content.name
                    for content, _ in group
                    if content.is_new and self._bucket.exists(content.name)
                ]
                raise self._exists_error(existing[0] if existing else group[0][0].name) from None

    def run_upload[T](self, work: Callable[[FileUploads], Coroutine[Any, Any, T]]) -> T:
        """Run one step of an open file's upload."""
        view = view_of(self._bucket)
        return run_on_store(
            self._bucket,
            lambda resources: work(
                FileUploads(resources.find_session(view), resources.wall, OPERATION_SECONDS)
            ),
        )

    def _exists_error(self, name: str) -> AlreadyExists:
        return AlreadyExists(describe_object(self._bucket.name, name), "object", name)

    # --- object versions

    def info_by_id(self, name: str, version: VersionId | None) -> Info:
        """Fetch the info of a version, or of the current one, with its ID. A delete marker is not a file."""
        selected = self._bucket.version_info(name, version)
        if selected.info is None:
            raise not_found_error(self._path(name))
        return self._info(selected.info) | {"VersionId": selected.id}

    def read_by_id(self, name: str, version: VersionId, start: int, end: int | None) -> bytes:
        return self._bucket.get(name, start=start, end=end, version=version)

    def open_by_id(self, name: str, version: VersionId) -> RawReadFile:
        file = self._bucket.open(name, version=version)
        info = self._info(file.info) | {"VersionId": version}
        return RawReadFile(file.detach(), info, FILE_BUFFER_BYTES)

    def remove_by_id(self, name: str, version: VersionId) -> None:
        self._bucket.delete_version(name, version)

    # --- names

    def copy(self, name: str, to: str) -> None:
        self._bucket.copy(name, to)

    def try_copy_group(self, pairs: Sequence[tuple[str, str]], *, moves: bool) -> bool:
        view = view_of(self._bucket)
        try:
            keys = [(key_of(name), key_of(to)) for name, to in pairs]
            run_on_store(
                self._bucket,
                lambda resources: copy_keys(
                    resources.find_session(view), keys, OPERATION_SECONDS, moves=moves
                ),
            )
        except InvalidRequest, NotFound:
            return False
        return True

    def rename(self, name: str, to: str) -> bool:
        """Rename an object, and return False if it does not exist."""
        try:
            self._bucket.rename(name, to)
        except NotFound as error:
            if not is_missing_object(error):
                raise
            return False
        return True

    def remove(self, names: Sequence[str], *, recursive: bool) -> None:
        """Delete the objects, and everything below them if `recursive` is set."""
        if not recursive and len(names) == 1:
            self._bucket.delete(names[0])
            return
        for name in names if recursive else ():
            descendants = [item.name for item in self._bucket.list(_directory_prefix(name))]
            n_deleted = self._bucket.delete_many([*descendants, name] if name else descendants)
            if name and not n_deleted and not self._is_remembered(name):
                raise not_found_error(self._path(name))
            self._forget_directories([name])
        if not recursive:
            self._bucket.delete_many(names)

    def remove_versions(self, etags: Mapping[str, str]) -> None:
        for names in batched(etags, PAIRS_MAX, strict=False):
            try:
                with self._bucket.batch() as batch:
                    for name in names:
                        batch.delete(name, if_etag=etags[name])
            except PreconditionFailed, NotFound:
                for name in names if len(names) > 1 else ():
                    self.remove_versions({name: etags[name]})

    def prune_directory(self, name: str) -> None:
        """Delete the directory marker `name/` that other tools write, if the directory is otherwise empty."""
        self._forget_directories([name])
        match list(islice(self._bucket.list(_directory_prefix(name)), 2)):
            case [marker] if marker.name == _directory_prefix(name) and not marker.size:
                self.remove_versions({marker.name: marker.etag})

    def make_directory(self, name: str, *, exist_ok: bool) -> None:
        """Do nothing, because a directory appears with its first object."""

    def remember_directory(self, name: str) -> None:
        """Make the directory exist for this process, without storing an object."""
        if name:
            self._empty_directories.add(view_of(self._bucket).volume, name)

    def fetch_attributes(self, name: str) -> NewTreeEntry | None:
        """Return None, because objects have no POSIX attributes."""
        return None

    def make_directory_like(self, name: str, attributes: NewTreeEntry | None) -> None:
        """Do nothing, because a bucket has no directories to create."""

    def remove_directory(self, name: str) -> None:
        """Raise ENOTEMPTY if the directory has entries. An empty directory is only forgotten."""
        if self.entries(name):
            raise os_error(errno.ENOTEMPTY, self._path(name))
        self._forget_directories([name])


def _directory_prefix(name: str) -> str:
    """Return the prefix of the object names in a directory."""
    return f"{name}/" if name else ""


def _count_batch_bytes(small: tuple[FileContent, bytes]) -> int:
    content, data = small
    return len(content.name.encode()) + len(data) + len(encode_meta(content.metadata, 0.0))
