"""Parsing and evaluation of the policies of POST forms."""

from __future__ import annotations

import base64

import pytest

from blockstore.gateway.s3.auth.post_policy import parse_post_policy
from blockstore.gateway.s3.errors import S3Error

EXPIRATION = '"expiration": "1970-01-01T00:01:40.000Z"'


def parsed(text):
    return parse_post_policy(base64.encodebytes(text.encode()).decode())


def policy(conditions):
    return parsed(f'{{{EXPIRATION}, "conditions": [{conditions}]}}')


@pytest.mark.parametrize(
    ("conditions", "allowed", "refused"),
    [
        ('{"Key": "a"}', {"key": "a"}, {"key": "ab"}),
        ('["EQ", "$KEY", "a"]', {"key": "a"}, {"key": "A"}),
        ('["starts-with", "$key", "a/"]', {"key": "a/b"}, {"key": "b/a/"}),
        ('["starts-with", "$key", "a"], ["starts-with", "$key", "ab"]', {"key": "ab"}, {"key": "ac"}),
        ('["starts-with", "$acl", ""]', {}, {"key": "a"}),
        ('{"acl": "private"}', {"acl": "private"}, {}),
        ("", {"policy": "", "x-amz-signature": "", "x-ignore-a": ""}, {"bucket": "b"}),
        (r'{"key": "\$,] \\$"},', {"key": r"$,] \$"}, {"key": "$] $"}),
        (
            '["starts-with", "$Content-Type", "image/"]',
            {"content-type": "image/png, image/gif"},
            {"content-type": "image/png,text/html"},
        ),
    ],
)
def test_conditions(conditions, allowed, refused):
    policy(conditions).check(allowed, 100)
    for fields, now in ((refused, 100), (allowed, 100.5)):
        with pytest.raises(S3Error) as caught:
            policy(conditions).check(fields, now)
        assert caught.value.code == "AccessDenied"


def test_every_size_range_applies():
    assert policy('["content-length-range", 2, 9], ["content-length-range", "0", "5"]').sizes == range(2, 6)


@pytest.mark.parametrize(
    "text",
    [
        "[]",
        pytest.param("[" * 15_000, id="deep"),
        f"{{{EXPIRATION}}}",
        f'{{{EXPIRATION}, "conditions": [], "other": 1}}',
        '{"conditions": []}',
        '{"expiration": "2030-01-01T00:00:00", "conditions": []}',
        '{"expiration": "2030-13-01T00:00:00Z", "conditions": []}',
        *(
            f'{{{EXPIRATION}, "conditions": [{condition}]}}'
            for condition in (
                "{}",
                '{"a": 1}',
                '{"a": "1", "a": "2"}',
                '["ends-with", "$key", "a"]',
                '["eq", "key", "a"]',
                '["content-length-range", 0]',
                '["content-length-range", -1, 0]',
                '["content-length-range", 0, true]',
            )
        ),
    ],
)
def test_invalid_policy_is_refused(text):
    with pytest.raises(S3Error) as caught:
        parsed(text)
    assert caught.value.code == "InvalidPolicyDocument"
