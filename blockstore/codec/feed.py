"""The keys and entries of a subscription's log (docs/formats/volume.md)."""

from __future__ import annotations

import re
import struct
from typing import Final

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.messages import FEED_KEYS, SubscriptionState
from blockstore.errors import Corrupt, InvalidRequest

ADDED, CHANGED, REMOVED, ATTRIBUTES = range(4)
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


class StoredFeeds(msgspec.Struct, frozen=True, array_like=True):
    """What a checkpoint head stores."""

    subscriptions: tuple[SubscriptionState, ...]
    n_dead: int


encode_feed = msgspec.msgpack.Encoder().encode
_decode_entry = msgspec.msgpack.Decoder(FeedEntry).decode


def decode_feed_entry(packed: bytes) -> FeedEntry:
    try:
        return _decode_entry(packed)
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
