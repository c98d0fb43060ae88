"""Server-side encryption with `AES256`, which stands for the encryption of the store's disks.

The gateway encrypts nothing, and relies on the operator's `--encrypted-disks`. Disk encryption covers every
object, so `AES256` is the default of every bucket and cannot be turned off, as in Amazon S3. Nothing is
stored, because a stored claim would follow an object into a mirror or a restore on unencrypted disks.

SSE-C and KMS promise that data is unreadable without a particular key, so they are always refused.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from xml.etree.ElementTree import Element

from blockstore.gateway.objects.buckets import BucketCache
from blockstore.gateway.s3.body import read_document
from blockstore.gateway.s3.errors import S3Error, not_implemented
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.xml_documents import document, leaf, parse, tag
from blockstore.runtime.http.messages import HttpResponse

ENCRYPTION_HEADER: Final = "x-amz-server-side-encryption"
AES256: Final = "AES256"

_ROOT: Final = "ServerSideEncryptionConfiguration"
_DEFAULT: Final = "ApplyServerSideEncryptionByDefault"
_ALGORITHM_PATH: Final = f"Rule/{_DEFAULT}/SSEAlgorithm"
_ACCEPTED_VALUES: Final = {
    _ALGORITHM_PATH: (AES256,),
    f"Rule/{_DEFAULT}/KMSMasterKeyID": ("",),
    "Rule/BucketKeyEnabled": ("false", "true"),  # It affects only KMS.
    "Rule/BlockedEncryptionTypes": ("",),
    "Rule/BlockedEncryptionTypes/EncryptionType": ("SSE-C",),
}


def check_encryption(algorithm: str, *, has_encrypted_disks: bool) -> None:
    """Raise S3Error unless the gateway may confirm encryption with `algorithm`."""
    if algorithm != AES256:
        raise not_implemented(f"server-side encryption with {algorithm[:64]!r}")
    if not has_encrypted_disks:
        raise S3Error(
            "NotImplemented",
            "This gateway does not encrypt objects. If all disks of the store are encrypted, start it with "
            f"--encrypted-disks to accept {AES256}.",
        )


async def get_encryption(call: S3Request, buckets: BucketCache, *, has_encrypted_disks: bool) -> HttpResponse:
    """Handle GetBucketEncryption."""
    await buckets.find(call.bucket)
    if not has_encrypted_disks:
        raise S3Error(
            "ServerSideEncryptionConfigurationNotFoundError",
            "The bucket has no encryption configuration, because the gateway runs without --encrypted-disks.",
        )
    default = tag(_DEFAULT, leaf("SSEAlgorithm", AES256))
    return document(_ROOT, tag("Rule", default, leaf("BucketKeyEnabled", False)))


async def put_encryption(call: S3Request, buckets: BucketCache, *, has_encrypted_disks: bool) -> HttpResponse:
    """Handle PutBucketEncryption, which accepts only the configuration that is already in effect."""
    check_encryption(AES256, has_encrypted_disks=has_encrypted_disks)
    root = parse(await read_document(call), _ROOT)
    if len(root) != 1 or len(root.findall(_ALGORITHM_PATH)) != 1:
        raise S3Error("MalformedXML", "An encryption configuration needs one <Rule> with one <SSEAlgorithm>.")
    for path, value in _walk_values(root):
        if value not in _ACCEPTED_VALUES.get(path, ()):
            raise not_implemented(f"{value[:64]!r} as {path[:128]} in an encryption configuration")
    await buckets.find(call.bucket)
    return HttpResponse()


def _walk_values(element: Element, parent_path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the path and text of each descendant that has text or has no children."""
    for child in element:
        path, text = parent_path + child.tag, (child.text or "").strip()
        if text or not len(child):
            yield path, text
        yield from _walk_values(child, f"{path}/")
