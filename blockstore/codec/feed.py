"""The keys and entries of a subscription's log (docs/formats/volume.md)."""

from __future__ import annotations

import re
import struct
from typing import Final

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.messages import FEED_KEYS, SubscriptionState
from blockstore.errors import Corrupt, InvalidRequest
from blockstore.ids import KiB

ADDED, CHANGED, REMOVED, ATTRIBUTES, LINKED = range(5)
CLOSED, SILENT, OVERDUE = range(3)
CURSOR_BYTES_MAX: Final = 8 * KiB
NO_VERSION, NULL_VERSION = 0, -1

TEMPORARY: Final = "~"
"""The first character of the name of a subscription that expires."""

_KEY = struct.Struct(">2sQQ")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+-]{0,127}")


class FeedEntry(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """One change of a visible key."""

    kind: int
    key: bytes
    sequence: int
    time: float
    meta: bytes | None = None  # None for a removal.
    size: int = 0
    crc: int = 0
    version: int = NO_VERSION  # The ID of the new version or delete marker.
    is_unlisted: bool = False  # The subscription's listing may skip the previous state.


class TreeEntry(msgspec.Struct, frozen=True, array_like=True, gc=False, omit_defaults=True):
    """One change of a file tree. Inodes have only their integers.

    LINKED and REMOVED change what a name refers to. The other kinds concern the inode at `key`.
    """

    kind: int
    key: bytes
    sequence: int
    time: float
    inode: bytes = b""  # Empty for a removal.
    old: bytes = b""  # The directory entry that is removed or replaced.
    state: int = (
        CLOSED  # SILENT if there is nothing to report at `key`, because the file is open or the same.
    )
    is_reference: bool = False  # The directory entry only refers to the inode.
    is_empty: bool = False  # The directory is new.
    source: bytes = b""  # The key that a rename has deleted.
    moved: bytes = b""  # The directory entry that it held.
    unfinished: tuple[
        int, ...
    ] = ()  # For a directory, the open files that later entries will report as added.


class HeldFile(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file that has not been reported as closed since its last write."""

    ino: int
    key: bytes
    inode: bytes
    since: float  # The Unix time of the first write that is not reported.
    writers: tuple[tuple[int, int], ...]  # IDs, each with the sequence of its last write.
    is_new: bool  # It has not been reported under its present name.
    was_closed: bool = False  # A writer has closed it since the last write.

    @property
    def is_pending(self) -> bool:
        """Whether it has writes that are not reported."""
        return bool(self.writers)


class StoredFeeds(msgspec.Struct, frozen=True, array_like=True):
    """What a checkpoint head stores."""

    subscriptions: tuple[SubscriptionState, ...]
    n_dead: int
    held: tuple[HeldFile, ...] | None = None  # None unless the volume is a file tree.


encode_feed = msgspec.msgpack.Encoder().encode
_decode_entry = msgspec.msgpack.Decoder(FeedEntry).decode
_decode_tree_entry = msgspec.msgpack.Decoder(TreeEntry).decode


def decode_feed_entry(packed: bytes) -> FeedEntry:
    try:
        return _decode_entry(packed)
    except MALFORMED as error:
        raise Corrupt("An entry of a subscription", str(error)) from None


def decode_tree_entry(packed: bytes) -> TreeEntry:
    try:
        return _decode_tree_entry(packed)
    except MALFORMED as error:
        raise Corrupt("An entry of a subscription", str(error)) from None


def decode_stored_feeds(packed: bytes) -> StoredFeeds:
    try:
        return msgspec.msgpack.decode(packed, type=StoredFeeds)
    except MALFORMED as error:
        raise Corrupt("The subscriptions of a checkpoint", str(error)) from None


def log_key(started: int, position: int) -> bytes:
    """Return the key of an entry in the log that began at the sequence `started`."""
    return _KEY.pack(FEED_KEYS, started, position)


def split_log_key(key: bytes) -> tuple[int, int] | None:
    """Return the arguments of `log_key`, or None for any other key."""
    return _KEY.unpack(key)[1:] if len(key) == _KEY.size and key.startswith(FEED_KEYS) else None


def is_temporary(name: str) -> bool:
    return name.startswith(TEMPORARY)


def check_subscription_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise InvalidRequest(
            f"Invalid subscription name {name[:128]!r}. Use 1 to 128 characters from A-Z a-z 0-9 . _ + - and "
            "start with a letter or digit."
        )
