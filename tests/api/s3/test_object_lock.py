"""Object Lock through the S3 API. `test_lock_table.py` checks whom a lock stops."""

from __future__ import annotations

from contextlib import closing
from datetime import timedelta

import pytest

from blockstore.client.volume_sessions import VolumeSessions
from blockstore.errors import Unavailable
from blockstore.gateway.objects import buckets
from blockstore.gateway.s3.versions import upload_locks
from tests.support.s3 import harness
from tests.support.s3.forms import post_form, presign
from tests.support.s3.harness import raises_s3_error
from tests.support.s3.versions import BucketClient, in_days

SOON, LATER = in_days(1), in_days(30)
LOCK = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": LATER, "ObjectLockLegalHoldStatus": "ON"}


@pytest.fixture
def vault(s3, bucket):
    return BucketClient(s3, bucket.name).set_status().set_lock()


@pytest.fixture(scope="module")
def editor(store, port):
    with closing(harness.client(port, store.create_access_key("editor", "edit"))) as s3:
        yield s3


def lock_of(client, name):
    return {field: value for field, value in client.head_object(Key=name).items() if field in LOCK}


async def fail(*_):
    raise Unavailable("injected")


def test_only_write_creates_a_locked_bucket(s3, editor):
    with raises_s3_error("AccessDenied"):
        editor.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
    vault = BucketClient(s3, "locked")
    vault.create_bucket(ObjectLockEnabledForBucket=True)
    assert vault.get_bucket_versioning()["Status"] == "Enabled"
    assert vault.get_object_lock_configuration()["ObjectLockConfiguration"] == {
        "ObjectLockEnabled": "Enabled"
    }
    with raises_s3_error("InvalidBucketState"):
        vault.set_status("Suspended")


@pytest.mark.parametrize(
    ("period", "days"), [({"Days": 3}, 3), ({"Years": 1}, 366), ({"Years": 100}, 36_525)]
)
def test_default_retention_applies_to_every_interface(vault, bucket, period, days):
    configuration = vault.set_lock(Mode="GOVERNANCE", **period).set_status().get_object_lock_configuration()
    assert configuration["ObjectLockConfiguration"]["Rule"]["DefaultRetention"] == {
        "Mode": "GOVERNANCE",
        **period,
    }
    bucket.put("x", b"1")
    until = vault.get_object_retention(Key="x")["Retention"]["RetainUntilDate"]
    assert round((until - in_days(0)) / timedelta(1)) == days
    vault.set_lock().put("x")
    with raises_s3_error("NoSuchObjectLockConfiguration"):
        vault.get_object_retention(Key="x")


def test_invalid_requests_change_nothing(s3, bucket, send_signed):
    vault = BucketClient(s3, bucket.name)
    with raises_s3_error("InvalidBucketState"):
        vault.set_lock()
    with raises_s3_error("InvalidRequest"):
        vault.set_status().put("x", **LOCK)
    for code, default in (
        ("MalformedXML", {"Days": 1, "Years": 1}),
        ("MalformedXML", {"Days": 1, "Mode": "governance"}),
        ("InvalidRetentionPeriod", {"Days": 0}),
        ("InvalidRetentionPeriod", {"Years": -1}),
    ):
        with raises_s3_error(code):
            vault.set_lock(**{"Mode": "GOVERNANCE"} | default)
    with raises_s3_error("ObjectLockConfigurationNotFoundError"):
        vault.get_object_lock_configuration()
    vault.set_lock()
    past = LOCK | {"ObjectLockRetainUntilDate": in_days(-1)}
    for lock in ({"ObjectLockMode": "COMPLIANCE"}, {"ObjectLockLegalHoldStatus": "on"}, past):
        with raises_s3_error("InvalidArgument"):
            vault.put("x", **lock)
    for body in ("<Future>1</Future>", "text", "<Mode/><Mode/>"):
        response = send_signed(
            "PUT", f"/{vault.name}/x?retention=", f"<Retention>{body}</Retention>".encode()
        )
        assert response.code == "MalformedXML"
    assert vault.ids() == []


def test_every_upload_takes_a_lock_and_no_copy_inherits_it(vault, editor, port):
    client = BucketClient(editor, vault.set_lock(Mode="GOVERNANCE", Days=2).name)
    client.put("put", **LOCK)
    client.copy_object(Key="copy", CopySource=f"{vault.name}/put", **LOCK)
    client.complete_multipart_upload(**client.upload_parts("parts", **LOCK))
    values = {"mode": "COMPLIANCE", "retain-until-date": LATER.isoformat(), "legal-hold": "ON"}
    fields = {f"x-amz-object-lock-{name}": value for name, value in values.items()}
    assert post_form(port, vault.name, presign(editor, vault.name, "form", fields)).status == 204
    for name in ("put", "copy", "parts", "form"):
        assert lock_of(vault, name) == LOCK
    vault.set_lock().copy_object(Key="free", CopySource=f"{vault.name}/parts")
    assert lock_of(vault, "free") == {}


def test_upload_is_never_weaker_than_the_default(vault):
    for default, mode, until in (("COMPLIANCE", "GOVERNANCE", LATER), ("GOVERNANCE", "COMPLIANCE", SOON)):
        lock = {"ObjectLockMode": mode, "ObjectLockRetainUntilDate": until}
        completion = vault.set_lock().upload_parts("x", **lock)
        with raises_s3_error("InvalidRequest"):
            vault.set_lock(Mode=default, Days=10).put("x", **lock)
        with raises_s3_error("InvalidRequest"):
            vault.complete_multipart_upload(**completion)
    assert vault.ids() == []
    vault.put("x", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=SOON)
    assert lock_of(vault, "x")["ObjectLockRetainUntilDate"] > in_days(9)


def test_repeated_completion_applies_the_missing_lock(vault, monkeypatch):
    completion = vault.upload_parts("x", **LOCK)
    with monkeypatch.context() as patch, raises_s3_error("ServiceUnavailable"):
        patch.setattr(upload_locks, "_extend_retention", fail)
        vault.complete_multipart_upload(**completion)
    assert [vault.complete_multipart_upload(**completion)["VersionId"]] == vault.ids()
    assert lock_of(vault, "x") == LOCK


def test_edit_strengthens_locks_but_changes_no_history(vault, editor):
    client = BucketClient(editor, vault.name)
    old = {"Key": "x", "VersionId": client.put("x")}
    client.put("x")
    with raises_s3_error("AccessDenied"):
        client.delete_object(**old)
    with raises_s3_error("AccessDenied"):
        client.put_object_tagging(**old, Tagging={"TagSet": [{"Key": "a", "Value": "1"}]})
    for until in (SOON, LATER + timedelta(microseconds=1)):
        client.put_object_retention(**old, Retention={"Mode": "COMPLIANCE", "RetainUntilDate": until})
    retention = client.get_object_retention(**old)["Retention"]
    assert retention["RetainUntilDate"] == LATER + timedelta(milliseconds=1)
    client.put_object_retention(**old, Retention=retention)
    client.put_object_legal_hold(**old, LegalHold={"Status": "ON"})
    assert client.get_object_legal_hold(**old)["LegalHold"] == {"Status": "ON"}
    assert lock_of(client, "x") == {}


def test_clone_reports_no_lock(vault, bucket, s3):
    version = vault.put("x", **LOCK)
    bucket.snapshot("s")
    bucket.clone("s", "clone")
    clone = BucketClient(s3, "clone")
    assert lock_of(clone, "x") == {}
    clone.delete_object(Key="x", VersionId=version)
    assert (clone.ids(), vault.ids()) == ([], [version])


def test_bucket_keeps_its_lock_if_its_deletion_fails(vault, monkeypatch):
    monkeypatch.setattr(VolumeSessions, "delete", fail)
    with raises_s3_error("ServiceUnavailable"):
        vault.set_lock(Mode="COMPLIANCE", Days=1).delete_bucket()
    vault.put("x")
    assert lock_of(vault, "x")["ObjectLockMode"] == "COMPLIANCE"


def test_bucket_that_gains_a_version_during_its_deletion_is_not_empty(vault, monkeypatch):
    check_empty, checked = buckets._check_empty, []

    async def miss_the_version(session):
        checked.append(session)
        if len(checked) > 2:
            await check_empty(session)

    version = vault.put("x")
    monkeypatch.setattr(buckets, "_check_empty", miss_the_version)
    with raises_s3_error("BucketNotEmpty"):
        vault.delete_bucket()
    assert vault.ids() == [version]
