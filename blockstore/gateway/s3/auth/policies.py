"""The S3 operations on bucket policies, and the check of a request against a bucket's policy and ACL."""

from __future__ import annotations

import json

from blockstore.codec.access_blocks import find_conflicting_setting
from blockstore.codec.messages import ACCESS_SETTINGS, OWNERSHIP_SETTING
from blockstore.errors import InvalidRequest, NotFound
from blockstore.gateway.objects.bucket_policy import parse_policy
from blockstore.gateway.objects.buckets import BucketCache, OpenBucket
from blockstore.gateway.objects.public_access import POLICY_SETTING, PublicAccess
from blockstore.gateway.s3.auth.authorization import PolicyQuestion
from blockstore.gateway.s3.auth.private_settings import check_may_see, fetch_settings
from blockstore.gateway.s3.body import read_document
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.xml_documents import document, leaf
from blockstore.runtime.http.messages import HttpResponse


async def put_policy(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    """Handle PutBucketPolicy. Every policy that the gateway accepts makes something public."""
    body = await read_document(call)
    try:
        parse_policy(body, call.bucket)
        value = json.dumps(json.loads(body), ensure_ascii=False, separators=(",", ":"))
        value.encode()
    except InvalidRequest as error:
        raise S3Error("MalformedPolicy", str(error)) from None
    except UnicodeEncodeError:
        raise S3Error("MalformedPolicy", "The policy contains an unpaired surrogate.") from None
    check_allows_policies(access)
    await put_setting(bucket, POLICY_SETTING, value, access)
    return HttpResponse(204)


async def get_policy(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    """Handle GetBucketPolicy. A disabled policy counts as absent, so tools that compare put it again."""
    policy = (await fetch_settings(call, bucket, access.settings)).get(POLICY_SETTING)
    if policy is None:
        raise S3Error("NoSuchBucketPolicy", f"Bucket {call.bucket!r} has no policy.")
    check_may_see(call, "GetBucketPolicy")
    if policy.is_disabled:
        raise S3Error(
            "NoSuchBucketPolicy",
            f"The policy of bucket {call.bucket!r} was restored from a backup and is disabled. To enable it, "
            f"put it again: {policy.value}",
        )
    return HttpResponse(200, {"Content-Type": "application/json"}, policy.value.encode())


async def delete_policy(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    await delete_setting(bucket, POLICY_SETTING, access)
    return HttpResponse(204)


async def get_policy_status(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    """Handle GetBucketPolicyStatus, which reports whether this gateway serves anything without a key."""
    statements = access.statements(bucket, await access.settings.fetch(bucket))
    return document("PolicyStatus", leaf("IsPublic", bool(statements)))


async def put_setting(bucket: OpenBucket, name: str, value: str, access: PublicAccess) -> None:
    """Store a setting. If the control plane refuses it because of another one, raise S3's code for that."""
    try:
        await access.settings.change(bucket, name, value)
    except InvalidRequest as error:
        settings = await access.settings.fetch(bucket)
        enabled = {other: setting.value for other, setting in settings.items() if not setting.is_disabled}
        if (conflicting := find_conflicting_setting(name, value, enabled)) is None:
            raise
        if name in ACCESS_SETTINGS:
            raise restriction_error(conflicting, str(error)) from None
        code = "InvalidBucketAclWithObjectOwnership" if name == OWNERSHIP_SETTING else "InvalidBucketState"
        raise S3Error(code, str(error)) from None


def restriction_error(restriction: str, message: str) -> S3Error:
    """Return the error for a policy or ACL that the setting `restriction` forbids."""
    code = "AccessControlListNotSupported" if restriction == OWNERSHIP_SETTING else "AccessDenied"
    return S3Error(code, message)


async def delete_setting(bucket: OpenBucket, name: str, access: PublicAccess) -> None:
    """Delete a setting if it exists, so that this also succeeds in a cluster that cannot store settings."""
    if name in await access.settings.fetch(bucket):
        await access.settings.change(bucket, name, None)


def check_allows_policies(access: PublicAccess) -> None:
    """Refuse a public policy or ACL on a gateway that would ignore it."""
    if not access.allows_policies:
        raise S3Error(
            "AccessDenied",
            "This gateway does not serve public policies or ACLs. Start it with `blockstore s3 serve "
            "--allow-public-policies`. Nothing was changed.",
        )


async def check_policy(
    call: S3Request, question: PolicyQuestion, buckets: BucketCache, access: PublicAccess
) -> None:
    """Raise the question's refusal unless the bucket allows the read to everybody.

    A missing bucket gets the same refusal, so that a request without a key cannot discover bucket names.
    """

    async def check(bucket: OpenBucket) -> None:
        is_public = question.is_public_if_unversioned and await bucket.fetch_versioning() is None
        if not is_public and (question.read is None or not await access.allows(bucket, question.read)):
            raise question.refusal
        call.policy_bucket = question.bucket, bucket.session.volume

    try:
        await buckets.use(question.bucket, check, is_repeatable=True, is_anonymous=call.key is None)
    except NotFound:
        raise question.refusal from None
