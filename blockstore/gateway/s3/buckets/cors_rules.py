"""CORS rules of a bucket: validation, the stored form, and matching. This module does no I/O.

Rules only tell browsers which pages may send requests and read responses. They grant no access.

Source: Amazon S3 API Reference, "PutBucketCors" and "OPTIONS object"; the Fetch Standard, "CORS protocol".
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from typing import Final
from xml.etree.ElementTree import Element

import msgspec

from blockstore.gateway.s3.errors import S3Error
from blockstore.gateway.s3.xml_documents import leaf, parse, tag
from blockstore.ids import KiB
from blockstore.runtime.http.headers import is_token

METHODS: Final = ("GET", "PUT", "POST", "DELETE", "HEAD")
RULES_MAX: Final = 100
DOCUMENT_BYTES_MAX: Final = 64 * KiB
ID_LENGTH_MAX: Final = 255

_LISTS: Final = ("AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader")
_is_origin = re.compile(r"[!-~]+").fullmatch
_has_origin_shape = re.compile(r"([a-z*][a-z0-9+.*-]*://|[a-z]*\*)[^/?#@\\]*|null").fullmatch
_has_default_port = re.compile(r"http://.*:80|https://.*:443").fullmatch
_is_seconds = re.compile(r"[0-9]{1,10}").fullmatch


class CorsRule(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One `<CORSRule>`. The field names are those of the stored JSON."""

    origins: tuple[str, ...]
    methods: tuple[str, ...]
    headers: tuple[str, ...] = ()
    expose: tuple[str, ...] = ()
    max_age_seconds: int | None = None
    id: str | None = None


def parse_cors_document(body: bytes) -> tuple[CorsRule, ...]:
    """Parse and validate a `<CORSConfiguration>`."""
    if len(body) > DOCUMENT_BYTES_MAX:
        raise S3Error(
            "MaxMessageLengthExceeded", f"A CORS configuration can be at most {DOCUMENT_BYTES_MAX} bytes."
        )
    root = parse(body, "CORSConfiguration")
    if not 1 <= len(root) <= RULES_MAX or any(child.tag != "CORSRule" for child in root):
        raise S3Error("MalformedXML", f"A CORS configuration consists of 1 to {RULES_MAX} <CORSRule>.")
    return tuple(map(_rule_of, root))


def rule_element(rule: CorsRule) -> str:
    """Build the `<CORSRule>` element for a rule."""
    lists = zip(_LISTS, (rule.origins, rule.methods, rule.headers, rule.expose), strict=True)
    children = [("ID", rule.id), *((name, value) for name, values in lists for value in values)]
    return tag(
        "CORSRule",
        *(leaf(name, value) for name, value in children if value is not None),
        "" if rule.max_age_seconds is None else leaf("MaxAgeSeconds", rule.max_age_seconds),
    )


def encode_cors_rules(rules: Sequence[CorsRule]) -> str:
    """Return the canonical JSON text that is stored as the bucket's `cors` setting."""
    return msgspec.json.encode(rules).decode()


@lru_cache(128)
def decode_cors_rules(text: str) -> tuple[CorsRule, ...]:
    """Decode a stored setting. A value that this release does not understand has no rules."""
    try:
        return msgspec.json.decode(text, type=tuple[CorsRule, ...])
    except msgspec.DecodeError:
        return ()


def find_cors_headers(
    rules: Sequence[CorsRule], origin: str, method: str, request_headers: Sequence[str] = ()
) -> dict[str, str]:
    """Return the response headers from the first rule that allows the request, or none if no rule does."""
    for rule in rules:
        if (
            method in rule.methods
            and _matches_any(rule.origins, origin)
            and all(_matches_any(rule.headers, name) for name in request_headers)
        ):
            is_for_all = "*" in rule.origins
            headers = {
                "Access-Control-Allow-Origin": "*" if is_for_all else origin,
                "Access-Control-Allow-Credentials": "" if is_for_all else "true",
                "Access-Control-Allow-Methods": ", ".join(rule.methods),
                "Access-Control-Allow-Headers": ", ".join(request_headers),
                "Access-Control-Expose-Headers": ", ".join(rule.expose),
                "Access-Control-Max-Age": "" if rule.max_age_seconds is None else str(rule.max_age_seconds),
            }
            return {name: value for name, value in headers.items() if value}
    return {}


def _matches_any(patterns: Sequence[str], text: str) -> bool:
    """Return True if a pattern matches all of `text`, ignoring case. A pattern has at most one `*`."""
    text = text.lower()
    for pattern in patterns:
        prefix, star, suffix = pattern.lower().partition("*")
        if text == prefix + suffix or (
            star and text.startswith(prefix) and text[len(prefix) :].endswith(suffix)
        ):
            return True
    return False


def _rule_of(element: Element) -> CorsRule:
    """Validate a `<CORSRule>` element and return its rule."""
    values: dict[str, list[str]] = {name: [] for name in (*_LISTS, "MaxAgeSeconds", "ID")}
    for child in element:
        if child.tag not in values or len(child):
            raise S3Error("MalformedXML", f"<{child.tag[:64]}> is unknown or has nested elements.")
        values[child.tag].append((child.text or "").strip())
    origins, methods, headers, expose, ages, ids = map(tuple, values.values())
    if not origins or not methods:
        raise S3Error("MalformedXML", "Each <CORSRule> needs an <AllowedOrigin> and an <AllowedMethod>.")
    if len(ages) > 1 or not all(map(_is_seconds, ages)):
        raise S3Error("MalformedXML", "A rule can have one <MaxAgeSeconds>, a non-negative integer.")
    if len(ids) > 1 or any(len(text) > ID_LENGTH_MAX for text in ids):
        raise S3Error("MalformedXML", f"A rule can have one <ID> of at most {ID_LENGTH_MAX} characters.")
    for method in methods:
        if method not in METHODS:
            raise _invalid("AllowedMethod", method, f"one of {', '.join(METHODS)}")
    for origin in origins:
        if not _is_origin(origin) or origin.count("*") > 1:
            raise _invalid("AllowedOrigin", origin, "an ASCII origin with at most one wildcard")
        if not _has_origin_shape(origin.lower()) or _has_default_port(origin.lower()):  # it could never match
            raise _invalid(
                "AllowedOrigin", origin, "SCHEME://HOST[:PORT] without a path, trailing slash or default port"
            )
    for name in headers:
        if not is_token(name) or name.count("*") > 1:
            raise _invalid("AllowedHeader", name, "a header name with at most one wildcard")
    for name in expose:
        if not is_token(name) or "*" in name:
            raise _invalid("ExposeHeader", name, "a header name without a wildcard")
    return CorsRule(origins, methods, headers, expose, int(ages[0]) if ages else None, next(iter(ids), None))


def _invalid(element: str, value: str, expected: str) -> S3Error:
    return S3Error("InvalidRequest", f"{element} must be {expected}, not {value[:100]!r}.")
