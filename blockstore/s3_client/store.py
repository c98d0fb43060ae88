"""An `ObjectStore` in an S3-compatible bucket.

S3 uploads are atomic, and `If-None-Match` prevents overwrites. Some servers reject that header and others
ignore it, so each process probes for support before its first upload. Without support, it checks for the name
before each upload, and two concurrent creations of one name can both succeed. That affects only `marks/`,
which ensures that one prune runs at a time.
"""

from __future__ import annotations

import base64
import hashlib
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from blockstore.codec.crc64 import crc64nvme
from blockstore.errors import BlockStoreError, InvalidRequest, NotFound, PermissionDenied, Unavailable
from blockstore.portability import is_system_path
from blockstore.runtime.interfaces import Buffer
from blockstore.runtime.object_store import StoredFile
from blockstore.s3_client.connection import S3Connection, is_key_path
from blockstore.s3_client.errors import describe_missing_file, find_error_code
from blockstore.s3_client.listing import list_objects, try_find_key
from blockstore.s3_client.reader import try_read_range
from blockstore.s3_client.responses import MalformedResponse, S3ErrorResponse

if TYPE_CHECKING:
    from blockstore.s3_client.client import S3Client


PROBE = "clock"
"""The object that is written to read the server's time and to test `If-None-Match`. Listings omit it."""

CHECKSUM = "SHA256"
"""The algorithm for buckets with Object Lock, which require one. Some other servers reject the header."""


class BucketStore:
    def __init__(self, s3: S3Connection) -> None:
        self._s3 = s3
        self._probe_lock = threading.Lock()
        self._supports_conditions = None if s3.settings.allows_conditions else False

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
        had_checksum = bool(self._s3.checksum)  # Another thread may enable it during this request.
        key = self._s3.root + name
        parameters: dict[str, object] = {"Key": key, **self._s3.settings.put_parameters}
        parameters |= _compute_checksum(self._s3.settings.checksum or self._s3.checksum, content)
        if self._s3.is_plain and not self._s3.settings.is_express:
            # Without TLS, only this detects corruption on every server. Some ignore the signed digest.
            digest = hashlib.md5(content, usedforsecurity=False).digest()
            parameters["ContentMD5"] = base64.b64encode(digest).decode()
        if mode == "create":
            parameters["IfNoneMatch"] = "*"

        def put(client: S3Client) -> bool:
            try:
                response = client.call("put_object", Body=content, ContentLength=len(content), **parameters)
            except S3ErrorResponse as refusal:
                if mode == "overwrite" or refusal.status not in (304, 409, 412):
                    raise
                # After 409, a concurrent put or delete decides whether the name exists.
                if refusal.status == 409 and not try_find_key(self._s3, key, client):
                    raise
                return False
            if "ETag" not in response:
                raise MalformedResponse("it did not confirm the upload with an ETag")
            return True

        try:
            return self._s3.try_once(name, put)
        except NotFound as error:
            if error.kind == "backup file":  # A proxy has lost its route to the server.
                raise Unavailable(f"{self} responded to the upload of {name} with the status 404.") from error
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

    def _head(self, name: str) -> dict[str, Any]:
        """Fetch a file's metadata."""
        parameters = {"Key": self._s3.root + name, **self._s3.settings.get_parameters}

        def head(client: S3Client) -> dict[str, Any]:
            try:
                response = client.call("head_object", **parameters)
            except S3ErrorResponse as refusal:
                if refusal.status not in (301, 400, 403):
                    raise
                # The response to HEAD has no body. A GET names the cause, and renews expired credentials.
                self._try_read(name, 0, 1, client)
                response = client.call("head_object", **parameters)
            if not {"ContentLength", "LastModified"} <= response.keys():
                raise MalformedResponse("it did not state the object's size and time")
            return response

        return self._request_file(name, head)

    def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        """Read a byte range of a file; a negative `start` counts from its end."""
        if start < 0 or length == 0:
            start = max(0, self._head(name)["ContentLength"] + start)
        return b"" if length == 0 else self._request_file(name, partial(self._try_read, name, start, length))

    def _try_read(self, name: str, start: int, length: int | None, client: S3Client) -> bytes:
        key = self._s3.root + name
        try:
            return try_read_range(self._s3, client, key, start, length).data
        except S3ErrorResponse as refusal:
            if refusal.status == 416:  # The file ends before the range.
                return b""
            if refusal.status == 404 and not refusal.code and try_find_key(self._s3, key, client):
                raise MalformedResponse("it sent the status 404 for a file that it lists") from None
            raise

    def _request_file[T](self, name: str, work: Callable[[S3Client], T]) -> T:
        """Run a read, and tell a missing file from a forbidden one.

        Amazon denies access to a missing object unless the key may list the whole bucket.
        """
        try:
            return self._s3.request(name, work)
        except PermissionDenied as error:
            if find_error_code(error) != "AccessDenied":
                raise
            try:
                is_missing = not self._s3.request("", partial(try_find_key, self._s3, self._s3.root + name))
            except BlockStoreError:
                is_missing = False
            if is_missing:
                raise describe_missing_file(self._s3.url, name) from error
            raise

    def list(self, folder: str) -> Iterator[StoredFile]:
        """Yield the files below `folder`, without folder markers, the probe and copied system files."""
        root = self._s3.root
        for entry in list_objects(self._s3, f"{root}{folder}/" if folder else root):
            name = entry.key.removeprefix(root)
            if is_key_path(name) and name != PROBE and not is_system_path(name):
                yield StoredFile(name, entry.size, entry.modified)

    def delete(self, name: str) -> None:
        """Delete a file, ignoring it if it does not exist."""
        try:
            self._s3.request(name, lambda client: client.call("delete_object", Key=self._s3.root + name))
        except NotFound as error:
            if error.kind != "backup file":
                raise

    def clock(self) -> float:
        """Return the server's current time, measured by rewriting the probe file."""
        self._put(PROBE, b"", "overwrite")
        if (modified := self._head(PROBE)["LastModified"]) is None:
            raise InvalidRequest(
                f"Cannot read the clock of {self}: its header Last-Modified is not a date."
            ).with_remedy("Check the S3 server, and any proxy in front of it.")
        return float(modified.timestamp())


def _compute_checksum(algorithm: str, content: bytes) -> dict[str, str]:
    """Return the parameter for an upload's checksum. botocore's would be a trailer, which some refuse."""
    if not algorithm:
        return {}
    digest = hashlib.sha256(content).digest() if algorithm == "SHA256" else crc64nvme(content).to_bytes(8)
    return {f"Checksum{algorithm}": base64.b64encode(digest).decode()}


def _requires_checksum(refusal: str) -> bool:
    """Return True if the server's error text mentions a checksum or Content-MD5."""
    return "checksum" in refusal.lower() or "content-md5" in refusal.lower()
