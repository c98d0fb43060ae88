"""Generator of the operation tables in docs/reference/s3.md.

`S3Operation` says which operations are implemented and which role each needs. All other operations of
botocore's service model are listed as unsupported. Run this script after changing `S3Operation` or `NOTES`.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from blockstore.gateway.s3.routing import S3Operation

PAGE: Final = Path(__file__).parent / "reference" / "s3.md"

ALIASES: Final = {
    "HeadObject": "GetObject",
    "GetBucketLifecycle": "GetBucketLifecycleConfiguration",
    "GetBucketNotification": "GetBucketNotificationConfiguration",
    "PutBucketNotification": "PutBucketNotificationConfiguration",
    "PutBucketLifecycle": "PutBucketLifecycleConfiguration",
}
"""Operations of the service model that the gateway handles as another one."""

_ABSENT: Final = "Always reports that no configuration exists."
_NOTHING_TO_DELETE: Final = "Succeeds, because no such configuration exists."
_SEE_BLOCKS: Final = "See [Blocking public access](../guides/s3-access.md#blocking-public-access)."
NOTES: Final = {
    "CopyObject": "Within a bucket, the copy shares the source's data.",
    "CreateBucket": "Uses the default storage policy. Tags, ownership and Object Lock follow separately.",
    "DeleteBucket": "The bucket must have no objects, versions, delete markers or snapshots.",
    "DeleteBucketEncryption": "Succeeds and changes nothing.",
    "DeleteBucketLifecycle": "Removes all expiry rules of the bucket.",
    "DeleteBucketReplication": _NOTHING_TO_DELETE,
    "DeleteBucketWebsite": _NOTHING_TO_DELETE,
    "DeleteObject": "Atomic. In a versioned bucket, a version ID needs `write`.",
    "DeleteObjects": "Accepts up to 1,000 keys. In a versioned bucket, a version ID needs `write`.",
    "GetBucketAccelerateConfiguration": "Always empty.",
    "GetBucketLogging": "Always empty.",
    "PutBucketNotificationConfiguration": "Names [webhooks](../guides/changes.md) by ARN.",
    "ListenBucketNotification": "MinIO's extension. Reports no reads.",
    "GetBucketRequestPayment": "Always reports that the owner pays.",
    "GetBucketAcl": "Reports `private` or `public-read`.",
    "GetBucketCors": "Existing rules need a key. See [Browser uploads](../guides/s3-browsers.md).",
    "GetBucketPolicy": "An existing policy needs a key.",
    "GetBucketTagging": "Existing tags need a key.",
    "GetObjectTagging": "Existing tags need a key.",
    "GetBucketEncryption": "Reports AES256 if all disks are encrypted, and otherwise no configuration.",
    "PutBucketEncryption": "Accepts only AES256. See [Server-side encryption](#server-side-encryption).",
    "GetBucketLifecycleConfiguration": "Existing rules need a key.",
    "PutBucketLifecycleConfiguration": "Replaces all expiry rules. See [Lifecycle rules](#lifecycle-rules).",
    "GetBucketLocation": "Always empty, which means `us-east-1`.",
    "GetBucketOwnershipControls": "An existing configuration needs a key.",
    "PutBucketOwnershipControls": _SEE_BLOCKS,
    "GetBucketPolicyStatus": "Reports whether this gateway serves any part of the bucket without a key.",
    "GetBucketReplication": _ABSENT,
    "PutBucketTagging": "Replaces all tags. A bucket can have 50 tags, of up to 48 KiB in total.",
    "PutBucketVersioning": "MFA delete is refused. See [Versions](#versions).",
    "GetBucketWebsite": _ABSENT,
    "GetObject": "Supports one range or one `partNumber` per request.",
    "GetObjectAcl": "Reports `public-read` if the object is public, and otherwise `private`.",
    "GetObjectLockConfiguration": "An existing configuration needs a key.",
    "PutObjectLockConfiguration": "Versioning must be enabled. See [Object Lock](#object-lock).",
    "PutObjectRetention": "Bypassing GOVERNANCE needs `write`.",
    "PutObjectLegalHold": "Releasing a hold needs `write`.",
    "GetObjectAttributes": "Lists up to 1,000 parts per page. A policy or ACL does not make it public.",
    "PutObjectTagging": "Replaces all tags. Keeps the ETag and the modification time, and copies no data.",
    "GetPublicAccessBlock": "An existing configuration needs a key.",
    "PutPublicAccessBlock": _SEE_BLOCKS,
    "HeadBucket": "Reports the region `us-east-1`.",
    "ListBuckets": "Pages with `max-buckets`.",
    "ListMultipartUploads": "Sorted by key, and then by the time at which the upload began.",
    "ListObjectVersions": "In an unversioned bucket or a snapshot, each object is the version `null`.",
    "ListObjects": "Up to 1,000 keys per page. Later pages can include changes made since the first one.",
    "ListObjectsV2": "Pages like `ListObjects`.",
    "PutBucketAcl": "Accepts [`private` and `public-read`](../guides/s3-access.md#acls).",
    "PutBucketPolicy": "Accepts policies for [anonymous reads](../guides/s3-access.md#bucket-policies).",
    "PutObjectAcl": "Accepts only the ACL that the object already has.",
    "PutObject": "Atomic.",
}

REFUSED_FEATURES: Final = {
    "Encryption with SSE-C or KMS": (
        "Encryption",
        "Encrypt in the client, or [encrypt the disks](../operating/encryption.md).",
    ),
}
"""For each feature, a pattern for the names of its operations, and the alternative."""

_GENERATED: Final = re.compile(r"(<!-- begin (\w+): [^\n]*-->\n)(.*?)(<!-- end \2 -->)", re.DOTALL)


def implemented_roles() -> dict[str, str]:
    """Return the role that each implemented operation needs, by the operation's name."""
    roles = {operation.api_name: operation.role for operation in S3Operation}
    return roles | {alias: roles[name] for alias, name in ALIASES.items()}


def render(page: str, model_names: Iterable[str] = ()) -> str:
    """Return the page with current tables.

    Operations that the page already lists are kept, so the result does not depend on botocore's version
    unless the caller passes `model_names`.
    """
    roles = implemented_roles()
    listed = re.findall(r"`((?:[A-Z][a-z0-9]*){2,})`", "".join(part[2] for part in _GENERATED.findall(page)))
    unsupported = sorted({*listed, *model_names} - roles.keys())
    tables = {"supported": _supported_table(roles), "unsupported": _unsupported_table(unsupported)}
    return _GENERATED.sub(lambda match: f"{match[1]}\n{tables[match[2]]}\n\n{match[4]}", page)


def _supported_table(roles: dict[str, str]) -> str:
    rows = ["| Operation | Role | Notes |", "| --- | --- | --- |"]
    for name, role in sorted(roles.items()):
        note = NOTES.get(ALIASES.get(name, name), "")
        rows.append(f"| `{name}` | {role.replace('anybody', 'public')} | {note} |")
    return "\n".join(rows)


def _unsupported_table(names: list[str]) -> str:
    rows = ["| Refused feature | Operations | Alternative |", "| --- | --- | --- |"]
    for feature, (pattern, alternative) in REFUSED_FEATURES.items():
        matching = [name for name in names if re.search(pattern, name)]
        names = [name for name in names if name not in matching]
        rows.append(f"| {feature} | {_enumerate(matching)} | {alternative} |")
    others = textwrap.fill(f"The other unsupported operations are {_enumerate(names)}.", 120)
    return "\n".join([*rows, "", others])


def _enumerate(names: list[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


if __name__ == "__main__":
    import botocore.session

    model = botocore.session.get_session().get_service_model("s3")
    PAGE.write_text(render(PAGE.read_text(), model.operation_names))
