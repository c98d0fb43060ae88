"""More random histories, and the cost of backing up a long one."""

from __future__ import annotations

import pytest

from blockstore.api.internal import bridge_of
from blockstore.backup.volume import BackupVolume
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import ANY, KeyWrite
from blockstore.models.bucket import encode_meta
from tests.integration.backup.test_object_history import back_up, check_random_history, files
from tests.support.backup.own_store import repository, select_store, store
from tests.support.command_line import command
from tests.support.object_history import wall

__all__ = ["command", "files", "repository", "select_store", "store", "wall"]


@pytest.mark.parametrize("seed", range(2, 8))
def test_random_history(seed, command, store, repository, files, wall, monkeypatch):
    check_random_history(seed, command, store, repository, files, wall, monkeypatch)


def test_100_changes_among_100_000_versions_cost_100_reads(store, files, monkeypatch):
    bucket = store.create_bucket("docs")
    bucket.set_versioning()
    volume, meta = BackupVolume(bridge_of(store), store.buckets()[0]), encode_meta(None, 1.0)
    for start in range(0, 100_000, 1_000):
        values = {b"%05d" % (number % 10_000): b"%d" % number for number in range(start, start + 1_000)}
        writes = [KeyWrite(key, meta, len(value), crc32c(value), ANY) for key, value in values.items()]
        volume.change(writes, [b"".join(values.values())])
    assert back_up(store, files).n_versions == 90_000
    changed, keys, read = [f"{number:05}" for number in range(0, 10_000, 100)], [], BackupVolume.read
    for name in changed:
        bucket.put(name, b"new")
    monkeypatch.setattr(
        BackupVolume, "read", lambda self, batch, at: keys.extend(batch) or read(self, batch, at)
    )
    result = back_up(store, files)
    assert (keys, result.n_read_bytes, result.n_versions) == (
        [name.encode() for name in changed],
        300,
        90_100,
    )
