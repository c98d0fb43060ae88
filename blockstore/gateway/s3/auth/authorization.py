"""Authorization of S3 requests. This module does no I/O.

A request needs access to its object, to the prefix of its listing, or else to the whole bucket. A new bucket
operation is therefore refused to keys that are restricted to a prefix, unless it is listed here.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Final

from blockstore.gateway.objects import bucket_policy
from blockstore.gateway.objects.bucket_policy import PublicRead
from blockstore.gateway.objects.permissions import find_refusal, strip_snapshot
from blockstore.gateway.s3.allow_list import check_allow_list
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.objects.copying import source_of
from blockstore.gateway.s3.objects.headers import reject_unsupported_features
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.routing import S3Operation
from blockstore.gateway.s3.snapshot_folder import FOLDER, check_may_change

UPLOADS_WITH_ACL: Final = (S3Operation.PUT_OBJECT, S3Operation.COPY_OBJECT, S3Operation.BEGIN_UPLOAD)
"""The operations whose `x-amz-acl` header the service passes to `check_upload_acl`."""

_WITH_ACL: Final = (
    *UPLOADS_WITH_ACL,
    S3Operation.CREATE_BUCKET,
    S3Operation.PUT_BUCKET_ACL,
    S3Operation.PUT_OBJECT_ACL,
)
_POLICY_ACTIONS: Final = {
    S3Operation.GET_OBJECT: bucket_policy.GET_OBJECT,
    S3Operation.HEAD_BUCKET: bucket_policy.LIST_BUCKET,
    S3Operation.LIST_OBJECTS: bucket_policy.LIST_BUCKET,
    S3Operation.LIST_OBJECTS_2: bucket_policy.LIST_BUCKET,
    S3Operation.LIST_VERSIONS: bucket_policy.LIST_BUCKET_VERSIONS,
    S3Operation.GET_BUCKET_LOCATION: bucket_policy.GET_BUCKET_LOCATION,
}
"""The only operations that a policy or a bucket's ACL can allow."""
_COPIES: Final = (S3Operation.COPY_OBJECT, S3Operation.COPY_PART)
_LISTINGS: Final = (
    S3Operation.LIST_OBJECTS,
    S3Operation.LIST_OBJECTS_2,
    S3Operation.LIST_VERSIONS,
    S3Operation.LIST_UPLOADS,
)
_FOR_ANY_PREFIX: Final = (
    S3Operation.LIST_BUCKETS,
    S3Operation.HEAD_BUCKET,
    S3Operation.GET_BUCKET_LOCATION,  # This response and the next three reveal no names.
    S3Operation.GET_BUCKET_VERSIONING,
    S3Operation.GET_BUCKET_ENCRYPTION,
    S3Operation.GET_OBJECT_LOCK,
    S3Operation.CREATE_BUCKET,  # Clients send it before uploads. The handler checks before it creates.
    S3Operation.DELETE_OBJECTS,  # The handler checks each name in the body.
    S3Operation.LISTEN,  # The handler checks the name of each change.
)


@dataclass(frozen=True, slots=True)
class PolicyQuestion:
    """A read that the request's key does not allow. `refusal` stands unless the bucket makes it public."""

    bucket: str
    read: PublicRead | None  # None if no policy can allow it.
    refusal: S3Error
    is_public_if_unversioned: bool = False  # `--public` allows it if every version is a current object.


def check_allowed(
    operation: S3Operation, call: S3Request, public: Collection[str], *, allows_policies: bool = False
) -> PolicyQuestion | None:
    """Raise S3Error unless the key may perform the operation and all requested features are supported.

    With `allows_policies`, a refusal that a bucket's policy or ACL could overturn is returned instead, and
    so is one that depends on the versioning of a public bucket. The caller must
    then pass it to `check_policy`.
    """
    question = None
    for needed, bucket, name, version_id in _needs(operation, call):
        try:
            check_permission(call, needed, bucket, name, public if version_id is None else ())
        except S3Error as refusal:
            is_public = bucket in public and not (name or "").startswith(FOLDER)
            is_public &= needed.role == "anybody" or needed is S3Operation.LIST_VERSIONS
            read = None
            if allows_policies and needed in _POLICY_ACTIONS:
                read = _public_read(needed, call, name or "", version_id)
            elif not is_public:
                raise
            question = PolicyQuestion(bucket, read, refusal, is_public)
    if operation.changes:
        check_may_change(call.name)
        reject_unsupported_features(call.headers, checks_acl=operation in _WITH_ACL)
        check_allow_list(operation.api_name, call)
    return question


def find_public_bucket(operation: S3Operation, call: S3Request, public: Collection[str]) -> str | None:
    """Return the bucket of `--public` that an allowed request reads without a key that covers the read."""
    for needed, bucket, name, _ in _needs(operation, call):
        if bucket in public:
            try:
                check_permission(call, needed, bucket, name)
            except S3Error:
                return bucket
    return None


def check_permission(
    call: S3Request, operation: S3Operation, bucket: str, name: str | None, public: Collection[str] = ()
) -> None:
    """Raise AccessDenied unless the request's key, or `--public`, allows the operation on `name`.

    `name` is an S3 key or the prefix of a listing. See `find_refusal` for the meaning of "" and None.
    """
    if name is not None and name.startswith(FOLDER):
        # Data deleted from a public bucket must not stay public, so its snapshots require a key.
        name = None if _lists_only_snapshots(operation, call) else strip_snapshot(name)
    elif operation.role == "anybody" and bucket in public:
        return
    if refusal := find_refusal(call.key, operation.api_name, operation.role, bucket, name):
        raise S3Error("AccessDenied", refusal)


def _lists_only_snapshots(operation: S3Operation, call: S3Request) -> bool:
    """Return True for a listing of the snapshots themselves, which shows a key for a prefix their times."""
    is_listing = operation in (S3Operation.LIST_OBJECTS, S3Operation.LIST_OBJECTS_2)
    return is_listing and (call.query.get("prefix"), call.query.get("delimiter")) == (FOLDER, "/")


def _needs(
    operation: S3Operation, call: S3Request
) -> Iterator[tuple[S3Operation, str, str | None, int | None]]:
    """Yield each operation, bucket, name and version ID that the request needs. At most one is a read."""
    yield operation, call.bucket, call.name or _scope_in_bucket(operation, call), call.version_id
    if operation in _COPIES:
        yield S3Operation.GET_OBJECT, *source_of(call)


def _public_read(operation: S3Operation, call: S3Request, name: str, version_id: int | None) -> PublicRead:
    if operation is S3Operation.GET_OBJECT and version_id is not None:
        return PublicRead(bucket_policy.GET_OBJECT_VERSION, name)
    delimiter = call.query.get("delimiter", "") if operation in _LISTINGS else ""
    return PublicRead(_POLICY_ACTIONS[operation], name, delimiter)


def _scope_in_bucket(operation: S3Operation, call: S3Request) -> str | None:
    """Return the prefix of all names that a request without an object name can reach."""
    if operation in _LISTINGS:
        return call.query.get("prefix", "")
    return None if operation in _FOR_ANY_PREFIX else ""
