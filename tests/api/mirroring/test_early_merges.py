"""Mirrors, backups and diffs stay correct when spans are merged or split under a snapshot."""

from itertools import combinations

import pytest

import blockstore
from tests.support import volume_pair
from tests.support.backup.fixtures import SECRET, guesses_are_cheap
from tests.support.command_line import command
from tests.support.early_merges import CASES, NAME, MergedVolume, find_wrong_blocks, force_advice

__all__ = ["command", "guesses_are_cheap"]


@pytest.mark.parametrize(("kind", "advice"), CASES)
def test_incremental_copies_match_their_snapshots(tmp_path, monkeypatch, command, kind, advice):
    force_advice(tmp_path / "advice", monkeypatch.setattr)
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", SECRET)
    repository, backups = tmp_path / "repository", {}
    command("backup", "init", repository)

    def copy(snapshot):
        volume_pair.run(tmp_path / "store", volume_pair.copy, NAME, "mirror")
        source.check(store, "mirror", source.content)
        [backups[snapshot]] = store.backup(repository, [NAME], key=SECRET)

    with blockstore.open(tmp_path / "store") as store:
        source = MergedVolume(store, kind, tmp_path / "advice")
        volume_pair.run(tmp_path / "store", volume_pair.create_mirror, NAME, "mirror")
        source.run_history(advice, copy)
        for name, expected in source.snapshots.items():
            source.check(store, "mirror", expected, name)
            restore = ("backup", "restore", repository, f"{NAME}:", f"{name}:", "--at", backups[name].version)
            command(*restore, "--store", tmp_path / "store")
            source.check(store, name, expected)
        if kind == "device":
            check_diffs(source)


def check_diffs(source):
    """Check that the diff between any two snapshots turns the older content into the newer one."""
    for (since, old), (until, new) in combinations(source.snapshots.items(), 2):
        image = bytearray(old)
        for change in source.volume.diff(since, until):
            changed = slice(change.offset, change.offset + change.length)
            image[changed] = new[changed] if change.kind == "written" else bytes(change.length)
        assert not find_wrong_blocks(image, new), (since, until)
