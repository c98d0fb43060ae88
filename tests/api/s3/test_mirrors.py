"""S3 requests to a bucket that is not the primary."""

from __future__ import annotations

from blockstore.gateway.objects.buckets import BucketCache
from blockstore.gateway.s3.multipart.cleanup import delete_abandoned_uploads
from blockstore.ids import MiB
from tests.support import volume_pair


def test_mirror_serves_reads_and_refuses_writes(store, store_path, bucket, s3, send_signed):
    for name in (b"first", b"second"):
        etag = s3.put_object(Bucket=bucket.name, Key="key", Body=name)["ETag"]
        if name == b"first":
            store._bridge.run(lambda opened: volume_pair.create_mirror(opened, bucket.name, "copy"))
        volume_pair.run(store_path, volume_pair.copy, bucket.name, "copy")
        response = s3.get_object(Bucket="copy", Key="key")
        assert (response["ETag"], response["Body"].read()) == (etag, name)
    for request in (
        ("PUT", "/copy/key", b"small"),
        ("PUT", "/copy/key", bytes(MiB)),
        ("PUT", "/copy/other", b"", {"x-amz-copy-source": "/copy/key"}),
        ("DELETE", "/copy/key"),
        ("POST", "/copy/key?uploads"),
    ):
        response = send_signed(*request)
        assert (response.status, response.code) == (403, "AccessDenied"), request[:2]
        assert b"is a mirror" in response.body


def test_cleanup_leaves_the_uploads_of_a_demoted_bucket(store, bucket, s3, caplog):
    upload = s3.create_multipart_upload(Bucket=bucket.name, Key="key")["UploadId"]
    store._bridge.run(lambda opened: volume_pair.demote(opened, bucket.name))
    store._bridge.run(lambda opened: delete_abandoned_uploads(opened, BucketCache(opened), older_than_s=-60))
    assert [each["UploadId"] for each in s3.list_multipart_uploads(Bucket=bucket.name)["Uploads"]] == [upload]
    assert "upload_cleanup_failed" not in caplog.text
