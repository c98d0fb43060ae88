"""What a gateway serves without an access key.

There are three sources: `--public BUCKET`, the bucket's policy and the bucket's ACL. The last two apply only
on a gateway with `--allow-public-policies`. None of them includes snapshots. A setting that is disabled, or
that this release cannot parse, grants nothing. A public access block that forbids policies also overrides
`--public`.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Final

from blockstore.codec.access_blocks import is_forbidden_by
from blockstore.errors import InvalidRequest
from blockstore.gateway.objects.bucket_policy import (
    ALL_READS,
    GET_OBJECT,
    READ_EVERYTHING,
    PolicyStatement,
    PublicRead,
    parse_policy,
)
from blockstore.gateway.objects.bucket_settings import BucketSetting, BucketSettingsCache
from blockstore.gateway.objects.buckets import OpenBucket

POLICY_SETTING: Final = "policy"
"""Its value is the policy document, as compact JSON."""
ACL_SETTING: Final = "acl"
"""Its only value is `PUBLIC_READ_VALUE`. A private bucket has no such setting."""
PUBLIC_READ_VALUE: Final = json.dumps("public-read")

_PARSED_POLICIES_MAX: Final = 256


class PublicAccess:
    """The public access of one gateway. `buckets` are the names given with `--public`."""

    def __init__(
        self, settings: BucketSettingsCache, buckets: Collection[str] = (), *, allows_policies: bool = False
    ) -> None:
        self.settings, self.buckets, self.allows_policies = settings, frozenset(buckets), allows_policies

    async def is_public(self, bucket: OpenBucket) -> bool:
        """Return True if this gateway serves any part of the bucket without a key. The answer is cached."""
        if bucket.session.name in self.buckets:
            return bool(self.statements(bucket, await self.settings.find_last_known(bucket)))
        return self.allows_policies and bool(self.statements(bucket, await self.settings.find(bucket)))

    async def is_option_blocked(self, bucket: OpenBucket) -> bool:
        """Return True if the bucket's public access block overrides `--public`. The answer is cached."""
        return find_restriction(POLICY_SETTING, await self.settings.find_last_known(bucket)) is not None

    async def allows(self, bucket: OpenBucket, read: PublicRead) -> bool:
        """Return True if everybody may perform the read. Cached settings are rechecked before a refusal."""
        for lookup in (self.settings.find, self.settings.recheck):
            settings = await (lookup if self.allows_policies else self._find_for_option)(bucket)
            if any(statement.allows(read) for statement in self.statements(bucket, settings)):
                return True
            if (
                self.allows_policies
                and has_public_acl(settings)
                and ALL_READS.allows(read)
                and await bucket.fetch_versioning() is None
            ):
                return True
        return False

    async def fetch_is_object_public(self, bucket: OpenBucket, name: str) -> bool:
        """Return True if, by the current settings, everybody may get the object from this gateway."""
        depends_on_settings = self.allows_policies and bucket.session.name not in self.buckets
        settings = await (self.settings.fetch if depends_on_settings else self._find_for_option)(bucket)
        read = PublicRead(GET_OBJECT, name)
        return any(statement.allows(read) for statement in self.statements(bucket, settings))

    async def _find_for_option(self, bucket: OpenBucket) -> Mapping[str, BucketSetting]:
        return await self.settings.find_last_known(bucket) if bucket.session.name in self.buckets else {}

    def statements(
        self, bucket: OpenBucket, settings: Mapping[str, BucketSetting]
    ) -> tuple[PolicyStatement, ...]:
        """Return the statements that are in force on this gateway for a bucket with these settings."""
        name = bucket.session.name
        if find_restriction(POLICY_SETTING, settings):
            return (READ_EVERYTHING,) if self.allows_policies and has_public_acl(settings) else ()
        if not self.allows_policies:
            return (READ_EVERYTHING,) if name in self.buckets else ()
        policy = settings.get(POLICY_SETTING)
        stored = () if policy is None or policy.is_disabled else _stored_statements(policy.value, name)
        return (READ_EVERYTHING, *stored) if name in self.buckets or has_public_acl(settings) else stored


def find_restriction(access: str, settings: Mapping[str, BucketSetting]) -> str | None:
    """Return the name of a setting that forbids `access`, which is `ACL_SETTING` or `POLICY_SETTING`."""
    for name, setting in settings.items():
        if not setting.is_disabled and is_forbidden_by(access, name, setting.value):
            return name
    return None


def has_public_acl(settings: Mapping[str, BucketSetting]) -> bool:
    """Return True if the bucket's ACL is `public-read` and is neither disabled nor forbidden."""
    if find_restriction(ACL_SETTING, settings):
        return False
    acl = settings.get(ACL_SETTING)
    return acl is not None and not acl.is_disabled and acl.value == PUBLIC_READ_VALUE


@lru_cache(_PARSED_POLICIES_MAX)
def _stored_statements(value: str, bucket: str) -> tuple[PolicyStatement, ...]:
    try:
        return parse_policy(value.encode(), bucket)
    except InvalidRequest:
        return ()
