"""Common workflows of real S3 clients through a gateway on a three-node cluster."""

from __future__ import annotations

import json
import re
import urllib.request
from collections.abc import Iterator

import pytest

from blockstore.ids import MiB
from tests.support.s3.certificate import write_certificate
from tests.system.s3.folders import SIZES, contents, fill
from tests.system.s3.gateways import LIMIT_SECONDS, GatewayEndpoint, S3GatewayProcess, ServedStore
from tests.system.s3.programs import Aws, Boto3, Pyarrow, Rclone, Restic, S3cmd, S3fs
from tests.system.s3.relay import S3Relay

SMALL = {name: size for name, size in SIZES.items() if size < MiB}


@pytest.fixture(scope="module")
def tls_door(served, tmp_path_factory) -> Iterator[GatewayEndpoint]:
    pem, authority = write_certificate(tmp_path_factory.mktemp("tls"))
    with S3GatewayProcess(served, "--tls", str(pem), authority=authority) as gateway:
        yield gateway.server


@pytest.mark.parametrize("program", [Aws, Rclone, S3cmd])
def test_sync_round_trip_and_second_sync_transfers_nothing(program, door, bucket, name, home, tmp_path):
    source, back = fill(tmp_path / "here"), tmp_path / "back"
    with S3Relay(door) as relay:
        client = program(relay.server, home)
        client.send(source, f"{name}/f")
        client.fetch(f"{name}/f", back)
        assert contents(back) == contents(source)
        assert {item: bucket.get(f"f/{item}") for item in SIZES} == {
            item: (source / item).read_bytes() for item in SIZES
        }

        relay.requests.clear()
        client.send(source, f"{name}/f")
        client.fetch(f"{name}/f", back)
        assert relay.requests
        assert [item for item in relay.requests if not re.match(rf"HEAD |GET /{name}/?\?", item)] == []

        (source / "100%.txt").unlink()
        fill(source, {"one+one=two": 5})
        client.send(source, f"{name}/f")
    assert not bucket.exists("f/100%.txt")
    assert bucket.get("f/one+one=two") == (source / "one+one=two").read_bytes()


@pytest.mark.parametrize("program", [Boto3, S3fs, Pyarrow])
def test_folder_copy_round_trip(program, door, bucket, name, home, tmp_path):
    source, client = fill(tmp_path / "here"), program(door, home)
    client.send(source, f"{name}/f")
    client.fetch(f"{name}/f", tmp_path / "back")
    assert contents(tmp_path / "back") == contents(source)
    assert all(bucket.exists(f"f/{file_name}") for file_name in SIZES)


@pytest.mark.parametrize("program", [Aws, Rclone, S3cmd, Boto3, S3fs, Pyarrow])
def test_upload_over_tls_and_download_from_snapshot(program, tls_door, bucket, name, home, tmp_path):
    """Over TLS, most clients send a chunked body with a trailing checksum."""
    here, client = fill(tmp_path / "here"), program(tls_door, home)
    client.send(here, f"{name}/f")
    bucket.snapshot("yesterday")
    bucket.delete("f/with space.txt")
    bucket.put("f/100%.txt", b"changed")
    bucket.put("f/new", b"new")
    client.fetch(f"{name}/.snapshots/yesterday/f", tmp_path / "back")
    assert contents(tmp_path / "back") == contents(here)


@pytest.mark.parametrize("program", [S3fs, Pyarrow])
def test_library_bucket_lifecycle(program, door, name, home):
    program(door, home)("work", name)


def test_aws_cli_bucket_lifecycle(door, store, name, home, tmp_path):
    aws, file = Aws(door, home), fill(tmp_path, {"file": 9 * MiB}) / "file"
    aws("s3", "mb", f"s3://{name}")
    aws("s3", "cp", "--content-type", "image/png", "--metadata", "by=me", file, f"s3://{name}/a//ü +%")
    presigned_url = aws("s3", "presign", f"s3://{name}/a//ü +%").strip()
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        presigned_url, None, LIMIT_SECONDS
    ) as response:
        assert (response.headers["content-type"], response.headers["x-amz-meta-by"]) == ("image/png", "me")
        assert response.read() == file.read_bytes()
    aws("s3", "mv", f"s3://{name}/a//ü +%", f"s3://{name}/b//ü +%")  # a server-side multipart copy
    assert [line[31:] for line in aws("s3", "ls", "--recursive", name).splitlines()] == ["b//ü +%"]
    assert store.bucket(name).get("b//ü +%") == file.read_bytes()
    assert "BucketNotEmpty" in aws("s3", "rb", f"s3://{name}", fails=True)
    aws("s3", "rb", "--force", f"s3://{name}")
    assert name not in [view.name for view in store.buckets()]


def test_rclone_bucket_lifecycle(door, store, name, home, tmp_path):
    rclone, source = Rclone(door, home), fill(tmp_path / "here", SMALL)
    rclone("mkdir", f"store:{name}")
    rclone.send(source, f"{name}/f")
    rclone("move", f"store:{name}/f", f"store:{name}/g")
    rclone("touch", "--timestamp=2020-02-03T04:05:06", f"store:{name}/g/100%.txt")  # a copy onto itself
    assert rclone("md5sum", f"store:{name}/g/100%.txt") == rclone("md5sum", source / "100%.txt")
    store.bucket(name).put("g/empty", b"of Python")  # it has no MD5
    (source / "empty").write_bytes(b"of Python")
    rclone("check", source, f"store:{name}/g")
    listed = {
        entry["Path"]: entry for entry in json.loads(rclone("lsjson", "-R", "--files-only", f"store:{name}"))
    }
    assert set(listed) == {f"g/{entry}" for entry in SMALL}
    assert listed["g/100%.txt"]["ModTime"].startswith("2020-02-03")
    rclone("purge", f"store:{name}")
    assert name not in [entry.name for entry in store.buckets()]


def test_rclone_multipart_copy_and_names_with_spaces_and_plus_signs(door, bucket, name, home, tmp_path):
    rclone, file = Rclone(door, home), fill(tmp_path, {"file": 6 * MiB}) / "file"
    bucket.put("a+b", b"plus")
    rclone.upload(file, f"{name}/a b")
    rclone("moveto", f"store:{name}/a+b", f"store:{name}/plus")
    rclone("moveto", "--s3-copy-cutoff=5M", f"store:{name}/a b", f"store:{name}/space")
    assert {info.name: bucket.get(info.name) for info in bucket.list()} == {
        "plus": b"plus",
        "space": file.read_bytes(),
    }


def test_s3cmd_bucket_lifecycle(door, store, name, home, tmp_path):
    s3cmd, file = S3cmd(door, home), fill(tmp_path, {"file": 1000}) / "file"
    s3cmd("mb", f"s3://{name}")
    s3cmd("put", file, f"s3://{name}/a//ü +%")
    s3cmd("mv", f"s3://{name}/a//ü +%", f"s3://{name}/b//ü +%")
    assert s3cmd("ls", "--recursive", f"s3://{name}").endswith(f" 1000  s3://{name}/b//ü +%\n")
    assert "File size: 1000" in s3cmd("info", f"s3://{name}/b//ü +%")
    assert name in s3cmd("info", f"s3://{name}")
    s3cmd("get", f"s3://{name}/b//ü +%", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == file.read_bytes()
    s3cmd("rb", "--recursive", "--force", f"s3://{name}")
    assert name not in [view.name for view in store.buckets()]


def test_restic_backs_up_prunes_and_restores_from_a_snapshot(door, tls_door, store, name, home, tmp_path):
    """Without TLS, restic signs each chunk of a body."""
    restic, here = Restic(door, home), fill(home / "here")
    restic(restic.at(name), "init")
    restic(restic.at(name), "backup", "here")
    before = contents(here)
    store.bucket(name).snapshot("yesterday")
    (here / "deep" / "in parts.bin").unlink()

    restic = Restic(tls_door, home)
    restic(restic.at(name), "backup", "here")
    restic(restic.at(name), "forget", "--keep-last=1", "--prune")
    restic(restic.at(name), "check", "--read-data")
    restic(restic.at(f"{name}/.snapshots/yesterday"), "--no-lock", "restore", "latest", "--target=../back")
    assert contents(tmp_path / "back" / "here") == before


def test_served_embedded_store_stays_usable_by_other_processes(home, tmp_path):
    served, here = ServedStore(tmp_path / "store", tmp_path), fill(tmp_path / "here")
    with S3GatewayProcess(served) as gateway:
        client = Boto3(gateway.server, home)
        client.send(here, "first/f")
        served.command("snapshot", "create", "first@then")
        gateway.restart()
        client.fetch("first/.snapshots/then/f", tmp_path / "back")
    assert contents(tmp_path / "back") == contents(here)
