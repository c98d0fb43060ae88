"""Mirrors and incremental backups stay correct when shared data moves, or leaves the source of a clone."""

import random

import pytest

import blockstore
from blockstore.ids import KiB
from tests.support import volume_pair
from tests.support.backup.fixtures import SECRET, guesses_are_cheap
from tests.support.command_line import command
from tests.support.waiting import wait_for

__all__ = ["command", "guesses_are_cheap"]

N_VALUES, VALUE_BYTES, KEPT_STEP = 160, 512 * KiB, 8


class ModeledVolume:
    """A bucket or a tree without directories, and what it should contain."""

    def __init__(self, store, kind, name, command):
        self.store, self.kind, self.name, self.command, self.content = store, kind, name, command, {}

    def open(self, name=None):
        return (self.store.bucket if self.kind == "bucket" else self.store.file_tree)(name or self.name)

    def write(self, key):
        volume, self.content[key] = self.open(), random.Random(key).randbytes(VALUE_BYTES)
        (volume.put if self.kind == "bucket" else volume.write)(key, self.content[key])

    def copy(self, source, target):
        if self.kind == "bucket":
            self.open().copy(source, target)
        else:
            self.command("fs", "cp", f"{self.name}:{source}", f"{self.name}:{target}")
        self.content[target] = self.content[source]

    def delete(self, key):
        volume = self.open()
        (volume.delete if self.kind == "bucket" else volume.unlink)(key)
        del self.content[key]

    def check(self, name, expected, snapshot=None):
        view = self.open(name).at(snapshot) if snapshot else self.open(name)
        keys = [info.name for info in view.list()] if self.kind == "bucket" else view.listdir()
        assert sorted(keys) == sorted(expected), name
        read = view.get if self.kind == "bucket" else view.read
        assert [key for key, value in expected.items() if read(key) != value] == [], name


@pytest.mark.parametrize("is_clone", [False, True])
@pytest.mark.parametrize("kind", ["bucket", "tree"])
def test_incremental_copies_survive_moves_of_shared_data(tmp_path, monkeypatch, command, kind, is_clone):
    location, repository, versions = tmp_path / "store", tmp_path / "repository", {}
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", SECRET)
    monkeypatch.setenv("BLOCKSTORE", str(location))
    command("backup", "init", repository)

    def copy_incrementally():
        volume_pair.run(location, volume_pair.copy, volume.name, "mirror")
        volume.check("mirror", volume.content)
        [backup] = store.backup(repository, [volume.name], key=SECRET)
        versions[backup.version] = dict(volume.content)

    with blockstore.open(location) as store:
        (store.create_bucket if kind == "bucket" else store.create_file_tree)("source")
        volume = ModeledVolume(store, kind, "source", command)
        for number in range(N_VALUES):
            volume.write(f"value-{number}")
        for number in range(0, N_VALUES, KEPT_STEP):
            volume.copy(f"value-{number}", f"copy-{number}")
        if is_clone:
            volume.open().snapshot("s")
            volume.open().clone("s", "clone")
            (store.delete_bucket if kind == "bucket" else store.delete_file_tree)("source")
            volume.name = "clone"
        volume_pair.run(location, volume_pair.create_mirror, volume.name, "mirror")
        copy_incrementally()

        for number in range(N_VALUES):
            if number % (2 * KEPT_STEP):  # Half of the copies lose their originals.
                volume.delete(f"value-{number}")
        volume.open().snapshot("sparse")
        sparse = dict(volume.content)
        copy_incrementally()

        distinct_bytes = N_VALUES // KEPT_STEP * VALUE_BYTES
        facts = wait_for(volume.open().facts, lambda facts: facts["packed_bytes"] >= distinct_bytes // 2)
        assert facts["packed_bytes"] <= 1.1 * distinct_bytes
        volume.copy("copy-0", "late-copy")
        volume.delete(f"copy-{KEPT_STEP}")
        volume.write("late")
        copy_incrementally()

        volume.check(volume.name, volume.content)
        for name in (volume.name, "mirror"):
            volume.check(name, sparse, "sparse")
        assert len(versions) == 3
        for number, (version, expected) in enumerate(versions.items()):
            command("backup", "restore", repository, f"{volume.name}:", f"v{number}:", "--at", version)
            volume.check(f"v{number}", expected)
