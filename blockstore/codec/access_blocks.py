"""The bucket settings that forbid public access (docs/formats/control.md).

Nodes never let such a setting coexist with an enabled policy or ACL that it forbids, so gateways of earlier
releases need not know it. A value that cannot be decoded forbids everything that its setting can forbid.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from blockstore.codec.decode_errors import MALFORMED
from blockstore.codec.messages import ACCESS_BLOCK_SETTING, ACCESS_SETTINGS, OWNERSHIP_SETTING

OWNER_ENFORCED = "BucketOwnerEnforced"


class PublicAccessBlock(msgspec.Struct, frozen=True, rename="pascal"):
    """The value of the setting `public-access-block`. It is encoded with the field names of the S3 API."""

    block_public_acls: bool = False
    ignore_public_acls: bool = False
    block_public_policy: bool = False
    restrict_public_buckets: bool = False


class ObjectOwnership(msgspec.Struct, frozen=True):
    """The value of the setting `ownership`."""

    ownership: str = ""
    yields_to_acl: bool = False
    """True if it came from CreateBucket, after which released programs may set a public ACL."""


def decode_access_block(value: str) -> PublicAccessBlock:
    try:
        return msgspec.json.decode(value, type=PublicAccessBlock)
    except MALFORMED:
        return PublicAccessBlock(True, True, True, True)


def decode_ownership(value: str) -> ObjectOwnership:
    try:
        return msgspec.json.decode(value, type=ObjectOwnership)
    except MALFORMED:
        return ObjectOwnership(OWNER_ENFORCED)


def is_forbidden_by(access: str, name: str, value: str) -> bool:
    """Return True if the setting `name` with this value forbids `access`, which is `acl` or `policy`."""
    if name == ACCESS_BLOCK_SETTING:
        block = decode_access_block(value)
        if access == "acl":
            return block.block_public_acls or block.ignore_public_acls
        return block.block_public_policy or block.restrict_public_buckets
    if name == OWNERSHIP_SETTING and access == "acl":
        return decode_ownership(value) == ObjectOwnership(OWNER_ENFORCED)
    return False


def find_conflicting_setting(name: str, value: str, enabled: Mapping[str, str]) -> str | None:
    """Return the name of an enabled setting that cannot coexist with the given one, if there is any."""
    for other, other_value in enabled.items():
        if name in ACCESS_SETTINGS and is_forbidden_by(name, other, other_value):
            return other
        if other in ACCESS_SETTINGS and is_forbidden_by(other, name, value):
            return other
    return None
