"""An `ObjectStore` in a versioned S3 bucket: its files at an earlier time, and what deleting them frees."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NoReturn

from blockstore.errors import BlockStoreError, InvalidRequest, NotFound, PermissionDenied
from blockstore.portability import is_system_path
from blockstore.runtime.interfaces import Buffer
from blockstore.runtime.object_store import ObjectStore, StoredFile
from blockstore.s3_client.connection import S3Connection
from blockstore.s3_client.listing import S3ListEntry
from blockstore.s3_client.reader import BucketReader
from blockstore.s3_client.store import PROBE, BucketStore
from blockstore.s3_client.versions import S3Version, fetch_versioning_status, list_versions


class EarlierStore:
    """The read-only state of a store at the Unix time `time`, by the server's clock.

    The files in the folders `immutable` never get other content. They are read from their oldest version,
    even if they were overwritten or deleted before that time. Those in `undeleted` are then also listed.
    """

    def __init__(
        self,
        s3: S3Connection,
        histories: Mapping[str, Sequence[S3Version]],
        time: float,
        immutable: Collection[str],
        undeleted: Collection[str],
    ) -> None:
        self._s3, self._reader, self._time = s3, BucketReader(s3, ""), time
        self._readable: dict[str, S3ListEntry] = {}
        self._listed: list[StoredFile] = []
        for key, versions in histories.items():
            name = key.removeprefix(s3.root)
            earlier = [version for version in versions if version.entry.modified <= time]
            entries = [version.entry for version in earlier if not version.is_marker]
            if not entries or not is_file_name(name):
                continue
            folder, exists = name.partition("/")[0], not earlier[0].is_marker
            entry = entries[-1 if folder in immutable else 0]
            if exists or folder in immutable:
                self._readable[name] = entry
            if exists or folder in undeleted:
                self._listed.append(StoredFile(name, entry.size, entry.modified))

    def __str__(self) -> str:
        return self._s3.url

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        if (entry := self._readable.get(name)) is None:
            raise NotFound(f"file {name!r} in {self} at that time", "backup file", name)
        start = max(0, entry.size + start) if start < 0 else start
        end = entry.size if length is None else min(entry.size, start + length)
        if end <= start:
            return b""
        return self._reader.read(entry.key, start, end - start, entry.version).data

    def list(self, folder: str) -> Iterator[StoredFile]:
        return (file for file in self._listed if not folder or file.name.startswith(f"{folder}/"))

    def create(self, name: str, parts: Sequence[Buffer]) -> bool:
        self._refuse()

    def delete(self, name: str) -> None:
        self._refuse()

    def drop_unfinished(self, before: float) -> None:
        self._refuse()

    def clock(self) -> float:
        return self._time

    def stop_retrying(self) -> None:
        self._s3.retry.stop_retrying()

    def _refuse(self) -> NoReturn:
        raise PermissionDenied(f"An earlier state of {self} is read-only.")


def is_file_name(name: str) -> bool:
    """Return False for the probe, and for a key that no `ObjectStore` can have written."""
    if is_system_path(name):
        return False
    return name != PROBE and name.isprintable() and {"", ".", ".."}.isdisjoint(name.split("/"))


def keeps_deleted(files: ObjectStore) -> bool:
    """Return True if the store is known to keep deleted files as noncurrent versions."""
    try:
        return isinstance(files, BucketStore) and bool(fetch_versioning_status(files.connection))
    except PermissionDenied, NotFound, InvalidRequest:
        return False


def fetch_retained(files: ObjectStore, deleted: Collection[str]) -> set[str]:
    """Return the deleted files that a versioned bucket still stores, or all if it does not say."""
    if not deleted or not isinstance(files, BucketStore):
        return set()
    root = files.connection.root
    try:
        versions = list_versions(files.connection, root)
        return set(deleted).intersection(
            each.entry.key.removeprefix(root) for each in versions if not each.is_marker
        )
    except BlockStoreError:
        return set(deleted)
