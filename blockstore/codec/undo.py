"""The hidden keys that keep what commands have destroyed (docs/formats/volume.md).

    HEADERS ID                 a command and its totals
    ENTRIES ID KEY 0 SEQUENCE  the version that KEY had before the change with this sequence, by reference

An ID is 8 bytes of the hash of a user's name, and a token of 8 bytes that the client draws. SEQUENCE is
inverted, so the newest entry of a key comes first.
"""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.messages import UNDO_KEYS
from blockstore.errors import Corrupt

HEADERS, ENTRIES = UNDO_KEYS + b"h", UNDO_KEYS + b"k"
USER_BYTES = TOKEN_BYTES = 8
ID_BYTES: Final = USER_BYTES + TOKEN_BYTES
TEXT_CHARS_MAX: Final = 200
UNDO_SECONDS: Final = 86_400.0

OPEN, DISCARDED, YIELDED, UNDONE, EXPIRED = range(5)
"""A command that is discarded or has yielded keeps its header, so that a running one stays closed."""

_NEWEST: Final = (1 << 64) - 1
_ENTRY_PREFIX_BYTES: Final = len(ENTRIES) + ID_BYTES
ENTRY_KEY_BYTES: Final = _ENTRY_PREFIX_BYTES + 9
"""What the key of an entry adds to the key that it describes."""


class CommandHeader(msgspec.Struct, frozen=True, array_like=True, gc=False):
    first: int  # The sequence of its first entry. Older ones with this ID are garbage.
    time: float  # The Unix time of its last entry.
    user: str
    text: str
    is_undo: bool = False
    state: int = OPEN
    n_deleted: int = 0
    n_replaced: int = 0
    n_bytes: int = 0


class KeyContent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What identifies the write that a key holds, even after an undo has given it a new sequence."""

    meta: bytes
    size: int
    crc: int


class UndoEntry(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """The metadata of an entry. Its value is that of the destroyed version."""

    meta: bytes | None  # None if the key was absent.
    sequence: int  # That of the destroyed version.
    is_shared: bool = False  # A snapshot kept the version too.
    left: KeyContent | None = None  # What the command left. None after a deletion.
    source: bytes = b""  # The key that the command has renamed to this one.


encode_undo = msgspec.msgpack.Encoder().encode
_decode_header = msgspec.msgpack.Decoder(CommandHeader).decode
_decode_entry = msgspec.msgpack.Decoder(UndoEntry).decode


def decode_command_header(packed: bytes) -> CommandHeader:
    try:
        return _decode_header(packed)
    except MALFORMED as error:
        raise Corrupt("The header of an undoable command", str(error)) from None


def decode_undo_entry(packed: bytes) -> UndoEntry:
    try:
        return _decode_entry(packed)
    except MALFORMED as error:
        raise Corrupt("An entry of an undoable command", str(error)) from None


def hash_user(name: str) -> bytes:
    return hashlib.blake2b(name.encode(), digest_size=USER_BYTES).digest()


def undo_entry_key(command: bytes, key: bytes, sequence: int) -> bytes:
    return ENTRIES + command + key + (_NEWEST - sequence).to_bytes(9, "big")


def described_key(entry_key: bytes) -> bytes:
    """Return the key whose change an entry describes."""
    return entry_key[_ENTRY_PREFIX_BYTES:-9]


def user_of(key: bytes) -> bytes:
    """Return the user's hash in a key or prefix. It is shorter if the prefix covers several users."""
    return key[len(HEADERS) : len(HEADERS) + USER_BYTES]
