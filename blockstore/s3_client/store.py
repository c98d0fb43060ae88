"""An `ObjectStore` in an S3-compatible bucket.

S3 uploads are atomic, and `If-None-Match` prevents overwrites. Some servers reject that header and others
ignore it, so each process probes for support before its first upload. Without support, it checks for the name
before each upload, and two concurrent creations of one name can both succeed. That affects only `marks/`,
which ensures that one prune runs at a time.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from typing import Any, Literal

from blockstore.errors import InvalidRequest, NotFound, PermissionDenied, Unavailable
from blockstore.ids import MiB
from blockstore.portability import is_system_path
from blockstore.runtime.interfaces import Buffer
from blockstore.runtime.object_store import StoredFile
from blockstore.s3_client.connection import S3Connection
from blockstore.s3_client.errors import parse_error_response
from blockstore.s3_client.listing import list_objects

PROBE = "clock"
"""The object that is written to read the server's time and to test `If-None-Match`. Listings omit it."""

ASSUMED_FILE_BYTES = 32 * MiB
"""The assumed size of a file that is read completely, for choosing the timeout."""

CHECKSUM = "SHA256"
"""The algorithm for buckets with Object Lock, which require one. Some other servers reject the header."""

PAGE_MULTIPLE = 100
"""Listing pages hold a multiple of this many names, so a listing of such a length may be truncated."""


class BucketStore:
    def __init__(self, s3: S3Connection) -> None:
        self._s3 = s3
        self._library = self._s3.library
        self._exists_errors = (self._s3.exceptions.AlreadyExistsError, self._s3.exceptions.PreconditionError)
        self._probe_lock = threading.Lock()
        self._supports_conditions: bool | None = None

    def __str__(self) -> str:
        return self._s3.url

    @property
    def connection(self) -> S3Connection:
        return self._s3

    def stop_retrying(self) -> None:
        """Stop retrying, so that waiting requests fail immediately."""
        self._s3.retry.stop_retrying()

    def drop_unfinished(self, before: float) -> None:
        """Do nothing, because S3 exposes no incomplete uploads."""

    def create(self, name: str, parts: Sequence[Buffer]) -> bool:
        """Write a file unless it exists, conditionally if supported, and return whether it was new."""
        content = b"".join(parts)
        with self._probe_lock:
            if self._supports_conditions is None:
                self._supports_conditions = self._probe_conditions()
        if not self._supports_conditions:
            if self._exists(name):
                return False
            self._put(name, content, "overwrite")
            return True
        n_tries = 0

        def put() -> bool:
            """Count and make one attempt at the conditional put."""
            nonlocal n_tries
            n_tries += 1
            return self._put_once(name, content, "create")

        if self._s3.retry.run(put):
            return True
        # An earlier attempt may have succeeded although its response was lost.
        return n_tries > 1 and self.read(name) == content

    def _probe_conditions(self) -> bool:
        """Return True if the server honors `If-None-Match`."""
        try:
            for _ in range(2):  # the second attempt must find that the name exists
                if not self._s3.retry.run(lambda: self._put_once(PROBE, b"", "create")):
                    return True
        except InvalidRequest:
            self._put(PROBE, b"", "overwrite")  # this raises if the header was not the problem
        except PermissionDenied:  # the key may be restricted to other names
            return True
        return False

    def _put(self, name: str, content: bytes, mode: Literal["create", "overwrite"]) -> bool:
        """Upload a file in create or overwrite mode, with retries."""
        return self._s3.retry.run(lambda: self._put_once(name, content, mode))

    def _put_once(self, name: str, content: bytes, mode: Literal["create", "overwrite"]) -> bool:
        """Upload the file in one attempt. Return False if the name exists."""

        def put(store: Any) -> bool:
            try:
                self._library.put(store, name, content, mode=mode, use_multipart=False)
            except self._exists_errors as error:
                if mode == "overwrite":
                    raise
                if parse_error_response(error).status == 409:  # a concurrent put or delete is in progress
                    self._library.head(store, name)
                return False
            return True

        had_checksum = bool(
            self._s3.checksum
        )  # Another thread may enable it while this request is in flight.
        try:
            return self._s3.try_once(name, put, len(content))
        except NotFound as error:
            if error.kind == "backup file":  # from the `head` after a conflict
                raise Unavailable(f"{self} reported a conflicting write to {name}.") from error
            raise
        except InvalidRequest as error:
            if had_checksum or not _requires_checksum(str(error)):
                raise
            self._s3.checksum = CHECKSUM
            return self._put_once(name, content, mode)

    def _exists(self, name: str) -> bool:
        try:
            self._head(name)
        except NotFound:
            return False
        return True

    def _head(self, name: str) -> Any:
        """Fetch a file's metadata with a HEAD request."""
        return self._s3.request(name, lambda store: self._library.head(store, name))

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        """Read a byte range of a file; a negative `start` counts from its end."""
        if start < 0:
            start = max(0, self._head(name)["size"] + start)

        def read(store: Any) -> bytes:
            """Make one GET request and return the requested bytes."""
            if length is None:
                return bytes(self._library.get(store, name).bytes())[start:]
            return bytes(self._library.get_range(store, name, start=start, length=length))

        return self._s3.request(name, read, ASSUMED_FILE_BYTES if length is None else length)

    def list(self, folder: str) -> Iterator[StoredFile]:
        """Yield the files below `folder`, without folder markers, the probe and copied system files."""
        for entry in self._list_all(folder):
            # Web consoles create "" as a folder marker.
            if entry.name not in {"", PROBE} and not is_system_path(entry.name):
                yield entry

    def _list_all(self, folder: str) -> Iterator[StoredFile]:
        """Yield all objects below `folder`, double-checking a listing that may have ended early."""
        last = ""
        pages: Any = None
        n_names, is_truncated = 0, False

        def page(store: Any) -> Sequence[Any]:
            """Fetch the next page of the listing, resuming after the last name if it was interrupted."""
            nonlocal pages, is_truncated
            try:
                if pages is None:
                    pages = iter(self._library.list(store, folder or None, offset=last or None))
                return next(pages, ())
            except self._s3.exceptions.InvalidPathError:  # an unrelated key such as `a//b`
                is_truncated = True
                return ()
            except BaseException:
                pages = None  # the next attempt resumes after the last name
                raise

        while entries := self._s3.request("", page):
            last = entries[-1]["path"]
            n_names += len(entries)
            for entry in entries:
                yield StoredFile(entry["path"], entry["size"], entry["last_modified"].timestamp())
        if n_names % PAGE_MULTIPLE and not is_truncated:
            return
        # obstore mistakes an error with status 200 for an empty page, which would make a prune delete live
        # data.
        root = self._s3.root
        prefix = f"{root}{folder}/" if folder else root
        for rest in list_objects(self._s3, prefix, root + last if last else ""):
            name = rest.key.removeprefix(root)
            if all(name.split("/")):
                yield StoredFile(name, rest.size, rest.modified)

    def delete(self, name: str) -> None:
        """Delete a file, ignoring it if it does not exist."""
        try:
            self._s3.request(name, lambda store: self._library.delete(store, name))
        except NotFound as error:
            if error.kind != "backup file":
                raise

    def clock(self) -> float:
        """Return the server's current time, measured by rewriting the probe file."""
        self._put(PROBE, b"", "overwrite")
        return float(self._head(PROBE)["last_modified"].timestamp())


def _requires_checksum(refusal: str) -> bool:
    """Return True if the server's error text mentions a checksum or Content-MD5."""
    return "checksum" in refusal.lower() or "content-md5" in refusal.lower()
