"""Server-side encryption with `AES256`, which stands for the encryption of the store's disks.

The gateway encrypts nothing. All nodes have a disk key, or the operator has passed `--encrypted-disks`.
Both cover every object, so `AES256` is the default of every bucket and cannot be turned off, as in Amazon S3.
Nothing is stored, because a stored claim would follow an object into a mirror or a restore on plain disks.

SSE-C and KMS promise that data is unreadable without a particular key, so they are always refused.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final
from xml.etree.ElementTree import Element

import trio

from blockstore.api.internal import resources_of
from blockstore.api.store import Store
from blockstore.errors import BlockStoreError
from blockstore.gateway.objects.access_keys import FETCH_SECONDS
from blockstore.gateway.objects.buckets import BucketCache
from blockstore.gateway.s3.body import read_document
from blockstore.gateway.s3.errors import S3Error, not_implemented
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.xml_documents import document, leaf, parse, tag
from blockstore.runtime.http.messages import HttpResponse

ENCRYPTION_HEADER: Final = "x-amz-server-side-encryption"
AES256: Final = "AES256"
VIEW_SECONDS: Final = 1.0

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


class DiskEncryption:
    """Whether all disks are encrypted. That can change while the gateway runs, when nodes join or leave."""

    def __init__(self, store: Store, *, is_declared: bool) -> None:
        self._store, self._is_declared = store, is_declared
        self._refresh_at = -math.inf

    async def holds(self) -> bool:
        """Answer from a view that is at most `VIEW_SECONDS` old. Raises `Unavailable`."""
        if self._is_declared:
            return True
        cluster = resources_of(self._store).cluster
        if (now := trio.current_time()) >= self._refresh_at:
            await cluster.fetch_view("", cluster.caller.now() + FETCH_SECONDS)
            self._refresh_at = now + VIEW_SECONDS
        return cluster.is_encrypted

    async def may_report(self) -> bool:
        """Answer for a request that did not ask. This sends nothing for a plain store, and never fails."""
        if not self._is_declared and not resources_of(self._store).cluster.is_encrypted:
            return False
        try:
            return await self.holds()
        except BlockStoreError:
            return False


async def check_encryption(algorithm: str, disks: DiskEncryption) -> None:
    """Raise S3Error unless the gateway may confirm encryption with `algorithm`."""
    if algorithm != AES256:
        raise not_implemented(f"server-side encryption with {algorithm[:64]!r}")
    if not await disks.holds():
        raise S3Error(
            "NotImplemented",
            "Not every node of the store has a disk key. If all disks are encrypted in another way, start "
            f"the gateway with --encrypted-disks to accept {AES256}.",
        )


async def get_encryption(call: S3Request, buckets: BucketCache, disks: DiskEncryption) -> HttpResponse:
    """Handle GetBucketEncryption."""
    await buckets.find(call.bucket)
    if not await disks.holds():
        raise S3Error(
            "ServerSideEncryptionConfigurationNotFoundError",
            "The bucket has no encryption configuration, because not all disks are known to be encrypted.",
        )
    default = tag(_DEFAULT, leaf("SSEAlgorithm", AES256))
    return document(_ROOT, tag("Rule", default, leaf("BucketKeyEnabled", False)))


async def put_encryption(call: S3Request, buckets: BucketCache, disks: DiskEncryption) -> HttpResponse:
    """Handle PutBucketEncryption, which accepts only the configuration that is already in effect."""
    await check_encryption(AES256, disks)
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
