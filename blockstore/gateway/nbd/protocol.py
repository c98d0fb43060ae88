"""NBD constants and message layouts, for the fixed newstyle handshake without extended headers.

Source: "The NBD protocol" (`doc/proto.md` of the nbd project). All integers are big-endian.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from enum import IntEnum, IntFlag
from typing import Final

from blockstore.ids import KiB, MiB

PAYLOAD_BYTES_MAX: Final = 32 * MiB
PREFERRED_BYTES: Final = 4 * KiB
OPTION_BYTES_MAX: Final = 64 * KiB
TEXT_BYTES_MAX: Final = 4 * KiB

FIXED_NEWSTYLE, NO_ZEROES = 1, 2
"""Handshake flags of both the server and the client."""
OPTION_MAGIC: Final = b"IHAVEOPT"
GREETING: Final = b"NBDMAGIC" + OPTION_MAGIC + (FIXED_NEWSTYLE | NO_ZEROES).to_bytes(2)

OPTION: Final = struct.Struct(">8sII")
"""Magic, option, length of its data."""
REQUEST: Final = struct.Struct(">IHHQQI")
"""Magic, flags, command, cookie, offset, length."""
REQUEST_MAGIC: Final = 0x25609513

_OPTION_REPLY = struct.Struct(">QIII")
_SIMPLE, _CHUNK, _DATA = struct.Struct(">IIQ"), struct.Struct(">IHHQI"), struct.Struct(">IHHQIQ")
_OPTION_REPLY_MAGIC, _SIMPLE_MAGIC, _CHUNK_MAGIC = 0x3E889045565A9, 0x67446698, 0x668E33EF
_LAST = 1
_NONE, _OFFSET_DATA, _OFFSET_HOLE, _BLOCK_STATUS, _ERROR = 0, 1, 2, 5, 2**15 + 1


class NbdOption(IntEnum):
    EXPORT_NAME = 1
    ABORT = 2
    LIST = 3
    STARTTLS = 5
    INFO = 6
    GO = 7
    STRUCTURED_REPLY = 8
    LIST_META_CONTEXT = 9
    SET_META_CONTEXT = 10


class NbdOptionReply(IntEnum):
    """The type of a reply to an option."""

    ACK = 1
    SERVER = 2
    INFO = 3
    META_CONTEXT = 4
    UNSUPPORTED = 2**31 + 1
    POLICY = 2**31 + 2
    INVALID = 2**31 + 3
    TLS_REQUIRED = 2**31 + 5
    UNKNOWN = 2**31 + 6


class ExportFlags(IntFlag):
    """The transmission flags, which describe an export's capabilities."""

    HAS_FLAGS = 1
    READ_ONLY = 1 << 1
    FLUSH = 1 << 2
    FUA = 1 << 3
    TRIM = 1 << 5
    WRITE_ZEROES = 1 << 6
    DF = 1 << 7
    MULTI_CONN = 1 << 8
    FAST_ZERO = 1 << 11


READ, WRITE, DISCONNECT, FLUSH, TRIM, CACHE, WRITE_ZEROES, BLOCK_STATUS = range(8)
"""Commands. They are plain integers because every request is compared with them."""
FUA, NO_HOLE, DF, ONLY_ONE, FAST_ZERO = 1, 2, 4, 8, 16
"""Command flags."""
EPERM, EIO, EINVAL, ENOSPC = 1, 5, 22, 28
"""NBD's error codes, which do not depend on the local errno values."""


def option_reply(option: int, kind: NbdOptionReply, data: bytes = b"") -> bytes:
    """Encode a reply to a negotiation option."""
    return _OPTION_REPLY.pack(_OPTION_REPLY_MAGIC, option, kind, len(data)) + data


def encode_text(message: str) -> bytes:
    """Encode a message as UTF-8, truncated at a character boundary to `TEXT_BYTES_MAX`."""
    return message.encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore").encode()


def success_reply(cookie: int) -> bytes:
    """Encode the success reply to a request that returns no data."""
    return _SIMPLE.pack(_SIMPLE_MAGIC, 0, cookie)


def error_reply(cookie: int, number: int, reason: str, is_structured: bool) -> bytes:
    """Encode an error reply, which includes `reason` only if it is structured."""
    if not is_structured:
        return _SIMPLE.pack(_SIMPLE_MAGIC, number, cookie)
    message = encode_text(reason)
    return _chunk(_ERROR, cookie, struct.pack(">IH", number, len(message)) + message)


def read_reply_header(cookie: int, offset: int, length: int, is_structured: bool) -> bytes:
    """Encode the header that precedes the data of a read reply."""
    if not is_structured:
        return success_reply(cookie)
    if not length:  # libnbd disconnects on an empty data chunk
        return _chunk(_NONE, cookie, b"")
    return _DATA.pack(_CHUNK_MAGIC, _LAST, _OFFSET_DATA, cookie, length + 8, offset)


def data_header(cookie: int, offset: int, length: int, is_last: bool) -> bytes:
    """Encode the header of one data chunk in a structured read reply."""
    return _DATA.pack(_CHUNK_MAGIC, _LAST * is_last, _OFFSET_DATA, cookie, length + 8, offset)


def hole_chunk(cookie: int, offset: int, length: int, is_last: bool) -> bytes:
    """Encode a chunk of a structured read reply that stands for `length` zero bytes."""
    return _chunk(_OFFSET_HOLE, cookie, struct.pack(">QI", offset, length), _LAST * is_last)


def block_status(cookie: int, context: int, extents: Iterable[tuple[int, int]], is_last: bool) -> bytes:
    """Encode a block status chunk from extents of the form (length, state)."""
    data = context.to_bytes(4) + b"".join(struct.pack(">II", *extent) for extent in extents)
    return _chunk(_BLOCK_STATUS, cookie, data, _LAST * is_last)


def _chunk(kind: int, cookie: int, data: bytes, flags: int = _LAST) -> bytes:
    """Encode one chunk of a structured reply, by default the last one."""
    return _CHUNK.pack(_CHUNK_MAGIC, flags, kind, cookie, len(data)) + data
