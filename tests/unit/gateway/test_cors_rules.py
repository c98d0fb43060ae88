"""Validation and matching of CORS rules."""

from __future__ import annotations

import pytest

from blockstore.gateway.s3.buckets.cors_rules import (
    CorsRule,
    decode_cors_rules,
    encode_cors_rules,
    find_cors_headers,
    parse_cors_document,
)
from blockstore.gateway.s3.errors import S3Error

ORIGIN, METHOD = "<AllowedOrigin>*</AllowedOrigin>", "<AllowedMethod>GET</AllowedMethod>"


def parsed(*rules):
    text = "".join(f"<CORSRule>{rule}</CORSRule>" for rule in rules)
    return parse_cors_document(f"<CORSConfiguration>{text}</CORSConfiguration>".encode())


@pytest.mark.parametrize(
    ("pattern", "allowed", "refused"),
    [
        ("https://A.test", "https://a.test", "https://a.test.other.test"),
        ("https://a.test", "https://a.test", "https://a.test:8443"),
        ("https://*.a.test", "https://x.y.a.test", "https://xa.test"),
        ("https://*.a.test", "https://x.a.test", "http://x.a.test"),
        ("http://localhost:*", "http://localhost:3000", "http://localhost.other.test"),
        ("https://a.*.a.test", "https://a.b.a.test", "https://a.a.test"),
    ],
)
def test_origin_must_match_entirely(pattern, allowed, refused):
    rules = [CorsRule((pattern,), ("GET",))]
    assert find_cors_headers(rules, allowed, "GET")["Access-Control-Allow-Origin"] == allowed
    assert find_cors_headers(rules, refused, "GET") == {}


def test_first_rule_that_allows_everything_applies():
    rules = [CorsRule(("*",), ("GET",), names, (), age) for age, names in enumerate([("a",), ("*",)])]
    assert find_cors_headers(rules, "o", "GET", ["a"])["Access-Control-Max-Age"] == "0"
    assert find_cors_headers(rules, "o", "GET", ["a", "b"])["Access-Control-Max-Age"] == "1"


@pytest.mark.parametrize(
    ("rules", "code"),
    [
        ([ORIGIN + METHOD] * 101, "MalformedXML"),
        ([ORIGIN], "MalformedXML"),
        ([METHOD], "MalformedXML"),
        *(
            ([f"{ORIGIN}{METHOD}<{name}>{text}</{name}>"], code)
            for name, text, code in (
                ("Other", "", "MalformedXML"),
                ("AllowedOrigin", "a<b/>", "MalformedXML"),
                ("MaxAgeSeconds", "-1", "MalformedXML"),
                ("ID", "a" * 256, "MalformedXML"),
                ("AllowedMethod", "OPTIONS", "InvalidRequest"),
                ("AllowedOrigin", "*.*", "InvalidRequest"),
                ("AllowedOrigin", "http://a.test/", "InvalidRequest"),
                ("AllowedOrigin", "https://a.test/*", "InvalidRequest"),
                ("AllowedOrigin", "*.a.test/app", "InvalidRequest"),
                ("AllowedOrigin", "https://a.test:443", "InvalidRequest"),
                ("AllowedOrigin", "a.test", "InvalidRequest"),
                ("AllowedHeader", "*-*", "InvalidRequest"),
                ("ExposeHeader", "*", "InvalidRequest"),
                ("ExposeHeader", "a\nb", "InvalidRequest"),
                ("AllowedOrigin", "a" * 65_536, "MaxMessageLengthExceeded"),
            )
        ),
    ],
)
def test_invalid_configuration_is_refused(rules, code):
    with pytest.raises(S3Error) as caught:
        parsed(*rules)
    assert caught.value.code == code


def test_stored_form_is_pinned():
    optional = "<ID>i</ID><AllowedHeader>h</AllowedHeader><ExposeHeader>e</ExposeHeader>"
    rules = parsed(f"{ORIGIN}{METHOD}{optional}<MaxAgeSeconds>1</MaxAgeSeconds>")
    text = '[{"origins":["*"],"methods":["GET"],"headers":["h"],"expose":["e"],"max_age_seconds":1,"id":"i"}]'
    assert (encode_cors_rules(rules), decode_cors_rules(text)) == (text, rules)
    assert decode_cors_rules(text.replace('"id"', '"unknown"')) == ()


@pytest.mark.parametrize("origin", ["*.a.test", "http*://A.test", "http://[::1]:443", "app://a", "null"])
def test_origin_that_can_match_is_accepted(origin):
    rule = f"<CORSRule><AllowedOrigin>{origin}</AllowedOrigin>{METHOD}</CORSRule>"
    assert parse_cors_document(f"<CORSConfiguration>{rule}</CORSConfiguration>".encode())[0].origins == (
        origin,
    )
