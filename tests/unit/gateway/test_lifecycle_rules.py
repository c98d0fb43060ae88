"""Lifecycle documents that the gateway must refuse, because it would ignore or misread a part of them."""

from __future__ import annotations

import pytest

from blockstore.gateway.s3.buckets.lifecycle_rules import parse_lifecycle_document
from blockstore.gateway.s3.errors import S3Error

STATUS = "<Status>Enabled</Status>"
DAYS = "<Expiration><Days>1</Days></Expiration>"
TAG = "<Tag><Key>k</Key><Value>v</Value></Tag>"
ABORT = (
    "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation>"
    "</AbortIncompleteMultipartUpload>"
)


def find_refusal(*rules: str) -> str | None:
    body = "".join(f"<Rule>{rule}</Rule>" for rule in rules)
    try:
        parse_lifecycle_document(f"<LifecycleConfiguration>{body}</LifecycleConfiguration>".encode())
    except S3Error as error:
        return error.code
    return None


@pytest.mark.parametrize(
    ("content", "code"),
    [
        (f"\n <And>\n <Prefix>a</Prefix>\n {TAG}\n </And>\n", None),
        ("tmp/", "MalformedXML"),
        ("<And><Prefix/>tmp/</And>", "MalformedXML"),
        ("<Suffix>.tmp</Suffix>", "MalformedXML"),
        ("<Prefix><Value>tmp/</Value></Prefix>", "MalformedXML"),
        ('<Prefix value="tmp/"/>', "MalformedXML"),
        (f"<Prefix>a</Prefix>{TAG}", "MalformedXML"),
        ("<And><Prefix>a</Prefix><Prefix/></And>", "MalformedXML"),
        (f"<And><And>{TAG}</And></And>", "MalformedXML"),
        ("<Tag><Key>k</Key></Tag>", "MalformedXML"),
        (f"<And>{TAG}{TAG}</And>", "InvalidTag"),
        ("<ObjectSizeLessThan/>", "InvalidArgument"),
        ("<ObjectSizeGreaterThan>-1</ObjectSizeGreaterThan>", "InvalidArgument"),
        ("<Prefix>.snapshots/</Prefix>", "InvalidArgument"),
        (f"<Prefix>{'a' * 5000}</Prefix>", "InvalidArgument"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_unclear_filter_is_refused(content: str, code: str | None) -> None:
    assert find_refusal(f"<Filter>{content}</Filter>{STATUS}{DAYS}") == code


@pytest.mark.parametrize(
    ("content", "code"),
    [
        ("<Date>2030-01-01T00:00:00.000Z</Date>", None),
        ("", "MalformedXML"),
        ("<Days>1</Days><Date>2030-01-01T00:00:00Z</Date>", "MalformedXML"),
        ("<Days>1</Days><ExpiredObjectAllVersions>true</ExpiredObjectAllVersions>", "MalformedXML"),
        ("<Days>0</Days>", "InvalidArgument"),
        ("<Days>1.5</Days>", "InvalidArgument"),
        ("<Date>2030-01-01T12:00:00Z</Date>", "InvalidArgument"),
        ("<Date>2030-01-01T00:00:00-08:00</Date>", "InvalidArgument"),
        ("<Date>2030-02-30T00:00:00Z</Date>", "InvalidArgument"),
    ],
)
def test_unclear_expiration_is_refused(content: str, code: str | None) -> None:
    assert find_refusal(f"<Filter/>{STATUS}<Expiration>{content}</Expiration>") == code


def test_incomplete_or_contradictory_rules_are_refused() -> None:
    valid = f"<Filter/>{STATUS}{DAYS}"
    assert find_refusal(*[valid] * 100) is None
    assert find_refusal(*[valid] * 101) == find_refusal() == "MalformedXML"
    assert find_refusal(STATUS + DAYS) == find_refusal(f"<Prefix>a</Prefix>{valid}") == "MalformedXML"
    assert find_refusal(f"<Filter/>{DAYS}") == find_refusal(valid + DAYS) == "MalformedXML"
    assert find_refusal(valid.replace("Enabled", "enabled")) == "MalformedXML"
    assert find_refusal(f"<Filter/>{STATUS}") == "InvalidArgument"
    assert find_refusal(f"<Filter>{TAG}</Filter>{STATUS}{ABORT}") == "InvalidArgument"
    assert find_refusal(*[f"<ID>a</ID>{valid}"] * 2) == "InvalidArgument"
