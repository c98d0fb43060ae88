"""Each main interface once, on one shared cluster of three real daemons with TLS."""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import blockstore
import blockstore.asyncio
from blockstore.daemon.local_cluster import LocalCluster, find_free_ports
from blockstore.ids import KiB, MiB
from tests.support.command_line import CommandRunner, command
from tests.support.command_start import record_start
from tests.support.local_files import read_files, write_files
from tests.support.processes.fixtures import cluster, configured
from tests.support.s3 import harness

__all__ = ["cluster", "command", "configured"]

pytestmark = pytest.mark.usefixtures("configured")


@pytest.fixture(scope="module")
def store(cluster: LocalCluster) -> Iterator[blockstore.Store]:
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as connected:
        yield connected


def make_objects(seed: int) -> dict[str, bytes]:
    rng = random.Random(seed)
    return {f"{seed}/{size}": rng.randbytes(size) for size in (0, 100, 70 * KiB, MiB + 1)}


def read_objects(bucket: blockstore.Bucket) -> dict[str, bytes]:
    return {entry.name: bucket.get(entry.name) for entry in bucket.list()}


def test_commands_copy_snapshot_and_restore(command: CommandRunner, tmp_path: Path) -> None:
    files = make_objects(1)
    write_files(str(tmp_path / "in"), files)
    command("bucket", "create", "manual")
    command("cp", "-r", tmp_path / "in", "manual:docs")
    command("snapshot", "create", "manual@before")
    command("rm", "manual:docs/1/100")
    assert command("restore", "manual:docs/1/100", "--at", "before", "--yes", "--json").json()["added"] == 1
    command("cp", "-r", "manual:docs", tmp_path / "out")
    assert read_files(str(tmp_path / "out")) == files
    command.wait_until_healthy()


def test_stat_imports_no_event_loop_and_no_server(store: blockstore.Store) -> None:
    store.create_bucket("imports").put("a", b"1")
    modules = record_start("stat", "imports:a").modules
    assert not modules & {"trio", "asyncio", "zmq"}
    servers = ("control.state.views", "consensus", "volume.serving", "daemon.embedded", "gateway", "backup")
    assert not modules & {f"blockstore.{name}" for name in servers}
    assert sum(name.startswith("blockstore") for name in modules) <= 350  # Each costs about 0.5 ms.


def test_s3_gateway_process_shares_objects_with_the_api(store: blockstore.Store) -> None:
    bucket, key = store.create_bucket("web"), store.create_access_key("smoke", "write")
    content, port = random.Random(2).randbytes(300 * KiB), find_free_ports(1)
    serve = ["s3", "serve", "--listen", f"127.0.0.1:{port}", "--json"]
    with (
        subprocess.Popen(
            [sys.executable, "-m", "blockstore_cli.main", *serve], stdout=subprocess.PIPE
        ) as gateway,
        closing(harness.client(port, key)) as s3,
    ):
        try:
            assert json.loads(gateway.stdout.readline())["endpoint"] == f"http://127.0.0.1:{port}"
            s3.put_object(Bucket="web", Key="from-s3", Body=content)
            assert bucket.get("from-s3") == content
            bucket.put("from-api", content[::-1])
            assert s3.get_object(Bucket="web", Key="from-api")["Body"].read() == content[::-1]
        finally:
            gateway.terminate()


def test_asyncio_api_writes_concurrently(cluster: LocalCluster) -> None:
    objects = make_objects(3)

    async def write_and_read() -> dict[str, bytes]:
        async with blockstore.asyncio.connect(cluster.location, credentials=cluster.credentials) as store:
            bucket = await store.create_bucket("tasks")
            await asyncio.gather(*(bucket.put(name, content) for name, content in objects.items()))
            return {entry.name: await bucket.get(entry.name) async for entry in bucket.list()}

    assert asyncio.run(write_and_read()) == objects


def test_bucket_tree_and_device_survive_kill_and_restart(
    cluster: LocalCluster, store: blockstore.Store, command: CommandRunner
) -> None:
    bucket, tree = store.create_bucket("photos"), store.create_file_tree("home")
    device = store.create_block_device("disk", 4 * MiB)
    objects, files, image = {}, {}, bytearray(4 * MiB)

    def write(seed: int) -> None:
        objects.update(make_objects(seed))
        for name, content in make_objects(seed).items():
            bucket.put(name, content)
        content, offset = random.Random(seed).randbytes(200 * KiB), seed * 100_000
        files[str(seed)] = image[offset : offset + len(content)] = content
        tree.write(f"/{seed}", content)
        device.write(offset, content)
        device.flush()

    def verify() -> None:
        assert read_objects(bucket) == objects
        assert {name: tree.read(f"/{name}") for name in tree.listdir("/")} == files
        assert device.read(0, len(image)) == image

    write(4)
    owner_id = next(volume.owner for volume in store.buckets() if volume.name == "photos")
    owner = next(node for node in cluster.nodes if node.node == owner_id)
    owner.kill()
    try:
        verify()
        write(5)
    finally:
        owner.start()
    command.wait_until_healthy()
    write(6)
    verify()


def test_blocking_bucket_copies_directories(store: blockstore.Store, tmp_path: Path) -> None:
    files = {**make_objects(7), "large": random.Random(7).randbytes(5 * MiB)}
    write_files(str(tmp_path / "in"), files)
    bucket = store.create_bucket("directories")
    bucket.put("old", b"old")
    assert bucket.copy_in(tmp_path / "in", delete=True).names == len(files)
    assert bucket.copy_out("", tmp_path / "out").names == len(files)
    assert bucket.copy_in(tmp_path / "out", checksum=True).names == 0
    assert read_files(str(tmp_path / "out")) == read_objects(bucket) == files


def test_backup_is_restored(
    store: blockstore.Store, command: CommandRunner, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    objects, repository = make_objects(8), tmp_path / "repository"
    store.create_bucket("saved").put_many(objects.items())
    command("backup", "init", repository)
    command("backup", "run", repository, "saved")
    command("backup", "restore", repository, "saved:", tmp_path / "restored")
    assert read_files(str(tmp_path / "restored")) == objects
