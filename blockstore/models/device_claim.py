"""The claim record of a block device, which says whether an NBD gateway uses it.

The record changes atomically with the writer key. See docs/design/nbd.md and docs/formats/block.md.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.errors import Corrupt, UnknownFormat

CLAIM_KEY: Final = b"u"
CLAIM_VERSION: Final = 1


class ClaimState(IntEnum):
    CLAIMED = 1
    RELEASED = 2
    FENCED = 3


class ClaimRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The metadata of the claim key. A fence keeps the other fields of the claim that it replaced."""

    version: int
    state: ClaimState
    identity: str  # The store and the volume, so that the record is void in a copy of the device.
    token: bytes
    host: str
    server: str
    since: float

    def state_for(self, writer_token: bytes) -> ClaimState | None:
        """Return the state, or None if a takeover has voided the record. A fence outlasts takeovers."""
        return self.state if self.state is ClaimState.FENCED or self.token == writer_token else None


def encode_claim(record: ClaimRecord) -> bytes:
    return msgspec.msgpack.encode(record)


def decode_claim(meta: bytes) -> ClaimRecord:
    try:
        record = msgspec.msgpack.decode(meta, type=ClaimRecord)
    except MALFORMED as error:
        raise Corrupt("A block device's claim", str(error)) from None
    if record.version != CLAIM_VERSION:
        raise UnknownFormat("A block device's claim", record.version, CLAIM_VERSION)
    return record


def released_token(token: bytes) -> bytes:
    """Return the token that replaces `token` at a release.

    It is derived from `token`, so a gateway that crashes during a release recognizes it.
    """
    return bytes(byte ^ 0xFF for byte in token)
