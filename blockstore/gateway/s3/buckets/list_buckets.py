"""The S3 operation ListBuckets.

A continuation token encodes the name of the last bucket of its page, so any gateway can continue a listing.
"""

from __future__ import annotations

from typing import Final

from blockstore.api.store import Store
from blockstore.gateway.s3.buckets.list_objects import name_in_token, token_of
from blockstore.gateway.s3.buckets.management import REGION
from blockstore.gateway.s3.errors import DOMAIN_HINT, S3Error
from blockstore.gateway.s3.request import S3Request
from blockstore.gateway.s3.xml_documents import document, iso_date, leaf, owner, tag
from blockstore.runtime.http.messages import HttpResponse

PAGE_BUCKETS_MAX: Final = 10_000

_OBJECT_LISTING_PARAMETERS: Final = ("delimiter", "encoding-type", "marker", "max-keys")


async def list_buckets(call: S3Request, store: Store) -> HttpResponse:
    """List the buckets that the key may use. Without `max-buckets`, one page holds all of them."""
    assert call.key is not None
    query, allowed = call.query, call.key.buckets
    if not query.keys().isdisjoint(_OBJECT_LISTING_PARAMETERS):  # a client would see an empty bucket
        raise S3Error(
            "InvalidRequest",
            f"The request lists objects, but its path contains no bucket name. {DOMAIN_HINT}",
        )
    n_max = call.number("max-buckets", 0) if query.get("max-buckets") else None
    if n_max is not None and not 1 <= n_max <= PAGE_BUCKETS_MAX:
        raise S3Error("InvalidArgument", f"max-buckets must be between 1 and {PAGE_BUCKETS_MAX}.")
    prefix, after = query.get("prefix", ""), name_in_token(query.get("continuation-token", ""))
    views = await store.buckets() if query.get("bucket-region", "") in ("", REGION) else []
    rest = [
        view
        for view in views
        if view.name.startswith(prefix)
        and view.name.encode() > after
        and (not allowed or view.name in allowed)
        and view.name not in call.key.trees
    ]
    page, region = rest[:n_max], leaf("BucketRegion", REGION)
    entries = (
        tag("Bucket", leaf("Name", view.name), leaf("CreationDate", iso_date(int(view.created))), region)
        for view in page
    )
    elements = [owner(), tag("Buckets", *entries)]
    if len(page) < len(rest):
        elements.append(leaf("ContinuationToken", token_of(page[-1].name.encode())))
    if prefix:
        elements.append(leaf("Prefix", prefix))
    return document("ListAllMyBucketsResult", *elements)
