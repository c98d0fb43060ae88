"""The stored form of a volume's quota, which is the value of its setting `quota`."""

from __future__ import annotations

from typing import Final

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.errors import InvalidRequest

QUOTA_VERSION: Final = 1
LIMIT_MAX: Final = (1 << 63) - 1


class Quota(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The limits of a volume. None means no limit."""

    version: int
    n_bytes: int | None
    n_objects: int | None
    is_tree: bool  # File locks are then exempt.


_decoder = msgspec.msgpack.Decoder(Quota)


def encode_quota(n_bytes: int | None, n_objects: int | None, *, is_tree: bool) -> bytes | None:
    """Return the setting for these limits, or None if there are none. Raise `InvalidRequest` if invalid."""
    quota = Quota(QUOTA_VERSION, n_bytes, n_objects, is_tree)
    _check(quota)
    return None if n_bytes is None and n_objects is None else msgspec.msgpack.encode(quota)


def decode_quota(value: bytes) -> Quota:
    """Return the quota in a setting, or raise `InvalidRequest`."""
    try:
        quota = _decoder.decode(value)
    except MALFORMED as error:
        raise InvalidRequest(f"The quota is malformed: {error}.") from None
    _check(quota)
    return quota


def _check(quota: Quota) -> None:
    if quota.version != QUOTA_VERSION:
        raise InvalidRequest(f"The quota has the unknown format version {quota.version}. Upgrade all nodes.")
    for unit, limit in (("bytes", quota.n_bytes), ("objects", quota.n_objects)):
        if limit is not None and (type(limit) is not int or not 0 <= limit <= LIMIT_MAX):
            raise InvalidRequest(
                f"A quota must be a whole number of {unit} from 0 to {LIMIT_MAX:,}, not {limit!r}."
            )
    if quota.is_tree and quota.n_objects is not None:
        raise InvalidRequest("A file tree cannot have a quota on objects. Limit its bytes instead.")
