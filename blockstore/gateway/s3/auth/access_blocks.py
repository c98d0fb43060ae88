"""The S3 operations on the public access block and the ownership controls of a bucket."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from blockstore.codec.access_blocks import (
    OWNER_ENFORCED,
    ObjectOwnership,
    PublicAccessBlock,
    decode_access_block,
    decode_ownership,
)
from blockstore.codec.messages import ACCESS_BLOCK_SETTING, OWNERSHIP_SETTING
from blockstore.errors import BlockStoreError, InvalidRequest, PermissionDenied
from blockstore.gateway.objects.buckets import BucketCache, OpenBucket
from blockstore.gateway.objects.public_access import PublicAccess, has_public_acl
from blockstore.gateway.s3.auth.policies import delete_setting, put_setting
from blockstore.gateway.s3.auth.private_settings import check_may_see, fetch_settings
from blockstore.gateway.s3.body import read_document
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.xml_documents import document, leaf, parse, tag
from blockstore.runtime.http.messages import HttpResponse

_FLAGS: Final = tuple(field.encode_name for field in msgspec.structs.fields(PublicAccessBlock))
_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}
_OWNERSHIPS: Final = (OWNER_ENFORCED, "BucketOwnerPreferred", "ObjectWriter")


async def put_block(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    """Handle PutPublicAccessBlock. An omitted flag is false."""
    flags: dict[str, bool] = {}
    for element in parse(await read_document(call), "PublicAccessBlockConfiguration"):
        is_set = _BOOLEANS.get((element.text or "").strip().lower())
        if is_set is None or element.tag not in _FLAGS or element.tag in flags:
            raise S3Error("MalformedXML", f"Set only {', '.join(_FLAGS)}, each once, to true or false.")
        flags[element.tag] = is_set
    value = _encode(msgspec.convert(flags, PublicAccessBlock))
    await put_setting(bucket, ACCESS_BLOCK_SETTING, value, access)
    return HttpResponse()


async def get_block(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    setting = (await fetch_settings(call, bucket, access.settings)).get(ACCESS_BLOCK_SETTING)
    if setting is None or setting.is_disabled:
        raise S3Error(
            "NoSuchPublicAccessBlockConfiguration", f"Bucket {call.bucket!r} has no public access block."
        )
    check_may_see(call, "GetPublicAccessBlock")
    values = msgspec.structs.astuple(decode_access_block(setting.value))
    return document("PublicAccessBlockConfiguration", *map(leaf, _FLAGS, values, strict=False))


async def delete_block(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    await delete_setting(bucket, ACCESS_BLOCK_SETTING, access)
    return HttpResponse(204)


async def put_ownership(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    """Handle PutBucketOwnershipControls. A store has one owner, so only BucketOwnerEnforced has an effect."""
    root = parse(await read_document(call), "OwnershipControls")
    ownership = root.findtext("Rule/ObjectOwnership", "").strip()
    if ownership not in _OWNERSHIPS or len(root) != 1 or len(root[0]) != 1:
        raise S3Error(
            "MalformedXML", f"Specify one <Rule> whose <ObjectOwnership> is one of {', '.join(_OWNERSHIPS)}."
        )
    await put_setting(bucket, OWNERSHIP_SETTING, _encode(ObjectOwnership(ownership)), access)
    return HttpResponse()


async def get_ownership(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    """Handle GetBucketOwnershipControls. BucketOwnerEnforced is never reported while an ACL is in effect."""
    settings = await fetch_settings(call, bucket, access.settings)
    setting = settings.get(OWNERSHIP_SETTING)
    ownership = "" if setting is None or setting.is_disabled else decode_ownership(setting.value).ownership
    if not ownership or (ownership == OWNER_ENFORCED and has_public_acl(settings)):
        raise S3Error("OwnershipControlsNotFoundError", f"Bucket {call.bucket!r} has no ownership controls.")
    check_may_see(call, "GetBucketOwnershipControls")
    return document("OwnershipControls", tag("Rule", leaf("ObjectOwnership", ownership)))


async def delete_ownership(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    await delete_setting(bucket, OWNERSHIP_SETTING, access)
    return HttpResponse(204)


async def store_initial_ownership(call: S3Request, buckets: BucketCache, access: PublicAccess) -> None:
    """Store the ownership header of a successful CreateBucket.

    Released programs rely on the header being harmless. It is therefore ignored if its value is unknown, or
    if the gateway's credential may not store it.
    """
    ownership = call.headers.get("x-amz-object-ownership", "")
    if ownership not in _OWNERSHIPS:
        return
    value = _encode(ObjectOwnership(ownership, yields_to_acl=True))
    try:
        with suppress(InvalidRequest, PermissionDenied):
            await access.settings.change(await buckets.find(call.bucket), OWNERSHIP_SETTING, value)
    except BlockStoreError as error:
        # A client would retry after status 503, and might take BucketAlreadyOwnedByYou for a success.
        raise S3Error(
            "InvalidRequest",
            f"Bucket {call.bucket!r} was created, but storing its ownership controls failed. Use "
            f"PutBucketOwnershipControls. {error}",
        ) from None


def _encode(setting: PublicAccessBlock | ObjectOwnership) -> str:
    return msgspec.json.encode(setting).decode()
