"""Only a server's explicit answer means that a bucket has no Object Lock."""

import pytest

from blockstore.errors import InvalidRequest, NotFound
from blockstore.s3_client import versions
from blockstore.s3_client.errors import translate_s3_error


@pytest.fixture(autouse=True)
def refusal(monkeypatch, status, code):
    def refuse(*_):
        cause = OSError(f"status code: {status} <Code>{code}</Code>")
        raise translate_s3_error("s3://vault", "it", cause) from cause

    monkeypatch.setattr(versions, "_fetch_document", refuse)


@pytest.mark.parametrize(
    ("status", "code"), [(404, "ObjectLockConfigurationNotFoundError"), (501, "NotImplemented")]
)
def test_explicit_answer_means_no_lock():
    assert versions.fetch_lock_configuration(None) is None


@pytest.mark.parametrize(("status", "code"), [(404, ""), (404, "NoSuchBucket"), (400, "InvalidArgument")])
def test_other_refusal_is_raised():
    with pytest.raises((InvalidRequest, NotFound)):
        versions.fetch_lock_configuration(None)
