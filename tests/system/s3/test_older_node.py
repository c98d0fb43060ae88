"""S3 access during a rolling upgrade from commit 199d93c, which has no S3 support."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing

from botocore.exceptions import ClientError

from blockstore.daemon.local_cluster import LocalCluster
from blockstore.ids import MiB
from blockstore_cli.dev import wait_until_settled
from tests.support.processes.release import released
from tests.support.processes.released_scripts import CREATE_CLUSTER
from tests.support.s3.harness import raises_s3_error
from tests.support.waiting import wait_until
from tests.system.s3.folders import SIZES, contents, fill
from tests.system.s3.gateways import LIMIT_SECONDS, S3GatewayProcess, ServedStore
from tests.system.s3.programs import Boto3, boto

N_BUCKETS = 3
"""So that each node owns one."""


def test_only_multipart_uploads_wait_for_last_node_upgrade(home, tmp_path):
    before = released("199d93c")
    subprocess.run(
        [*before, sys.executable, "-c", CREATE_CLUSTER, tmp_path / "lab", "3"],
        check=True,
        timeout=LIMIT_SECONDS,
    )
    here = fill(tmp_path / "here", {name: size for name, size in SIZES.items() if size < 8 * MiB})
    with LocalCluster.open(tmp_path / "lab") as cluster:
        older = cluster.nodes[0]
        older.wrapper = before
        cluster.start()
        wait_until_settled(cluster)
        served = ServedStore(cluster, tmp_path)
        with S3GatewayProcess(served) as gateway, closing(boto(gateway.server)) as s3:
            for name in (f"bucket-{number}" for number in range(N_BUCKETS)):
                s3.create_bucket(Bucket=name)
                s3.put_object(Bucket=name, Key="a//ü", Body=bytes(MiB), ContentType="image/png")
                s3.copy_object(Bucket=name, Key="copy", CopySource={"Bucket": name, "Key": "a//ü"})
                s3.delete_objects(Bucket=name, Delete={"Objects": [{"Key": "a//ü"}]})
                response = s3.get_object(Bucket=name, Key="copy", Range="bytes=5-7")
                assert (response["Body"].read(), response["ContentType"]) == (bytes(3), "image/png")
                assert [entry["Key"] for entry in s3.list_objects_v2(Bucket=name)["Contents"]] == ["copy"]
                assert not s3.list_multipart_uploads(Bucket=name).get("Uploads")
                assert "upgrade" in refusal(s3, name).lower()
            tagging = {"TagSet": [{"Key": "team", "Value": "web"}]}
            with raises_s3_error("NoSuchTagSet"):
                s3.get_bucket_tagging(Bucket=name)
            with raises_s3_error("InvalidRequest"):
                s3.put_bucket_tagging(Bucket=name, Tagging=tagging)
            with raises_s3_error("InvalidRequest"):
                s3.create_bucket(Bucket="tagged", CreateBucketConfiguration={"Tags": tagging["TagSet"]})
            rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}]}
            with raises_s3_error("InvalidRequest"):
                s3.put_bucket_lifecycle_configuration(Bucket=name, LifecycleConfiguration=rules)
            with raises_s3_error("NoSuchLifecycleConfiguration"):
                s3.get_bucket_lifecycle_configuration(Bucket=name)
            s3.delete_bucket_lifecycle(Bucket=name)
            with raises_s3_error("InvalidRequest"):
                s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
            with raises_s3_error("InvalidRequest"):
                s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
            assert "Status" not in s3.get_bucket_versioning(Bucket=name)
            assert [row["VersionId"] for row in s3.list_object_versions(Bucket=name)["Versions"]] == ["null"]
            assert s3.head_object(Bucket=name, Key="copy", VersionId="null")["ContentLength"] == MiB
            s3.delete_object(Bucket="bucket-0", Key="copy", VersionId="null")
            assert s3.list_objects_v2(Bucket="bucket-0")["KeyCount"] == 0
            assert len(s3.list_buckets()["Buckets"]) == N_BUCKETS
            s3.delete_object(Bucket=name, Key="copy")
            s3.delete_bucket(Bucket=name)

            client = Boto3(gateway.server, home)
            client.send(here, "bucket-0/f")
            served.command("snapshot", "create", "bucket-0@then")
            client.fetch("bucket-0/.snapshots/then/f", tmp_path / "back")
            assert contents(tmp_path / "back") == contents(here)

            older.stop()
            older.wrapper = ()
            older.start()
            wait_until(lambda: not refusal(s3, "bucket-0"))
            s3.put_bucket_tagging(Bucket="bucket-0", Tagging=tagging)
            file = fill(tmp_path, {"file": 9 * MiB}) / "file"
            client.upload(file, "bucket-0/large")
            assert s3.get_object(Bucket="bucket-0", Key="large")["Body"].read() == file.read_bytes()


def refusal(s3, bucket: str) -> str:
    """Try to start a multipart upload. Return the error message, or an empty string on success."""
    try:
        s3.create_multipart_upload(Bucket=bucket, Key="large")
    except ClientError as error:
        return error.response["Error"]["Message"]
    return ""
