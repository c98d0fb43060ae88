"""Concurrent, verified import of objects from an S3 bucket.

An ETag is often the MD5 of the data, or of the MD5s of its parts, but under SSE-KMS and SSE-C it only looks
like one. If it does not match, the data is trusted when the connection is protected, and otherwise read a
second time to compare.

Headers, user metadata, tags and the ETag are stored as the S3 gateway stores them (`models/s3_metadata.py`).
An object keeps its modification time unless it replaces another one. That time also becomes the entry
`mtime`, as `cp -r` and rclone expect, unless the source has one.

Each copy records which version of the source it holds. An object is skipped only if the listing still shows
that version, so an import may be interrupted and repeated. Every write and deletion is conditional on the
version that was examined. Deletions come last, and need the proof of `import_marks.py`.
"""

from __future__ import annotations

import hashlib
import json
import re
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from typing import IO, Any, BinaryIO, Literal, NamedTuple, Protocol, cast

from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import ABSENT
from blockstore.errors import (
    BlockStoreError,
    Corrupt,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    PreconditionFailed,
)
from blockstore.ids import MiB
from blockstore.models.bucket import ObjectInfo, crc_of_etag, encode_meta, is_missing_object, key_of
from blockstore.models.object_time import with_time
from blockstore.models.s3_metadata import IMPORT, s3_etag, with_etag, with_tags
from blockstore.objects.import_marks import (
    ImportOrigin,
    Leftover,
    classify_leftover,
    was_changed,
    with_source_mark,
)
from blockstore.s3_client.connection import S3Connection
from blockstore.s3_client.errors import is_authentication_error
from blockstore.s3_client.listing import S3ListEntry
from blockstore.s3_client.reader import BucketReader, ObjectHeaders
from blockstore.s3_client.versions import fetch_lock_configuration, fetch_versioning_status, list_versions

CONCURRENCY = 8
PIECE_BYTES = 16 * MiB
MTIME = "mtime"
COUNTED_MAX = 10_000
"""The number at which an import stops counting the versions that it omits."""

_LATER_SECONDS = 0.001
_MULTIPART_ETAG = re.compile("[0-9a-f]{32}-[0-9]{1,5}")

_Action = Literal["equal", "copy", "replace", "keep"]
"""`copy` overwrites at most an earlier import, whereas `replace` overwrites data from another writer."""


class ImportTarget(Protocol):
    """The methods of a blocking bucket that an import needs."""

    def list(self, prefix: str = "") -> Iterable[Any]: ...

    def exists(self, name: str) -> bool: ...

    def delete(self, name: str, *, if_etag: str | None) -> None: ...

    def _put_record(self, key: bytes, meta: bytes, data: bytes | BinaryIO, expected: int) -> None: ...


class Download(NamedTuple):
    """A verified object, without its bytes."""

    metadata: dict[str, str]
    crc: int
    problem: str  # Why its tags are missing, or "".


class ImportResult(NamedTuple):
    """The totals of an import. `equal` counts the objects that were already up to date."""

    copied: int
    n_bytes: int
    equal: int
    left_out: dict[str, str]  # Maps each skipped name to the reason.


def open_source(
    url: str, on_wait: Callable[[str], None] | None, settings: Mapping[str, str] | None = None
) -> BucketReader:
    bucket, _, path = url.removeprefix("s3://").strip("/").partition("/")
    return BucketReader(S3Connection(f"s3://{bucket}", on_wait, settings), path)


def no_folder(source: BucketReader) -> NotFound:
    error = NotFound(f"folder {source.prefix!r} in {source}", "folder", source.prefix)
    error.next_step = "Check the prefix. The source must be a bucket or a folder, not a single object."
    return error


def fetch_omitted_history(source: BucketReader) -> tuple[int | None, bool | None]:
    """Return the number of noncurrent versions and delete markers, and whether the source has Object Lock.

    Either is None if the source does not say.
    """
    s3, n_versions, has_lock = source.connection, None, None
    with suppress(BlockStoreError):
        if not fetch_versioning_status(s3):
            return 0, False
    with suppress(BlockStoreError):
        omitted = (1 for each in list_versions(s3, source.prefix) if each.is_marker or not each.is_latest)
        n_versions = sum(islice(omitted, COUNTED_MAX))
    with suppress(BlockStoreError):
        has_lock = fetch_lock_configuration(s3) is not None
    return n_versions, has_lock


def import_objects(
    url: str,
    bucket: ImportTarget,
    prefix: str,
    on_progress: Callable[[int, int], None],
    on_wait: Callable[[str], None] | None = None,
    settings: Mapping[str, str] | None = None,
    *,
    keep_newer: bool = False,
    delete: bool = False,
    before_replacing: Callable[[list[str]], None] | None = None,
    on_stored: Callable[[str], None] | None = None,
    on_deleted: Callable[[str], None] = lambda name: None,
    on_leftover: Callable[[str, Leftover], None] = lambda name, state: None,
) -> ImportResult:
    """Import all objects below `s3://BUCKET/PREFIX`, replacing the source prefix with `prefix`.

    `on_wait` receives messages about long waits. `settings` override the AWS_ environment variables.
    `keep_newer` skips objects that are newer in the target. `delete` removes the unchanged objects that an
    earlier import of this source created, if the source no longer has them.

    If objects are to be deleted, or replaced although no import wrote them, `before_replacing` receives their
    names before the first write. `on_stored` and `on_deleted` receive the name of each changed object, and
    `on_leftover` that of each imported object that remains although the source lacks it.
    """
    source = open_source(url, on_wait, settings)
    existing = {info.name: info for info in bucket.list(prefix)}
    counts = [0, 0, 0]
    skipped: dict[str, str] = {}

    def copy(name: str, entry: S3ListEntry, action: _Action) -> None:
        relative_name = name.removeprefix(prefix)
        if action == "keep":
            skipped[relative_name] = "The target has a newer version."
            return
        if action == "equal":
            counts[2] += 1
            on_progress(1, 0)
            return
        try:
            key_of(name)
            if problem := _copy_object(source, entry, bucket, name, existing.get(name)):
                skipped[relative_name] = f"It was copied without its tags. {problem}"
        except PreconditionFailed:
            skipped[relative_name] = "The target was changed during the import, and was not replaced."
            return
        except (InvalidRequest, Corrupt, NotFound) as error:
            skipped[relative_name] = str(error)
            return
        counts[0] += 1
        counts[1] += entry.size
        on_progress(1, entry.size)
        if on_stored is not None:
            on_stored(name)

    def remove(name: str) -> Leftover | None:
        """Delete a leftover, or return why it remains."""
        try:
            bucket.delete(name, if_etag=existing[name].etag)
        except PreconditionFailed:
            return Leftover.CHANGED if bucket.exists(name) else None
        except NotFound as error:
            if not is_missing_object(error):
                raise
        else:
            on_deleted(name)
        return None

    with ThreadPoolExecutor(CONCURRENCY, "import") as pool:
        try:
            entries = list(source.list())
            if source.prefix and not entries:
                raise no_folder(source)
            versions = {_version_of(source, entry) for entry in entries} if existing else set()
            plan: list[tuple[str, S3ListEntry, _Action]] = []
            for entry in entries:
                if not is_folder_marker(entry):
                    name = prefix + entry.key.removeprefix(source.prefix)
                    action = _choose_action(source, entry, existing.get(name), versions)
                    plan.append((name, entry, "replace" if action == "keep" and not keep_newer else action))
            if delete and not plan:
                raise InvalidRequest(
                    f"{url} has no objects, so deleting would remove everything that was imported from it."
                ).with_remedy("Check the source and AWS_ENDPOINT_URL, or delete with `blockstore rm -r`.")
            leftovers = _find_leftovers(source, entries, existing, prefix)
            doomed = [name for name, state in leftovers.items() if delete and state is Leftover.UNCHANGED]
            replaced = [name for name, _, action in plan if action == "replace"] + doomed
            if replaced and before_replacing is not None:
                before_replacing(replaced)
            running = [pool.submit(copy, *step) for step in plan]
            for job in running:
                job.result()
            outcomes = {**leftovers, **dict(zip(doomed, pool.map(remove, doomed), strict=True))}
        except BaseException:
            source.stop_retrying()
            pool.shutdown(wait=False, cancel_futures=True)
            raise
    for name, state in outcomes.items():
        if state is not None:
            on_leftover(name, state)
    return ImportResult(counts[0], counts[1], counts[2], skipped)


def _find_leftovers(
    source: BucketReader, entries: Iterable[S3ListEntry], existing: Mapping[str, ObjectInfo], prefix: str
) -> dict[str, Leftover]:
    """Return the objects that the listing lacks, although they may have come from this source."""
    listed, leftovers = {entry.key for entry in entries}, dict[str, Leftover]()
    for name, info in existing.items():
        key = source.prefix + name.removeprefix(prefix)
        if key not in listed and (state := classify_leftover(info, origin_of(source, key, name))):
            leftovers[name] = state
    return leftovers


def origin_of(source: BucketReader, key: str, name: str) -> ImportOrigin:
    """Return the origin of the object `name` if it is a copy of the source's `key`."""
    return ImportOrigin(source.connection.address(), source.connection.bucket, key, name)


def is_folder_marker(entry: S3ListEntry) -> bool:
    """Return True for the empty placeholder objects that consoles create to represent folders."""
    return entry.key.endswith("/") and not entry.size


def _choose_action(
    source: BucketReader, entry: S3ListEntry, target: ObjectInfo | None, versions: Set[str]
) -> _Action:
    """Decide what happens to `target`. `versions` identifies all objects in the source's listing."""
    if target is None:
        return "copy"
    crc, is_same_size = crc_of_etag(target.etag), target.size == entry.size
    version, _, imported_crc = target.metadata.get(IMPORT, "").partition("/")
    is_intact = imported_crc == f"{crc:08x}"
    if is_intact and is_same_size and version == _version_of(source, entry):
        return "equal" if entry.etag else "copy"
    if version in versions:  # It was changed, or copied from another name, and its time may not show that.
        return "keep"
    if is_intact:
        return "replace" if was_changed(target) else "copy"
    has_only_source_time = is_same_size and target.metadata == {MTIME: f"{entry.modified:.9f}"}
    if target.modified < entry.modified or has_only_source_time:  # Early releases imported only the time.
        return "replace"
    has_same_data = is_same_size and entry.etag == s3_etag(target.metadata, target.sequence, crc)
    return "equal" if has_same_data else "keep"


def import_mark(source: BucketReader, entry: S3ListEntry, crc: int) -> str:
    """Return the metadata value that identifies the imported source version and its CRC."""
    return f"{_version_of(source, entry)}/{crc:08x}"


def _version_of(source: BucketReader, entry: S3ListEntry) -> str:
    # An ETag identifies a version only among those of one key. The time reveals a change of metadata.
    version = json.dumps([str(source), entry.key, entry.size, entry.modified, entry.etag])
    return hashlib.sha256(version.encode()).hexdigest()[:32]


def _copy_object(
    source: BucketReader, entry: S3ListEntry, bucket: ImportTarget, name: str, target: ObjectInfo | None
) -> str:
    """Download and verify an object, and store it if `target` is current. Return `Download.problem`."""
    with tempfile.SpooledTemporaryFile(PIECE_BYTES) as file:  # Buffer the object until it is verified.
        metadata, crc, problem = download(source, entry, file)
        now = time.time()
        # The owner would move a time that is not later than the target's, and so invalidate the mark.
        modified = entry.modified if target is None else max(now, target.modified + _LATER_SECONDS)
        metadata = with_source_mark(metadata, origin_of(source, entry.key, name), entry.size, crc, modified)
        if target is None:
            meta = with_time(encode_meta(metadata, now), crc, modified)
        else:
            meta = encode_meta(metadata, modified)
        content = file.read() if entry.size <= PIECE_BYTES else cast("BinaryIO", file)
        expected = ABSENT if target is None else target.sequence
        bucket._put_record(key_of(name), meta, content, expected)
    return problem


def download(source: BucketReader, entry: S3ListEntry, file: IO[bytes]) -> Download:
    """Fill and rewind `file` with the verified object."""
    fetched = md5, crc, headers = _fetch(source, entry, file)
    is_trusted = (
        source.is_protected or headers.etag == md5 or _matches_parts(source, entry, headers.etag, file)
    )
    if not is_trusted and _fetch(source, entry, None) != fetched:
        raise Corrupt(f"{entry.key} of {source}", "two reads returned different content")
    metadata = {MTIME: f"{entry.modified:.9f}", **headers.user_metadata}
    metadata |= {f":{header}": value for header, value in headers.standard.items()}
    problem = ""
    try:
        if headers.has_tags:
            metadata = with_tags(metadata, source.fetch_tags(entry.key, entry.version))
    except (PermissionDenied, InvalidRequest) as error:
        if is_authentication_error(error):
            raise
        problem = str(error)
    # The ETag of the response names the version that was read, which may be newer than the listing. A copy
    # without its tags matches no version, so the next import tries again.
    metadata[IMPORT] = import_mark(source, entry._replace(etag="?" if problem else headers.etag), crc)
    # Clients verify downloads against an ETag that looks like an MD5, so that one must be the real MD5.
    etag = headers.etag if _MULTIPART_ETAG.fullmatch(headers.etag) else md5
    file.seek(0)
    return Download(with_etag(metadata, etag, crc), crc, problem)


def _matches_parts(source: BucketReader, entry: S3ListEntry, etag: str, file: IO[bytes]) -> bool:
    """Return True if `etag` is the multipart ETag of the file, cut into parts like the source's first one."""
    part_bytes = source.fetch_part_bytes(entry.key, entry.version) if _MULTIPART_ETAG.fullmatch(etag) else 0
    starts = range(0, entry.size, part_bytes) if part_bytes > 0 else ()
    if not etag.endswith(f"-{len(starts)}"):
        return False
    digests = hashlib.md5(usedforsecurity=False)
    file.seek(0)
    for _ in starts:
        part = hashlib.md5(usedforsecurity=False)
        for offset in range(0, part_bytes, PIECE_BYTES):
            part.update(file.read(min(PIECE_BYTES, part_bytes - offset)))
        digests.update(part.digest())
    return etag == f"{digests.hexdigest()}-{len(starts)}"


def _fetch(
    source: BucketReader, entry: S3ListEntry, into: IO[bytes] | None
) -> tuple[str, int, ObjectHeaders]:
    """Read the object and return its MD5, its CRC-32C and its headers. Raise Corrupt if it changes."""
    description, md5 = f"{entry.key} of {source}", hashlib.md5(usedforsecurity=False)
    n_bytes, crc, headers = 0, 0, None
    for start in range(0, max(1, entry.size), PIECE_BYTES):  # An empty object has headers too.
        try:
            piece = source.read(entry.key, start, min(PIECE_BYTES, entry.size - start), entry.version)
        except PermissionDenied as error:  # The object is archived or has its own key. Skip only this one.
            if is_authentication_error(error):
                raise
            raise InvalidRequest(str(error)) from error
        headers = headers or piece.headers
        if (piece.headers.size, piece.headers.etag) != (entry.size, headers.etag):
            raise Corrupt(description, "it changed after it was listed; run the import again")
        md5.update(piece.data)
        n_bytes, crc = n_bytes + len(piece.data), crc32c(piece.data, crc)
        if into is not None:
            into.write(piece.data)
    if n_bytes != entry.size:
        raise Corrupt(description, f"read {n_bytes:,} bytes, but the listing reported {entry.size:,}")
    assert headers is not None
    return md5.hexdigest(), crc, headers
