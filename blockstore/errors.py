"""One hierarchy of errors, split by what the caller can do about it.

A message says what happened, to which object, and what to do next; numbers are fields as well as words.
Errors cross the wire as `(name, fields)`, never as text: `to_wire` and `from_wire`. Exit codes follow
sysexits.h. A field is a str, an int or a tuple of them.

Those that have a built-in relative are of its kind too, so that programs written for files and mappings work
as they are, with `except FileNotFoundError` or `except KeyError`. Within this project it follows that an
`except OSError` around what may raise one of ours comes after an `except BlockStoreError`.
"""

from __future__ import annotations

import errno
import os
from typing import ClassVar

Field = str | int

_OTHER_FIELDS = (ValueError, IndexError, TypeError)
"""What making a sentence raises when an error has other fields than its kind names."""


class BlockStoreError(Exception):
    """The root. `retry` says whether the same request may simply be sent again. Whoever knows a better next
    step than that of the kind sets it on the error."""

    exit_code: ClassVar[int] = 70  # EX_SOFTWARE
    next_step: str = "Run `blockstore cluster status` and look at the daemons' logs."
    retry: ClassVar[bool] = False
    system_code: ClassVar[int] = 0
    """`errno` of those that are an OSError too."""
    wire_name: ClassVar[str] = ""
    """As what other processes are told of it; its own name if empty."""

    def __init__(self, *fields: Field) -> None:
        if isinstance(self, OSError):
            OSError.__init__(self, self.system_code, os.strerror(self.system_code))
            self.args = fields  # not what OSError makes of them
        else:
            super().__init__(*fields)
        self.fields: tuple[Field, ...] = fields

    def __str__(self) -> str:
        try:
            return self._sentence()
        except _OTHER_FIELDS:  # torch, for one, raises a worker's error anew, made of one text
            return BlockStoreError._sentence(self)

    def _sentence(self) -> str:
        return " ".join(str(field) for field in self.fields)


# --- fix the input


class InvalidRequest(BlockStoreError, ValueError):
    """What was asked cannot be done by anyone. Fields: a sentence."""

    exit_code = 64  # EX_USAGE
    next_step = "Correct the request; `--help` shows the form."


class _OfAThing:
    """What is missing, or there already, for programs that go by it."""

    fields: tuple[Field, ...]

    @property
    def kind(self) -> str:
        """`bucket`, `block device`, `object`, `snapshot`, `node`, …"""
        if len(self.fields) > 1:
            return str(self.fields[1])
        words = str(self.fields[0])  # all that nodes of 0.1.0 tell
        return "block device" if words.startswith("block device ") else words.partition(" ")[0]

    @property
    def name(self) -> str:
        """Empty if it has none, or if a node of release 0.1.0 says so."""
        return str(self.fields[2]) if len(self.fields) > 2 else ""


class NotFound(_OfAThing, BlockStoreError, KeyError, FileNotFoundError):
    """Fields: what is missing, as words (`bucket 'photos'`), its kind, its name."""

    system_code = errno.ENOENT
    exit_code = 66  # EX_NOINPUT
    next_step = (
        "Check the name: `blockstore ls`, or `list` after bucket, snapshot or node, shows what is there."
    )

    def _sentence(self) -> str:
        return f"There is no {self.fields[0]}."


class AlreadyExists(_OfAThing, BlockStoreError, FileExistsError):
    """Fields: what exists, as words, its kind, its name."""

    system_code = errno.EEXIST
    exit_code = 73  # EX_CANTCREAT
    next_step = "Choose another name, or use what is there."

    def _sentence(self) -> str:
        words = str(self.fields[0])
        article = "" if words.startswith("something") else "an " if words[:1] in "aeio" else "a "
        return f"There is already {article}{words}."


class PermissionDenied(BlockStoreError, PermissionError):
    """Fields: a sentence that names who and what."""

    system_code = errno.EACCES
    exit_code = 77  # EX_NOPERM
    next_step = "Use a credential with the needed role; `blockstore credential list` shows them."


class OpenedReadOnly(PermissionDenied):
    """The store was opened to be read. Fields: a sentence."""

    next_step = "Open it without `read_only` (`--read-only`) to change it."


class NoAccess(BlockStoreError, PermissionError):
    """This user may not use a file or directory. Fields: which, what the system said."""

    system_code = errno.EACCES
    exit_code = 77
    next_step = "Let this user read and write there, or name another place."

    def _sentence(self) -> str:
        return f"{self.fields[0]} cannot be used: {self.fields[1]}."


class PreconditionFailed(BlockStoreError):
    """`if_absent` or `if_etag` did not hold; nothing was changed. Fields: a sentence."""

    exit_code = 65  # EX_DATAERR
    next_step = "Read the object again and decide anew."


class PlanOutdated(BlockStoreError):
    """The cluster is another than when the plan was made; nothing was done. Fields: the plan's digest."""

    exit_code = 65
    next_step = "Make the plan anew, with `--plan`, and look whether it still is what you want."

    def _sentence(self) -> str:
        return f"The cluster has changed since the plan {self.fields[0]} was made."


class LastCopy(BlockStoreError):
    """What was asked for would lose data for good; nothing was done. Fields: a sentence."""

    exit_code = 65
    next_step = (
        "Start the node again if it can be. If it is gone for good, so is that data: `--accept-loss` says so."
    )


class TakenOver(BlockStoreError):
    """Somebody else opened the device for writing since, and is its writer now; nothing was changed. Fields:
    what was taken over, as words."""

    exit_code = 65
    next_step = "Find out who writes to it now; whoever opens it for writing again takes it back."

    def _sentence(self) -> str:
        return f"{self.fields[0]} was taken over by another writer, so this one may not write to it any more."


class SnapshotHeld(BlockStoreError):
    """Somebody holds it against deletion; nothing was changed. Fields: what is held, as words."""

    exit_code = 65
    next_step = (
        "Release it if it may go: `blockstore snapshot release` (`block snapshot release`, `fs snapshot "
        "release`), or `backup release` for a version."
    )

    def _sentence(self) -> str:
        return f"{self.fields[0]} is held, so it cannot be deleted."


class NotAStore(BlockStoreError, FileNotFoundError):
    """Fields: the location, and why it is not a store."""

    system_code = errno.ENOENT
    exit_code = 66
    next_step = "Name the directory of a store, an empty one to make one in, or an address: tcp://host:7440."

    def _sentence(self) -> str:
        return f"{self.fields[0]} is not a store: {self.fields[1]}."


class UnknownFormat(BlockStoreError):
    """Data of a version that this program does not know. Fields: what, found, newest known."""

    exit_code = 65
    next_step = "Open it with the release that wrote it, or a newer one; nothing was changed."

    def _sentence(self) -> str:
        what, found, known = self.fields
        return f"{what} has format version {found}; this program knows versions up to {known}."


# --- try again


class Busy(BlockStoreError):
    """A bound was reached; nothing was done. Fields: what is full."""

    exit_code = 75  # EX_TEMPFAIL
    next_step = "Try again in a moment, with fewer requests in flight."
    retry = True

    def _sentence(self) -> str:
        return f"Busy: {self.fields[0]}."


class Unavailable(BlockStoreError, TimeoutError, ConnectionError):
    """Somebody needed could not be reached in time. Nothing is lost; retry. Fields: a sentence."""

    system_code = errno.ETIMEDOUT
    exit_code = 75
    next_step = "Try again; `blockstore cluster status` shows who is missing."
    retry = True


class ConnectionLost(Unavailable):
    """The peer hung up or could not be reached; whether the request was carried out is not known."""


class DeadlineExceeded(Unavailable):
    """The time given ran out; whether the request was carried out is not known."""


class WrongNode(Unavailable):
    """Another node answers where one was looked for; it was asked for nothing. Fields: who answers, who was
    meant, as words."""

    next_step = (
        "See what listens at that address: another cluster may have taken it, or the node has moved; "
        "`blockstore node list` shows where each should be."
    )

    def _sentence(self) -> str:
        return f"This is {self.fields[0]}, not {self.fields[1]}."


class QuorumLost(BlockStoreError, TimeoutError):
    """Too few members answered in time. Fields: what, answered, needed."""

    system_code = errno.ETIMEDOUT
    exit_code = 75
    next_step = "Bring nodes back, or see which are missing with `blockstore node list`."
    retry = True

    def _sentence(self) -> str:
        what, answered, needed = self.fields
        return f"{what}: {answered} of {needed} required members answered."


class FileChanged(BlockStoreError):
    """Another program wrote to a file while it was read, each time; nothing was stored. Fields: which."""

    exit_code = 75
    next_step = "Try again when that program has finished with the file, or store a copy of it."

    def _sentence(self) -> str:
        return f"{self.fields[0]} changed while it was read, each time that this was tried."


# --- call the operator


NO_SPACE = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
"""What the system says when there is no room: on the disk, under a quota, or for a file of this length."""


class NoSpace(BlockStoreError, OSError):
    """Fields: where."""

    system_code = errno.ENOSPC
    exit_code = 74  # EX_IOERR
    next_step = "Delete something (that always works) or add disks."

    def _sentence(self) -> str:
        return f"No space left on {self.fields[0]}."


class Corrupt(BlockStoreError, OSError):
    """Stored bytes failed their checksum and were not returned. Fields: what, where."""

    system_code = errno.EIO
    exit_code = 74
    next_step = (
        "Other copies are used where there are any; keep the disk and look at `blockstore cluster status`."
    )

    def _sentence(self) -> str:
        return f"{self.fields[0]} is damaged ({self.fields[1]})."


class DiskFailed(BlockStoreError, OSError):
    """An I/O error; the handle is closed and the disk is suspect. Fields: disk, what the system said."""

    system_code = errno.EIO
    exit_code = 74
    next_step = "Check the disk and the kernel log; the data is read from its other copies."

    def _sentence(self) -> str:
        return f"Disk {self.fields[0]} failed: {self.fields[1]}."


class FileRefused(NoAccess, DiskFailed):
    """The system does not let this user use a file of a store. Who opens it must not take it for damaged or
    missing. For who is at work already the disk has failed, and other processes are told no more than that:
    older ones know what to do then. Fields: which, what the system said."""

    next_step = (
        "Open it as the user whose store it is. What another user made in it is given back by "
        "`sudo chown -R USER DIRECTORY`, with the store's own directory."
    )
    wire_name = "DiskFailed"


class ControlLost(BlockStoreError):
    """Nobody is left who knows the control state. The data is there. Fields: where it was."""

    exit_code = 74
    next_step = "Make it again from what the disks carry: `blockstore cluster recover DIRECTORY --plan`."

    def _sentence(self) -> str:
        return f"The control state that was in {self.fields[0]} is gone."


class StoreLocked(BlockStoreError, BlockingIOError):
    """Another process has this directory open, and does not answer. Fields: directory, pid or 0."""

    system_code = errno.EAGAIN
    exit_code = 75
    next_step = (
        "If it was stopped, let it go on (`kill -CONT`). One that only reads, is in another container or of "
        "an older release must close the store first, unless you only read too (`--read-only`); to a "
        "daemon's cluster, connect."
    )

    def _sentence(self) -> str:
        directory, pid, *_ = self.fields
        return f"{directory} is in use by {f'process {pid}' if pid else 'another process'}."


class AddressInUse(BlockStoreError, OSError):
    """Fields: the address."""

    system_code = errno.EADDRINUSE
    exit_code = 69  # EX_UNAVAILABLE
    next_step = "Stop what listens there, or choose another port."

    def _sentence(self) -> str:
        return f"{self.fields[0]} is already in use."


class RunsElsewhere(BlockStoreError):
    """Two daemons run as one node: one of the directories is a copy. Fields: the node, where the other is."""

    exit_code = 75
    next_step = (
        "Delete the directory that is the copy. To go on with this one, stop the other daemon, and start "
        "this one again."
    )

    def _sentence(self) -> str:
        return f"Node {self.fields[0]} runs at {self.fields[1]}, from another copy of its directory."


# --- between daemons and clients; a user sees these only in logs


class ProtocolViolation(BlockStoreError):
    """A peer sent what the protocol forbids. Fields: a sentence."""

    exit_code = 76  # EX_PROTOCOL
    next_step = "Check that both sides run the same release."


class NotOwner(BlockStoreError):
    """This node does not own the volume. Fields: volume, believed owner's node id or 0, its epoch."""

    retry = True

    def _sentence(self) -> str:
        volume, owner, epoch = self.fields
        return f"Volume {volume} is owned by node {owner} in epoch {epoch}."


class NotLeader(BlockStoreError):
    """Fields: believed control leader's node id, or 0."""

    retry = True

    def _sentence(self) -> str:
        return f"This node does not lead control; node {self.fields[0]} may."


class StaleEpoch(BlockStoreError):
    """Fenced: a later owner exists. Fields: volume, epoch carried, highest epoch seen."""

    def _sentence(self) -> str:
        volume, carried, highest = self.fields
        return f"Volume {volume}: epoch {carried} was fenced by epoch {highest}."


class OffsetMismatch(BlockStoreError):
    """An append that does not continue the fragment. Fields: the fragment's length."""

    def _sentence(self) -> str:
        return f"The fragment is {self.fields[0]} bytes long; the append does not continue it."


class FragmentSealed(BlockStoreError):
    """Fields: the sealed length."""

    def _sentence(self) -> str:
        return f"The fragment is sealed at {self.fields[0]} bytes."


class FragmentFull(BlockStoreError):
    """No room for this append in the fragment; seal it and go on in another."""

    def _sentence(self) -> str:
        return "The fragment is full."


class TransactionConflict(BlockStoreError):
    """A compared key had changed. Nothing was applied. Fields: the key."""

    retry = True

    def _sentence(self) -> str:
        return f"Control: {self.fields[0]} changed meanwhile."


def _all_kinds(root: type[BlockStoreError]) -> dict[str, type[BlockStoreError]]:
    kinds = {root.__name__: root}
    for child in root.__subclasses__():
        kinds |= _all_kinds(child)
    return kinds


def kind_words(kind: str) -> str:
    """How errors call volumes of a kind."""
    return {"block": "block device", "tree": "file tree"}.get(kind, kind)


def other_kind(name: str, kind: str, wanted: str) -> InvalidRequest:
    """A volume is there, and the request is for another kind of them."""
    error = InvalidRequest(f"{name!r} is a {kind_words(kind)}, not a {kind_words(wanted)}.")
    if kind == "tree":
        error.next_step = f"Use `blockstore fs`, and begin paths in it with a slash: {name}:/PATH."
    elif kind == "block":
        error.next_step = "Use `blockstore block`."
    elif kind == "bucket":
        error.next_step = f"Use the commands for objects, like `blockstore ls {name}:`."
    return error


def replaced(kind: str, name: str) -> NotFound:
    """What a program opened is gone, and its name is no way to it: that belongs to another volume now."""
    words = kind_words(kind)
    return NotFound(f"{words} {name!r} any more: it was deleted, and another has the name now", words, name)


def no_object(key: bytes) -> NotFound:
    """A volume has nothing under `key`."""
    name = key.decode(errors="backslashreplace")
    return NotFound(f"object {name!r}", "object", name)


def of_path(error: OSError, where: str) -> BlockStoreError:
    """What it means that a file or directory of ours cannot be made or opened; of data at work see
    `runtime/disk/real_disk.py`."""
    path, why = str(error.filename or where), error.strerror or str(error)
    if error.errno in NO_SPACE:
        return NoSpace(path)
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return NoAccess(path, why)
    return InvalidRequest(f"{path} cannot be used: {why}.")


def of_store_file(error: OSError, where: str) -> BlockStoreError:
    """`of_path` for what lies in a store's directory."""
    if error.errno in (errno.EACCES, errno.EPERM):
        return FileRefused(str(error.filename or where), error.strerror or str(error))
    return of_path(error, where)


def to_wire(error: BlockStoreError) -> tuple[str, tuple[Field, ...]]:
    return error.wire_name or type(error).__name__, error.fields


def from_wire(name: str, fields: tuple[Field, ...]) -> BlockStoreError:
    """The error again; one of a newer release arrives as its root, with its words."""
    kind = _all_kinds(BlockStoreError).get(name)
    if kind is None:
        return BlockStoreError(f"{name}:", *fields)
    error = kind(*fields)
    try:
        error._sentence()
    except _OTHER_FIELDS:
        return ProtocolViolation(f"a peer sent a malformed {name} error")
    return error
