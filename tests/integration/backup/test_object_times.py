"""The times of objects that come back from a backup."""

import pytest

import blockstore
from blockstore.api.internal import bridge_of
from blockstore.backup.volume import BackupVolume
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import ANY, KeyWrite
from blockstore.models.bucket import encode_meta
from tests.support.backup.own_store import repository, select_store, store
from tests.support.command_line import command
from tests.support.s3 import harness

__all__ = ["command", "repository", "select_store", "store"]


def put_at(store, seconds, name, data):
    [view] = (view for view in store.buckets() if view.name == "docs")
    write = KeyWrite(name.encode(), encode_meta(None, seconds), len(data), crc32c(data), ANY)
    BackupVolume(bridge_of(store), view).change([write], [data])


def test_restore_of_a_versioned_bucket_keeps_last_modified(command, store, repository):
    store.create_bucket("docs").set_versioning()
    times = {f"_delta_log/{number}.json": 1e9 + 60 * number for number in range(4)}
    for name, seconds in times.items():
        put_at(store, seconds, name, b"{}")
    command("backup", "run", repository)
    command("backup", "restore", repository, "docs:", "copy:")
    assert store.bucket("copy").versioning().state == "enabled"
    with harness.gateway(repository.parent / "store") as port:
        listed = harness.client(port, store.create_access_key("key", "read")).list_objects_v2(Bucket="copy")
    assert {each["Key"]: each["LastModified"].timestamp() for each in listed["Contents"]} == times


@pytest.mark.parametrize("other_time", [1e9 - 60, 1e9 + 60])
def test_restore_over_an_object_sets_the_current_time_once(command, store, repository, other_time):
    bucket = store.create_bucket("docs")
    put_at(store, 1e9, "x", b"saved")
    command("backup", "run", repository)
    bucket.delete("x")
    put_at(store, other_time, "x", b"other")
    started = bucket.put("clock", b"").modified
    line = ("backup", "restore", repository, "docs:x", "docs:x", "--yes")
    command(*line)
    restored = bucket.stat("x")
    assert (bucket.get("x"), restored.modified > started) == (b"saved", True)
    command(*line)
    assert bucket.stat("x") == restored


def test_rebuild_keeps_a_time_that_is_earlier_than_in_a_snapshot(command, store, repository):
    bucket = store.create_bucket("docs")
    put_at(store, 1e9 + 60, "x", b"in the snapshot")
    bucket.snapshot("s")
    bucket.delete("x")
    put_at(store, 1e9, "x", b"imported")
    command("backup", "run", repository)
    command("backup", "rebuild", repository, "--store", repository.parent / "rebuilt")
    with blockstore.open(repository.parent / "rebuilt") as rebuilt:
        copy = rebuilt.bucket("docs")
        assert (copy.at("s").stat("x").modified, copy.stat("x").modified) == (1e9 + 60, 1e9)
