"""Validation of NBD requests, and the mapping from store errors to NBD error codes."""

from __future__ import annotations

from typing import Final

from blockstore import errors
from blockstore.gateway.nbd import protocol
from blockstore.gateway.nbd.protocol import EINVAL, EIO, ENOSPC, EPERM, FUA

_FLAGS: Final = {
    protocol.READ: FUA | protocol.DF,
    protocol.WRITE: FUA,
    protocol.FLUSH: FUA,
    protocol.TRIM: FUA,
    protocol.WRITE_ZEROES: FUA | protocol.NO_HOLE | protocol.FAST_ZERO,
    protocol.BLOCK_STATUS: FUA | protocol.ONLY_ONE,
}
"""The supported commands and the flags that each accepts."""
_CHANGES: Final = (protocol.WRITE, protocol.TRIM, protocol.WRITE_ZEROES)

_ERROR_CODES: Final = (
    (errors.NoSpace, ENOSPC),  # qemu then pauses the guest
    (errors.PermissionDenied, EPERM),
    (errors.TakenOver, EPERM),
)
"""Every other error is EIO. ESHUTDOWN would tell the client that the server is stopping."""


def validate_request(
    command: int, flags: int, offset: int, length: int, size: int, *, may_write: bool, has_contexts: bool
) -> tuple[int, str] | None:
    """Return the NBD error code and message for an invalid request, or None for a valid one."""
    allowed = _FLAGS.get(command)
    if allowed is None or flags & ~allowed:
        return EINVAL, f"NBD command {command} with flags {flags:#x} is not supported."
    if not may_write and command in _CHANGES:
        return EPERM, "This export is read-only."
    if offset + length > size:
        number = ENOSPC if command in (protocol.WRITE, protocol.WRITE_ZEROES) else EINVAL
        return (
            number,
            (
                f"The request for {length:,} bytes at offset {offset:,} exceeds the device size of {size:,} "
                "bytes."
            ),
        )
    if length > protocol.PAYLOAD_BYTES_MAX and command in (protocol.READ, protocol.WRITE):
        return EINVAL, "A request can transfer at most 32 MiB."
    if command == protocol.BLOCK_STATUS and not (has_contexts and length):
        return (
            EINVAL,
            (
                "Invalid request from the NBD client: a block status request needs a negotiated metadata "
                "context and a nonzero length."
            ),
        )
    return None


def to_nbd_error(error: errors.BlockStoreError) -> int:
    return next((number for kind, number in _ERROR_CODES if isinstance(error, kind)), EIO)
