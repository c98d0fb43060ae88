"""Every mutating S3 operation, with every kind of key, against each kind of locked version."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from blockstore.gateway.s3.routing import S3Operation
from tests.support.s3 import harness
from tests.support.s3.forms import post_form, presign
from tests.support.s3.harness import send, signed
from tests.support.s3.operations import HOLD, ROLES, TABLE
from tests.support.s3.versions import BucketClient, in_days

UNTIL = in_days(30)
LOCKS = {
    "COMPLIANCE": {
        "x-amz-object-lock-mode": "COMPLIANCE",
        "x-amz-object-lock-retain-until-date": UNTIL.isoformat(),
    },
    "GOVERNANCE": {
        "x-amz-object-lock-mode": "GOVERNANCE",
        "x-amz-object-lock-retain-until-date": UNTIL.isoformat(),
    },
    "held": {"x-amz-object-lock-legal-hold": "ON"},
}
RETENTION = "<Retention><Mode>{}</Mode><RetainUntilDate>{}</RetainUntilDate></Retention>"
VARIANTS = {
    "CreateBucket": [{"request": "PUT /BUCKET"}],
    "DeleteBucket": [{"request": "DELETE /BUCKET"}],
    "PutBucketVersioning": [
        {"body": "<VersioningConfiguration><Status>Suspended</Status></VersioningConfiguration>"}
    ],
    "CopyObject": [
        {
            "request": "PUT /BUCKET/FOLDER/x",
            "headers": {"x-amz-copy-source": "BUCKET/in/x", "x-amz-metadata-directive": "REPLACE"},
        }
    ],
    "DeleteObjects": [
        {},
        {"body": "<Delete><Object><Key>in/x</Key><VersionId>VERSION</VersionId></Object></Delete>"},
    ],
    "PutObjectLegalHold": [{"body": HOLD.replace("ON", "OFF")}],
    "PutObjectRetention": [
        {},
        {"body": RETENTION.format("GOVERNANCE", UNTIL.isoformat())},
        *({"body": RETENTION.format(mode, in_days(1).isoformat())} for mode in ("GOVERNANCE", "COMPLIANCE")),
    ],
}
"""The changes that aim an operation's usual request at the locked version."""
BYPASSING = ("DeleteObject", "DeleteObjects", "PutObjectRetention")
WEAKENING = {
    "COMPLIANCE": set(),
    "GOVERNANCE": {(operation, "true") for operation in BYPASSING},
    "held": {("PutObjectLegalHold", "false"), ("PutObjectLegalHold", "true")},
}
"""The operations and bypass headers with which a key of the role `write` overcomes each lock."""
PREFIXES = {"prefix-inside": "in/", "prefix-outside": "out/"}


def list_attempts():
    for name in ["PostObject", *(operation.api_name for operation in S3Operation if operation.changes)]:
        for row in (replace(TABLE[name], **variant) for variant in VARIANTS.get(name, [{}])):
            if "FOLDER" in row.request:
                by_id = replace(
                    row, request=f"{row.request}{'&' if '?' in row.request else '?'}versionId=VERSION"
                )
                yield from ((name, by_id, bypass) for bypass in ("false", "true"))
            if name in BYPASSING:
                yield name, row, "false"
            yield name, row, "true"


@pytest.mark.parametrize("lock", LOCKS)
@pytest.mark.parametrize("caller", [*ROLES, *PREFIXES])
def test_only_the_documented_requests_overcome_a_lock(store, s3, port, bucket, send_signed, caller, lock):
    vault, path = BucketClient(s3, bucket.name).set_status().set_lock(), f"/{bucket.name}/in/x"
    limits = (
        {"buckets": [vault.name], "prefixes": [(vault.name, PREFIXES[caller])]} if caller in PREFIXES else {}
    )
    key = store.create_access_key(vault.name, "write" if limits else caller, **limits)
    values, weakening, is_fresh = {"BUCKET": vault.name, "FOLDER": "in"}, set(), False

    def fill(text):
        for placeholder, value in values.items():
            text = text.replace(placeholder, value)
        return text

    def fetch_state():
        target = f"{path}?versionId={values['VERSION']}"
        response = send_signed("GET", target)
        fields = ("etag", "x-amz-meta-a", "x-amz-tagging-count", *LOCKS[lock])
        return response.body, [response.headers[field] for field in fields]

    for operation, row, bypass in list_attempts():
        if not is_fresh:
            headers = LOCKS[lock] | {"x-amz-meta-a": "1", "x-amz-tagging": "b=1&c=2"}
            values["VERSION"] = send_signed("PUT", path, b"locked", headers).headers["x-amz-version-id"]
            before = fetch_state()
            assert None not in before[1]
        if row.request.endswith("UPLOAD"):
            values["UPLOAD"] = vault.upload_parts("in/x")["UploadId"]
        if operation == "PostObject":
            with closing(harness.client(port, key)) as signer:
                response = post_form(port, vault.name, presign(signer, vault.name, "in/x"))
        else:
            request = *fill(row.request).split(), fill(row.body).encode()
            headers = {name: fill(value) for name, value in row.headers.items()}
            headers["x-amz-bypass-governance-retention"] = bypass
            response = send(port, *request, signed(port, key, *request, headers))
        assert response.code not in ("InternalError", "MalformedXML", "SignatureDoesNotMatch"), operation
        if fetch_state() != before:
            weakening.add((operation, bypass))
        is_fresh = response.status >= 400 or "Bucket" in operation
    assert weakening == (WEAKENING[lock] if caller in ("write", "admin", "prefix-inside") else set())
