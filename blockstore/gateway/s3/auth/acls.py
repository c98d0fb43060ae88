"""The canned S3 access control lists `private` and `public-read`.

Only buckets store an ACL. An object's ACL follows from its bucket, so a request can confirm it but not change
it.
"""

from __future__ import annotations

from typing import Final
from xml.etree.ElementTree import Element

from blockstore.api.store import Store
from blockstore.codec.versions import is_head
from blockstore.gateway.objects.bucket_policy import GET_OBJECT, GET_OBJECT_VERSION, PublicRead
from blockstore.gateway.objects.buckets import BucketCache, OpenBucket
from blockstore.gateway.objects.public_access import (
    ACL_SETTING,
    PUBLIC_READ_VALUE,
    PublicAccess,
    find_restriction,
    has_public_acl,
)
from blockstore.gateway.objects.reading import ObjectDownload, stat_object
from blockstore.gateway.s3.auth.access_blocks import store_initial_ownership
from blockstore.gateway.s3.auth.policies import (
    check_allows_policies,
    delete_setting,
    put_setting,
    restriction_error,
)
from blockstore.gateway.s3.auth.private_settings import fetch_settings
from blockstore.gateway.s3.body import read_document
from blockstore.gateway.s3.buckets.management import create_bucket
from blockstore.gateway.s3.errors import S3Error, not_implemented
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.snapshot_folder import locate
from blockstore.gateway.s3.versions.headers import version_headers
from blockstore.gateway.s3.xml_documents import OWNER_ID, document, leaf, owner, parse, tag
from blockstore.runtime.http.messages import HttpResponse

ACL_HEADER: Final = "x-amz-acl"

_IS_PUBLIC: Final = {"private": False, "bucket-owner-full-control": False, "public-read": True}
_ALL_USERS: Final = "http://acs.amazonaws.com/groups/global/AllUsers"
_OWNER_GRANT: Final = ("ID", OWNER_ID, "FULL_CONTROL")
_PUBLIC_GRANT: Final = ("URI", _ALL_USERS, "READ")
_GRANTEE: Final = '<Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="{}">{}</Grantee>'


async def get_bucket_acl(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    return _acl_document(has_public_acl(await fetch_settings(call, bucket, access.settings)))


async def put_bucket_acl(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    if await _read_acl(call):
        check_allows_policies(access)
        await put_setting(bucket, ACL_SETTING, PUBLIC_READ_VALUE, access)
    else:
        await delete_setting(bucket, ACL_SETTING, access)
    return HttpResponse()


async def create_bucket_with_acl(
    call: S3Request,
    store: Store,
    buckets: BucketCache,
    access: PublicAccess,
) -> HttpResponse:
    """Handle CreateBucket. A failure before the ACL is stored leaves a private bucket."""
    response = await _create_and_publish(call, store, buckets, access)
    await store_initial_ownership(call, buckets, access)
    return response


async def _create_and_publish(
    call: S3Request, store: Store, buckets: BucketCache, access: PublicAccess
) -> HttpResponse:
    if not _is_public_acl(call.headers.get(ACL_HEADER, "")):
        return await create_bucket(call, store, buckets)
    call.check_key("CreateBucket with the ACL public-read", "write", "")
    check_allows_policies(access)
    response = await create_bucket(call, store, buckets)
    await access.settings.change(await buckets.find(call.bucket), ACL_SETTING, PUBLIC_READ_VALUE)
    return response


async def get_object_acl(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    version = await stat_object(bucket, *await locate(bucket, call.name), version_id=call.version_id)
    response = _acl_document(await _fetch_is_public(call, bucket, version, access))
    response.headers |= version_headers(version.stamp)
    return response


async def put_object_acl(call: S3Request, bucket: OpenBucket, access: PublicAccess) -> HttpResponse:
    """Handle PutObjectAcl, which succeeds only if the object already has the requested ACL."""
    is_public = await _read_acl(call)
    if is_public:
        await _check_allows_public_acl(bucket, access)
    version = await stat_object(bucket, call.name, version_id=call.version_id)
    if is_public != await _fetch_is_public(call, bucket, version, access):
        raise _cannot_differ(is_public)
    return HttpResponse(200, version_headers(version.stamp))


async def _fetch_is_public(
    call: S3Request, bucket: OpenBucket, version: ObjectDownload, access: PublicAccess
) -> bool:
    if is_head(version.entry.key):
        return await access.fetch_is_object_public(bucket, call.name)
    return await access.allows(bucket, PublicRead(GET_OBJECT_VERSION, call.name))


async def check_upload_acl(acl: str, bucket: OpenBucket, name: str, access: PublicAccess) -> None:
    """Raise S3Error unless a new object called `name` can have the canned ACL.

    Many clients send `private` with every upload. As on Amazon S3, it does not override a policy, and neither
    does it override `--public`. It would override the bucket's ACL there, so in that case it is refused.
    """
    if _is_public_acl(acl):
        await _check_allows_public_acl(bucket, access)
        if not await access.allows(bucket, PublicRead(GET_OBJECT, name)):
            raise _cannot_differ(is_public=True)
    elif acl.lower() == "private" and access.allows_policies and bucket.session.name not in access.buckets:
        for lookup in (access.settings.find, access.settings.recheck):
            if not has_public_acl(await lookup(bucket)):
                return
        raise _cannot_differ(is_public=False)


async def _check_allows_public_acl(bucket: OpenBucket, access: PublicAccess) -> None:
    if find_restriction(ACL_SETTING, await access.settings.find_last_known(bucket)) is None:
        return
    if restriction := find_restriction(ACL_SETTING, await access.settings.recheck(bucket)):
        raise restriction_error(
            restriction,
            f"The {restriction} setting of bucket {bucket.session.name!r} forbids public ACLs. Omit the ACL.",
        )


def is_public_document(body: bytes) -> bool:
    """Return whether an `<AccessControlPolicy>` equals `public-read` or `private`. Refuse all others."""
    root = parse(body, "AccessControlPolicy")
    if sorted(child.tag for child in root) not in (["AccessControlList"], ["AccessControlList", "Owner"]):
        raise S3Error("MalformedACLError", "The ACL must contain one <AccessControlList>, and its <Owner>.")
    if any((element.text or "").strip() not in ("", OWNER_ID) for element in root.findall("Owner/ID")):
        raise S3Error("AccessDenied", f"The owner is always {OWNER_ID!r}.")
    grants = set(map(_grant_of, root.findall("AccessControlList/*")))
    if grants - {_PUBLIC_GRANT} != {_OWNER_GRANT}:
        raise not_implemented(
            f"this ACL. It must grant FULL_CONTROL to {OWNER_ID!r}, and may also grant READ to AllUsers"
        )
    return _PUBLIC_GRANT in grants


def _grant_of(grant: Element) -> tuple[str, str, str]:
    """Return the type of a grantee's identifier, the identifier and the permission."""
    identifiers = [child for child in grant.findall("Grantee/*") if child.tag != "DisplayName"]
    children = sorted(child.tag for child in grant)
    if grant.tag != "Grant" or children != ["Grantee", "Permission"] or len(identifiers) != 1:
        raise S3Error("MalformedACLError", "Each <Grant> must have one <Grantee> and one <Permission>.")
    return identifiers[0].tag, (identifiers[0].text or "").strip(), grant.findtext("Permission", "").strip()


async def _read_acl(call: S3Request) -> bool:
    """Return True if the header or the body of the request asks for `public-read`."""
    has_body = "transfer-encoding" in call.headers or call.headers.get("content-length", "0") != "0"
    acl, body = call.headers.get(ACL_HEADER, ""), await read_document(call) if has_body else b""
    if bool(acl) == bool(body):
        raise S3Error("InvalidRequest", f"Specify the ACL either in the header {ACL_HEADER} or in the body.")
    return _is_public_acl(acl) if acl else is_public_document(body)


def _is_public_acl(acl: str) -> bool:
    if (is_public := _IS_PUBLIC.get(acl.lower() or "private")) is None:
        raise not_implemented(f"the ACL {acl[:64]!r}. Use `private` or `public-read`")
    return is_public


def _cannot_differ(is_public: bool) -> S3Error:
    if is_public:
        return not_implemented(
            "the ACL public-read on an object that is not public already. Make its prefix public with a "
            "bucket policy, or its bucket with `s3 serve --public`"
        )
    return not_implemented(
        "the ACL private on an object that its bucket makes public. Omit the ACL, or change the bucket's "
        "public access"
    )


def _acl_document(is_public: bool) -> HttpResponse:
    grants = [_grant("CanonicalUser", leaf("ID", OWNER_ID) + leaf("DisplayName", OWNER_ID), "FULL_CONTROL")]
    if is_public:
        grants.insert(0, _grant("Group", leaf("URI", _ALL_USERS), "READ"))
    return document("AccessControlPolicy", owner(), tag("AccessControlList", *grants))


def _grant(grantee_type: str, grantee: str, permission: str) -> str:
    return tag("Grant", _GRANTEE.format(grantee_type, grantee), leaf("Permission", permission))
