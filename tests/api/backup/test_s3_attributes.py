"""Tags, checksums and parts of S3 objects survive an incremental backup and a restore."""

from __future__ import annotations

from contextlib import closing

from tests.support.command_line import command
from tests.support.embedded_store import directory, select_store, store
from tests.support.s3 import harness

__all__ = ["command", "directory", "select_store", "store"]


def test_restored_object_has_its_latest_tags_checksum_and_parts(
    command, directory, store, tmp_path, monkeypatch
):
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    monkeypatch.setattr("blockstore.gateway.s3.multipart.uploads.PART_BYTES_MIN", 1)
    store.create_bucket("photos")
    key, repository = store.create_access_key("tests", "write"), tmp_path / "repository"
    target, tags = {"Bucket": "photos", "Key": "x"}, [{"Key": "a", "Value": "2"}]
    with harness.gateway(directory) as port, closing(harness.client(port, key)) as s3:
        upload_id = s3.create_multipart_upload(**target, ChecksumAlgorithm="SHA256", Tagging="a=1")[
            "UploadId"
        ]
        parts = [
            {
                "PartNumber": n,
                "ETag": s3.upload_part(**target, UploadId=upload_id, PartNumber=n, Body=b"x" * n)["ETag"],
            }
            for n in (1, 2)
        ]
        completed = s3.complete_multipart_upload(
            **target, UploadId=upload_id, MultipartUpload={"Parts": parts}
        )
        command("backup", "init", repository)
        command("backup", "run", repository, "photos")
        s3.put_object_tagging(**target, Tagging={"TagSet": tags})
        command("backup", "run", repository, "photos")
        command("backup", "restore", repository, "photos:", "photos:found/")
        target["Key"] = "found/x"
        assert s3.get_object_tagging(**target)["TagSet"] == tags
        assert (
            s3.head_object(**target, ChecksumMode="ENABLED")["ChecksumSHA256"] == completed["ChecksumSHA256"]
        )
        assert s3.get_object(**target, PartNumber=2)["Body"].read() == b"xx"
