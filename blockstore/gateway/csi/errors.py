"""The gRPC status codes of failed CSI calls."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from blockstore import errors


class StatusCode(IntEnum):
    """The gRPC status codes that the driver returns."""

    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14


class CsiError(Exception):
    """A call fails with this status code and message."""

    def __init__(self, code: StatusCode, message: str) -> None:
        super().__init__(message)
        self.code = code


_CODES: Final = (
    (errors.Archived, StatusCode.FAILED_PRECONDITION),  # The data still exists, so this is no NOT_FOUND.
    (errors.ReadOnlyVolume, StatusCode.FAILED_PRECONDITION),
    (errors.SnapshotHeld, StatusCode.FAILED_PRECONDITION),
    (errors.PreconditionFailed, StatusCode.FAILED_PRECONDITION),
    (errors.NotFound, StatusCode.NOT_FOUND),
    (errors.AlreadyExists, StatusCode.ALREADY_EXISTS),
    (errors.InvalidRequest, StatusCode.INVALID_ARGUMENT),
    (errors.PermissionDenied, StatusCode.PERMISSION_DENIED),
    (errors.NoSpace, StatusCode.RESOURCE_EXHAUSTED),
    (errors.StoreLocked, StatusCode.UNAVAILABLE),
)
"""Subclasses come before their bases."""


def status_of(error: CsiError | errors.BlockStoreError | OSError) -> StatusCode:
    """Return the status code for an error. Every temporary failure of the store is UNAVAILABLE."""
    if isinstance(error, CsiError):
        return error.code
    for error_type, code in _CODES:
        if isinstance(error, error_type):
            return code
    is_temporary = isinstance(error, errors.BlockStoreError) and error.retry
    return StatusCode.UNAVAILABLE if is_temporary else StatusCode.INTERNAL


def require(**fields: object) -> None:
    """Raise INVALID_ARGUMENT if one of the named fields of a request is empty."""
    for name, value in fields.items():
        if not value:
            raise CsiError(StatusCode.INVALID_ARGUMENT, f"The field {name} is required.")
