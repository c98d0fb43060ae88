"""CORS for buckets: the configuration operations, preflight requests, and headers on other responses.

Every response carries `Vary: Origin`, even if the request had no `Origin` or the bucket has no rules.
Otherwise a cache could answer a script's request with the response to an `<img>`, which lacks CORS headers.
The header is constant, so only requests with an `Origin` look up the bucket's rules.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from blockstore.errors import BlockStoreError, NotFound
from blockstore.gateway.objects.bucket_settings import BucketSetting, BucketSettingsCache
from blockstore.gateway.objects.buckets import BucketCache, OpenBucket
from blockstore.gateway.s3.auth.private_settings import check_may_see, fetch_settings
from blockstore.gateway.s3.body import read_document
from blockstore.gateway.s3.buckets.cors_rules import (
    CorsRule,
    decode_cors_rules,
    encode_cors_rules,
    find_cors_headers,
    parse_cors_document,
    rule_element,
)
from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.request import S3Request, parse_s3_request
from blockstore.gateway.s3.xml_documents import document
from blockstore.runtime.http.messages import HttpRequest, HttpResponse

SETTING: Final = "cors"
REQUEST_HEADERS_MAX: Final = 200
"""Bounds the matching that one unsigned request can cause."""
WITHOUT_ORIGIN: Final[Mapping[str, str]] = {"Vary": "Origin"}
"""The headers for the response to a request that has no `Origin`."""

_VARY: Final = {"Vary": "Origin, Access-Control-Request-Headers, Access-Control-Request-Method"}
_REQUEST_METHOD: Final = "access-control-request-method"


class BucketCors:
    """The CORS handlers of one gateway process."""

    def __init__(self, buckets: BucketCache, settings: BucketSettingsCache, domains: Sequence[str]) -> None:
        self._buckets, self._settings, self._domains = buckets, settings, domains

    async def get(self, call: S3Request, bucket: OpenBucket) -> HttpResponse:
        """Handle GetBucketCors."""
        rules = _rules_in(await fetch_settings(call, bucket, self._settings))
        if not rules:
            raise S3Error("NoSuchCORSConfiguration", "The bucket has no CORS configuration.")
        check_may_see(call, "GetBucketCors")
        return document("CORSConfiguration", *map(rule_element, rules))

    async def put(self, call: S3Request, bucket: OpenBucket) -> HttpResponse:
        """Handle PutBucketCors, which replaces all rules."""
        rules = parse_cors_document(await read_document(call))
        await self._settings.change(bucket, SETTING, encode_cors_rules(rules))
        return HttpResponse()

    async def delete(self, call: S3Request, bucket: OpenBucket) -> HttpResponse:
        """Handle DeleteBucketCors."""
        await self._settings.change(bucket, SETTING, None)
        return HttpResponse(204)

    async def answer_preflight(self, call: S3Request) -> HttpResponse:
        """Handle OPTIONS. Browsers never sign it, so a signature in the URL is not checked."""
        origin, method = call.headers.get("origin"), call.headers.get(_REQUEST_METHOD)
        if not origin or not method:
            raise S3Error(
                "BadRequest", "A preflight request needs Origin and Access-Control-Request-Method headers."
            )
        names = call.headers.get("access-control-request-headers", "").lower().replace(",", " ").split()
        if len(names) > REQUEST_HEADERS_MAX:
            raise S3Error(
                "BadRequest", f"A preflight request can name at most {REQUEST_HEADERS_MAX} headers."
            )
        if headers := await self._fetch_allowed(call.bucket, origin, method, names):
            return HttpResponse(200, headers)
        raise S3Error(
            "AccessForbidden",
            "No CORS rule of the bucket allows this origin, method and headers. Add one with PutBucketCors.",
        )

    async def fetch_response_headers(self, request: HttpRequest) -> Mapping[str, str]:
        """Return the CORS headers for any response to a request that has an `Origin`.

        If the rules are unavailable, the request still runs, but the page cannot read the response.
        """
        if request.method == "OPTIONS":
            return _VARY
        origin, method = request.headers["origin"], request.headers.get(_REQUEST_METHOD, request.method)
        try:
            bucket_name = parse_s3_request(request, self._domains).bucket
            return _VARY | await self._fetch_allowed(bucket_name, origin, method, ())
        except S3Error, BlockStoreError:
            return _VARY

    async def _fetch_allowed(
        self, bucket_name: str, origin: str, method: str, names: Sequence[str]
    ) -> dict[str, str]:
        """Return the headers that allow a request, or none. A missing bucket is like one without rules."""

        async def match(bucket: OpenBucket) -> dict[str, str]:
            for look_up in (self._settings.find, self._settings.recheck):
                if headers := find_cors_headers(_rules_in(await look_up(bucket)), origin, method, names):
                    return headers
            return {}

        if not bucket_name:
            return {}
        try:
            return await self._buckets.use(bucket_name, match, is_repeatable=True, is_anonymous=True)
        except NotFound:
            return {}


def _rules_in(settings: Mapping[str, BucketSetting]) -> tuple[CorsRule, ...]:
    setting = settings.get(SETTING)
    return () if setting is None or setting.is_disabled else decode_cors_rules(setting.value)
