"""Format of the takeover log, in which the server of a mount records what its successor must know.

Little endian:

    0   magic "BSTTAKEO"   8 version u32
    12  records: 0 length u32   4 crc u32 of the payload   8 payload, a MessagePack map

A record replaces the earlier one of the same type and key, and a `Removal` deletes it. The log is never
synced, because it is needed only while the kernel runs. Only its last record can be incomplete.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

import msgspec

from blockstore.codec.checksum import crc32c
from blockstore.errors import Corrupt, UnknownFormat

VERSION = 1
VERSION_WITH_ACLS = 2
"""Marks a connection on which the server must apply umasks, so that release 0.3.0 refuses to take it over."""
_MAGIC = b"BSTTAKEO"
_HEADER = struct.Struct("<8sI")
_FRAME = struct.Struct("<II")
HEADER = _HEADER.pack(_MAGIC, VERSION)
_DESCRIPTION = "The takeover log"

RecordKey = tuple[int, ...]
RecordedRange = tuple[bytes, int, int, bool]
"""A lock's key in the tree, its start and end, and whether it is exclusive."""


class TakeoverRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The base of all records. The key is empty for the types of which the log holds only one."""

    key: RecordKey


class ConnectionRecord(TakeoverRecord, frozen=True, tag="connection"):
    """The kernel connection that the log belongs to, and what it serves."""

    token: int
    cluster_id: str
    volume: int
    snapshot: int
    is_alone: bool
    is_fixed: bool
    lock_owner_salt: int
    generation: int  # the number of servers that have started
    node_lock: int = 0  # the number under which the mount has acquired its node's lock, even if that is lost
    tree_enforces_acls: bool = False  # when the connection began


class RequestRecord(TakeoverRecord, frozen=True, tag="request"):
    """A request that may have changed the tree. The key is its unique ID."""

    op: int
    node: int
    uid: int
    gid: int
    pid: int
    body: bytes


class HandleRecord(TakeoverRecord, frozen=True, tag="handle"):
    """An open file. The key is the handle's number."""

    node: int
    ino: int
    flags: int
    opened_by: int  # the unique ID of the request
    error_code: int = 0  # of every close and fsync
    has_lost_writes: bool = False
    is_loss_reported: bool = False
    is_gone: bool = False  # an earlier server found that the file does not exist
    database: bytes = b""  # the entry key of the SQLite database whose index this file is
    is_database_invalid: bool = False


class DirtyRecord(TakeoverRecord, frozen=True, tag="dirty"):
    """A file with acknowledged changes that are only in the server's memory. The key is its node ID."""

    ino: int
    home: bytes
    is_deferred: bool  # its creation is among the changes


class LossRecord(TakeoverRecord, frozen=True, tag="loss"):
    """A file whose lost changes no fsync through a later handle has reported. The key is its inode number."""

    home: bytes = b""  # empty if it is unknown
    is_missing: bool = False  # its creation is among the changes


class StatusRecord(TakeoverRecord, frozen=True, tag="status"):
    """The errors that concern the entire mount, and whether it has batched changes in memory."""

    lost_code: int = 0
    lost_path: str = ""
    has_batched_changes: bool = False
    batch_code: int = 0
    batch_message: str = ""
    n_skipped: int = 0


class MountLockRecord(TakeoverRecord, frozen=True, tag="mount_lock"):
    """A number under which the mount may hold its lock on the tree. The key is that number."""


class FileLocksRecord(TakeoverRecord, frozen=True, tag="file_locks"):
    """The locks of one holder. The key is the inode number and the kernel's lock owner."""

    held: tuple[RecordedRange, ...]
    proposed: tuple[RecordedRange, ...] | None  # the result of a change whose outcome is unknown
    pid: int
    handles: tuple[int, ...]


class Removal(TakeoverRecord, frozen=True, tag="removal"):
    """The end of the record with this key and the tag `kind`."""

    kind: str


_ENCODER = msgspec.msgpack.Encoder()
_DECODER: msgspec.msgpack.Decoder[TakeoverRecord] = msgspec.msgpack.Decoder(
    ConnectionRecord | RequestRecord | HandleRecord | DirtyRecord | LossRecord | StatusRecord
    | MountLockRecord | FileLocksRecord | Removal
)  # fmt: skip


def kind_of(record_type: type[TakeoverRecord]) -> str:
    """Return the tag under which records of this type are stored."""
    return str(record_type.__struct_config__.tag)


def encode_record(record: TakeoverRecord) -> bytes:
    payload = _ENCODER.encode(record)
    return _FRAME.pack(len(payload), crc32c(payload)) + payload


def encode_takeover_log(records: Sequence[TakeoverRecord]) -> bytes:
    has_acls = any(isinstance(record, ConnectionRecord) and record.tree_enforces_acls for record in records)
    header = _HEADER.pack(_MAGIC, VERSION_WITH_ACLS) if has_acls else HEADER
    return b"".join([header, *map(encode_record, records)])


def decode_takeover_log(content: bytes) -> list[TakeoverRecord]:
    """Return the records that have been neither replaced nor removed.

    Raises:
        Corrupt: The header or a complete record is damaged.
        UnknownFormat: The version is unsupported.
    """
    if len(content) < _HEADER.size or not content.startswith(_MAGIC):
        raise Corrupt(_DESCRIPTION, "it has no header")
    _, version = _HEADER.unpack_from(content)
    if version not in (VERSION, VERSION_WITH_ACLS):
        raise UnknownFormat(_DESCRIPTION, version, VERSION_WITH_ACLS)
    records: dict[tuple[str, RecordKey], TakeoverRecord] = {}
    start = _HEADER.size
    while start + _FRAME.size <= len(content):
        length, crc = _FRAME.unpack_from(content, start)
        payload = content[start + _FRAME.size : start + _FRAME.size + length]
        if len(payload) < length:
            break  # the server was killed before it could act on this record
        if crc32c(payload) != crc:
            raise Corrupt(_DESCRIPTION, f"the record at {start} has a wrong checksum")
        try:
            record = _DECODER.decode(payload)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise Corrupt(_DESCRIPTION, f"the record at {start} is invalid") from error
        if isinstance(record, Removal):
            records.pop((record.kind, record.key), None)
        else:
            records[kind_of(type(record)), record.key] = record
        start += _FRAME.size + length
    return list(records.values())
