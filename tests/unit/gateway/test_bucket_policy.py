"""Bucket policies allow exactly what they say, and unsupported ones are refused."""

from __future__ import annotations

import json

import pytest

from blockstore.errors import InvalidRequest
from blockstore.gateway.objects.bucket_policy import (
    GET_BUCKET_LOCATION,
    GET_OBJECT,
    GET_OBJECT_VERSION,
    LIST_BUCKET,
    LIST_BUCKET_VERSIONS,
    POLICY_BYTES_MAX,
    PublicRead,
    parse_policy,
)

ARN = "arn:aws:s3:::b"
LISTING = {"Action": LIST_BUCKET, "Resource": ARN}


def policy(**elements):
    statement = {"Effect": "Allow", "Principal": "*", "Action": GET_OBJECT, "Resource": f"{ARN}/*"} | elements
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]}).encode()


def allows(body, *read):
    return any(statement.allows(PublicRead(*read)) for statement in parse_policy(body, "b"))


@pytest.mark.parametrize("principal", ["*", ["*"], {"AWS": "*"}, {"AWS": ["*"]}])
def test_getting_objects_implies_no_other_action(principal):
    body = policy(Principal=principal, Action=["S3:getobject"], Resource=[ARN, f"{ARN}/*"], Sid="")
    assert allows(body, GET_OBJECT, "a/\n")
    for action in (GET_OBJECT_VERSION, LIST_BUCKET, LIST_BUCKET_VERSIONS, GET_BUCKET_LOCATION):
        assert not allows(body, action, "a")


@pytest.mark.parametrize(
    ("pattern", "included", "excluded"),
    [
        ("pub/*", ["pub/", "pub/a/b"], ["pub", "public/a", "Pub/a", "x/pub/a"]),
        ("a.txt", ["a.txt"], ["a.txt2", "a.txt\n", "a-txt"]),
        ("*/?.jpg", ["a/b/ü.jpg"], ["a/bc.jpg", ".snapshots/monday/a.jpg"]),
        ("[ab]|c", ["[ab]|c"], ["a|c", "c"]),
        (".snap*", [".snap"], [".snapshots/monday/a"]),
        ("*a" * 40 + "b", ["a" * 40 + "b"], ["a" * 1_000]),
    ],
)
def test_resource_patterns(pattern, included, excluded):
    body = policy(Resource=[f"{ARN}/other*", f"{ARN}/{pattern}"])
    assert [name for name in included + excluded if allows(body, GET_OBJECT, name)] == included


def test_all_conditions_of_a_listing_must_hold():
    exact = policy(**LISTING, Condition={"StringEquals": {"s3:prefix": ["", "a*"], "s3:Delimiter": "/"}})
    assert allows(exact, LIST_BUCKET, "", "/")
    assert allows(exact, LIST_BUCKET, "a*", "/")
    assert not allows(exact, LIST_BUCKET, "ab", "/")
    assert not allows(exact, LIST_BUCKET, "", "")
    like = policy(**LISTING, Condition={"StringLike": {"s3:prefix": "a/*"}})
    assert allows(like, LIST_BUCKET, "a/b")
    assert not allows(like, LIST_BUCKET, "a")
    assert not allows(policy(**LISTING), LIST_BUCKET, ".snapshots/")


@pytest.mark.parametrize(
    ("body", "element"),
    [
        (policy(Effect="Deny"), "Effect"),
        (policy(Principal={"AWS": ["*", "arn:aws:iam::1:root"]}), "Principal"),
        (policy(Principal={"AWS": "*", "Service": "x"}), "Principal"),
        (policy(Principal=None), "Principal"),
        (policy(NotResource=f"{ARN}/secret"), "NotResource"),
        (policy(Action=[GET_OBJECT, "s3:PutObject"]), "s3:PutObject"),
        (policy(Action=["s3:ListBucketMultipartUploads", "s3:PutObject"]), "Anonymous writes"),
        (policy(Action="s3:Get*"), "s3:Get*"),
        (policy(Action=[]), "Action"),
        (policy(Action=[GET_OBJECT, 1]), "Action"),
        (policy(Action=LIST_BUCKET), "Resource"),
        (policy(Resource=ARN), "Resource"),
        (policy(Resource="*"), "Resource"),
        (policy(Resource=f"{ARN}*"), "Resource"),
        (policy(Resource=f"{ARN}2/*"), "Resource"),
        (policy(Resource=f"{ARN}/.snapshots/*"), "Resource"),
        (policy(Resource=ARN + "/${aws:username}/*"), "variable"),
        (policy(Condition={"StringLike": {"s3:prefix": "a"}}), "Condition"),
        (policy(**LISTING, Condition={"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}), "IpAddress"),
        (policy(**LISTING, Condition={"StringLike": {"aws:Referer": "a"}}), "aws:Referer"),
        (policy(**LISTING, Condition={"StringLike": {}}), "StringLike"),
        (policy().replace(b'"Effect"', b'"Effect": "Deny", "Effect"'), "Effect"),
        (policy().replace(b"2012", b"2030"), "Version"),
        (b'{"Statement": []}', "Statement"),
        (b"\xff", "JSON"),
        (policy() + b" " * POLICY_BYTES_MAX, "bytes"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_refusal_names_the_element(body, element):
    with pytest.raises(InvalidRequest) as caught:
        parse_policy(body, "b")
    assert element in str(caught.value)


@pytest.mark.parametrize("element", ["Effect", "Principal", "Action", "Resource", "Condition"])
def test_deep_nesting_is_refused(element):
    """Depending on the Python version, the JSON parser either fails or returns the nested lists."""
    depth = POLICY_BYTES_MAX // 2 - 500
    nested = policy(**{element: "here"}).replace(b'"here"', b"[" * depth + b"]" * depth)
    for body in (nested, b"[" * POLICY_BYTES_MAX):
        with pytest.raises(InvalidRequest):
            parse_policy(body, "b")
