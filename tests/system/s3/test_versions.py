"""Real clients with versioned and locked buckets, on a three-node cluster."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from blockstore.ids import MiB
from tests.support.s3.harness import raises_s3_error
from tests.support.s3.versions import BucketClient, in_days
from tests.system.s3.folders import contents, fill
from tests.system.s3.programs import Aws, Rclone, Restic, boto


@pytest.fixture
def vault(door, bucket, name):
    with closing(boto(door)) as s3:
        yield BucketClient(s3, name).set_status()


def test_boto3_transfers_a_locked_version_in_parts(vault, name, tmp_path):
    file = fill(tmp_path, {"file": 9 * MiB}) / "file"
    lock = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": in_days(1)}
    vault.set_lock().upload_file(Filename=file, Key="x", ExtraArgs=lock)
    [version] = vault.ids()
    vault.delete_object(Key="x")
    with raises_s3_error("AccessDenied"):
        vault.delete_object(Key="x", VersionId=version, BypassGovernanceRetention=True)
    vault.copy(CopySource={"Bucket": name, "Key": "x", "VersionId": version}, Key="x")
    vault.download_file(Key="x", Filename=tmp_path / "back", ExtraArgs={"VersionId": version})
    assert vault.get("x") == (tmp_path / "back").read_bytes() == file.read_bytes()


def test_aws_cli_bypasses_governance_and_deletes_the_bucket(door, store, name, home):
    aws = Aws(door, home)

    def api(command, *arguments, fails=False):
        return aws("s3api", command, f"--bucket={name}", *arguments, fails=fails)

    api("create-bucket", "--object-lock-enabled-for-bucket")
    version = ["--key=x", "--version-id", json.loads(api("put-object", "--key=x"))["VersionId"]]
    api("put-object-retention", *version, f"--retention=Mode=GOVERNANCE,RetainUntilDate={in_days(2).date()}")
    api("delete-object", "--key=x")
    assert "AccessDenied" in api("delete-object", *version, fails=True)
    query = "{Objects: [Versions, DeleteMarkers][].{Key: Key, VersionId: VersionId}}"
    everything = api("list-object-versions", "--page-size=1", "--query", query)
    api("delete-objects", "--bypass-governance-retention", "--delete", everything)
    api("delete-bucket")
    assert name not in [view.name for view in store.buckets()]


def test_rclone_reads_and_purges_versions(door, store, vault, name, home, tmp_path):
    rclone, bodies = Rclone(door, home), [b"1", b"22", b"333"]
    for body in bodies:
        vault.put("a +.txt", body)
    rclone("copy", "--s3-versions", "--s3-list-chunk=2", f"store:{name}", tmp_path / "all")
    assert sorted(file.read_bytes() for file in (tmp_path / "all").iterdir()) == bodies
    rclone("backend", "cleanup-hidden", f"store:{name}")
    assert [vault.get("a +.txt", VersionId=version) for version in vault.ids()] == bodies[-1:]
    rclone("purge", f"store:{name}")
    assert name not in [view.name for view in store.buckets()]


def test_restic_repository_with_default_retention_survives_its_deletion(door, vault, name, home, tmp_path):
    """Neither restic nor Debian 12's barman and pgBackRest can set a retention themselves."""
    vault.set_lock(Mode="COMPLIANCE", Days=1)
    restic, here = Restic(door, home), fill(home / "here")
    restic(restic.at(name), "init")
    restic(restic.at(name), "backup", "here")
    versions = [
        {"Key": row["Key"], "VersionId": row["VersionId"]} for row in vault.list_object_versions()["Versions"]
    ]
    assert "Deleted" not in vault.delete_objects(Delete={"Objects": versions}, BypassGovernanceRetention=True)
    names = [{"Key": row["Key"]} for row in vault.list_objects_v2()["Contents"]]
    markers = vault.delete_objects(Delete={"Objects": names})["Deleted"]
    assert vault.list_objects_v2()["KeyCount"] == 0
    for marker in markers:
        vault.delete_object(Key=marker["Key"], VersionId=marker["DeleteMarkerVersionId"])
    restic(restic.at(name), "restore", "latest", "--target=../back")
    assert contents(tmp_path / "back" / "here") == contents(here)
