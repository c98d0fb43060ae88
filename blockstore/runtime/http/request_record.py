"""The lines of the access log, as in `docs/operating/access-logs.md`.

A record has no field for a query string or for a header that authenticates. A line is printable ASCII, so no
name can end it or control a terminal.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

TEXT_CHARS_MAX: Final = 4_096
"""The length at which unvalidated text is cut. It exceeds the longest percent-encoded object name."""

_SIGNATURE: Final = re.compile(rb"(signature(?:=|%3D))[A-Za-z0-9%+/=]+", re.IGNORECASE)
_encode_utf8 = msgspec.json.Encoder().encode


class AccessedObject(msgspec.Struct, omit_defaults=True, gc=False):
    """An object that a request reads or changes, other than the one in its URL."""

    bucket: str
    name: str
    version: str | None = None
    snapshot: str | None = None
    error: str | None = None


class LoggedRequest(msgspec.Struct, gc=False):
    """One request. The connection describes the transfer, and the handler its meaning.

    Attributes:
        key: The access key, only if the request proved that it has the secret.
        claimed_key: An existing key that the request named without that proof. An unknown name is never
            recorded, because it may be a secret in the wrong field.
        path: The URL's path, only if it could not be parsed into a bucket and a name.
    """

    time: datetime | None = None
    service: str = ""
    client: str = ""
    key: str | None = None
    method: str | None = None
    operation: str | None = None
    bucket: str | None = None
    name: str | None = None
    version: str | None = None
    status: int | None = None
    bytes_in: int = 0
    bytes_out: int = 0
    duration_ms: float = 0.0
    request_id: str | UnsetType = UNSET
    error: str | UnsetType = UNSET
    claimed_key: str | UnsetType = UNSET
    aborted: bool | UnsetType = UNSET
    snapshot: str | UnsetType = UNSET
    prefix: str | UnsetType = UNSET
    is_tree: bool | UnsetType = UNSET
    source: AccessedObject | UnsetType = UNSET
    objects: list[AccessedObject] | UnsetType = UNSET
    path: str | UnsetType = UNSET
    forwarded_for: str | UnsetType = UNSET

    def set_path(self, path: bytes) -> None:
        """Record a path that could not be parsed."""
        self.path = path[:TEXT_CHARS_MAX].decode(errors="surrogateescape")


RequestRecorder = Callable[[LoggedRequest], None]
"""Accepts the record of a finished request. It must neither block nor raise."""


def unparsed_record(client: str, status: int | None, error: str) -> LoggedRequest:
    """Return the record of a request whose head could not be read."""
    return LoggedRequest(datetime.now(UTC), client=client, status=status, error=error)


def encode_record(record: LoggedRequest) -> bytes:
    """Encode a record as one line of JSON."""
    try:
        line = _encode_utf8(record)
        is_printable = line.isascii() and b"\x7f" not in line
    except UnicodeEncodeError:  # A lone surrogate stands for a byte that is not UTF-8.
        is_printable = False
    if not is_printable:  # msgspec is several times faster, but cannot escape these characters.
        line = json.dumps(msgspec.to_builtins(record), separators=(",", ":")).encode()
    if record.error is not UNSET:
        # If a client encodes a presigned URL once too often, its query becomes part of the name.
        line = _SIGNATURE.sub(rb"\1REDACTED", line)
    return line + b"\n"
