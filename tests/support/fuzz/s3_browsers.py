"""Fuzz targets for POST forms and CORS rules."""

from __future__ import annotations

import base64

from blockstore.gateway.s3.auth.post_policy import parse_post_policy
from blockstore.gateway.s3.auth.signature import parse_form_signature
from blockstore.gateway.s3.buckets.cors_rules import (
    decode_cors_rules,
    encode_cors_rules,
    find_cors_headers,
    parse_cors_document,
    rule_element,
)
from blockstore.gateway.s3.objects.post_object import PostBody, put_headers_of
from blockstore.gateway.s3.xml_documents import tag
from blockstore.runtime.http.messages import HttpRequest

FORM = (
    b"".join(
        b'--b\r\nContent-Disposition: form-data; name="%s"\r\n\r\n%s\r\n' % pair
        for pair in (
            (b"key", b"a/${filename}"),
            (b"policy", b"e30="),
            (b"tagging", b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"),
            (b"x-amz-algorithm", b"AWS4-HMAC-SHA256"),
            (b"x-amz-credential", b"key/20130524/us-east-1/s3/aws4_request"),
            (b"x-amz-date", b"20130524T000000Z"),
            (b"x-amz-signature", b"00"),
            (b'file"; filename="c', b"data"),
        )
    )
    + b"--b--\r\n"
)
POLICY = (
    b'{"expiration": "2030-01-01T00:00:00.000Z", "conditions": [{"bucket": "b"}, '
    b'["starts-with", "$key", "\\$a"], ["content-length-range", 1, "9"],]}'
)
CORS_DOCUMENT = (
    b"<CORSConfiguration><CORSRule><ID>a</ID><AllowedOrigin>http://*.a</AllowedOrigin><AllowedMethod>GET"
    b"</AllowedMethod><AllowedHeader>*</AllowedHeader><ExposeHeader>ETag</ExposeHeader><MaxAgeSeconds>1"
    b"</MaxAgeSeconds></CORSRule></CORSConfiguration>"
)
CORS_SETTING = b'[{"origins":["http://*.a"],"methods":["GET"],"headers":["*"],"max_age_seconds":1}]'


def read_form(data: bytes) -> object:
    pieces = iter([data])

    async def read() -> bytes:
        return next(pieces, b"")

    async def read_all() -> object:
        request = HttpRequest("POST", b"/b", "", {"content-type": "multipart/form-data; boundary=b"}, False)
        request.read = read
        body = PostBody(request)
        fields = await body.read_fields()
        while await body.read_file(range(100)):
            pass
        return parse_form_signature(fields), put_headers_of(fields)

    try:
        read_all().send(None)
    except StopIteration as finished:
        return finished.value
    raise AssertionError("the reader waited although its input was ready")


def read_policy(data: bytes) -> object:
    policy = parse_post_policy(base64.b64encode(data).decode())
    policy.check({"bucket": "b", "key": "$a"}, 0)
    return policy


def read_cors_document(data: bytes) -> object:
    rules = parse_cors_document(data)
    assert decode_cors_rules(encode_cors_rules(rules)) == rules
    return tag("CORSConfiguration", *map(rule_element, rules))


def read_cors_setting(data: bytes) -> object:
    return find_cors_headers(decode_cors_rules(data.decode("latin-1")), "http://b.a", "GET", ["range"])
