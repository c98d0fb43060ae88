"""What a successor concludes from the records of a server that may have died at any instruction."""

from __future__ import annotations

import errno
import os
from collections.abc import Container

from blockstore.codec.files.takeover_file import FileLocksRecord, HandleRecord, RecordedRange
from blockstore.gateway.fuse import protocol as p
from blockstore.gateway.fuse.protocol import FuseOp, FuseRequest

REPEATABLE = frozenset({
    FuseOp.INIT, FuseOp.DESTROY, FuseOp.STATFS, FuseOp.LOOKUP, FuseOp.ACCESS, FuseOp.GETATTR, FuseOp.SETATTR,
    FuseOp.READLINK, FuseOp.GETXATTR, FuseOp.LISTXATTR, FuseOp.OPEN, FuseOp.READ, FuseOp.LSEEK,
    FuseOp.FALLOCATE, FuseOp.COPY_FILE_RANGE, FuseOp.FLUSH, FuseOp.FSYNC, FuseOp.RELEASE, FuseOp.OPENDIR,
    FuseOp.READDIR, FuseOp.READDIRPLUS, FuseOp.FSYNCDIR, FuseOp.RELEASEDIR, FuseOp.GETLK, FuseOp.SETLK,
    FuseOp.SETLKW,
})  # fmt: skip
"""The requests that have the same effect and result if they are applied twice."""


def find_replay_error(request: FuseRequest) -> int:
    """Return the errno for an unanswered request that may have been applied, or 0 if it can be repeated."""
    if request.op == FuseOp.WRITE:
        return errno.EIO if p.WRITE_IN.unpack_from(request.body)[5] & os.O_APPEND else 0
    if request.op == FuseOp.CREATE and not p.CREATE_IN.unpack_from(request.body)[0] & os.O_EXCL:
        return errno.ESTALE  # the kernel repeats the lookup, and then opens or creates the file
    if request.op == FuseOp.SETXATTR and not p.SETXATTR_IN.unpack_from(request.body)[1]:
        return 0
    return 0 if request.op in REPEATABLE else errno.EIO


def must_fail(handle: HandleRecord, *, is_unlinked: bool) -> bool:
    """Return True if a handle must fail from now on, because changes of its file were lost.

    Readers continue with the stored content. An unlinked file is not stored on close, so its writer may have
    seen only successes, and its readers must get the error.
    """
    return is_unlinked or handle.flags & os.O_ACCMODE != os.O_RDONLY


def leaves_hole(write: FuseRequest, size: int) -> bool:
    """Return True if a WRITE starts beyond the end of a file of this size."""
    _, start, _, _, _, flags, _ = p.WRITE_IN.unpack_from(write.body)
    return start > size and not flags & os.O_APPEND


def choose_locks(record: FileLocksRecord, stored: Container[bytes]) -> tuple[RecordedRange, ...]:
    """Return a holder's locks, given the keys that exist in the tree.

    A change is atomic and never reuses a key, so the keys show whether it was applied. The result includes
    locks that have expired, because their holder must get errors.
    """
    if record.proposed is None:
        return record.held
    before, after = {lock[0] for lock in record.held}, {lock[0] for lock in record.proposed}
    if after - before:
        is_applied = any(key in stored for key in after - before)
    else:
        is_applied = not any(key in stored for key in before - after)
    return record.proposed if is_applied else record.held
