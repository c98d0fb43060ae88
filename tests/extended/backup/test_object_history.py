"""More random histories, and the cost of backing up a long one."""

from __future__ import annotations

import pytest

from blockstore.backup.volume import BackupVolume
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
    for turn in range(10):
        bucket.put_many({f"{number:05}": b"%d %d" % (turn, number) for number in range(10_000)})
    assert back_up(store, files).n_versions == 90_000
    changed, keys, read = [f"{number:05}" for number in range(0, 10_000, 100)], [], BackupVolume.read
    bucket.put_many(dict.fromkeys(changed, b"new"))
    monkeypatch.setattr(
        BackupVolume, "read", lambda self, batch, at: keys.extend(batch) or read(self, batch, at)
    )
    result = back_up(store, files)
    assert (keys, result.n_read_bytes, result.n_versions) == (
        [name.encode() for name in changed],
        300,
        90_100,
    )
