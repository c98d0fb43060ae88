"""Backup commands call damage by its name, and name the affected files by their paths."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import blockstore
from blockstore.backup.volume import BackupVolume
from blockstore.errors import Corrupt
from blockstore.ids import MiB
from tests.support.command_line import run

MARKER = b"the last write"


@pytest.fixture(autouse=True)
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BLOCKSTORE", "./store")
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", "correct horse")
    assert run("backup init ./repository") == 0


def test_damaged_journal_is_reported_as_damage(capsys: pytest.CaptureFixture[str]) -> None:
    with blockstore.open("store") as store:
        store.create_file_tree("home").write("/file", MARKER)
        store.create_bucket("intact").put("name", b"value")
    with blockstore.open("store") as store:  # Until its chunk is sealed, the write would count as torn.
        store.file_tree("home").mkdir("/later")
    for path in Path("store").glob("*/fragments/*"):
        with path.open("r+b") as file:
            if (offset := file.read(8 * MiB).find(MARKER)) >= 0:
                file.seek(offset)
                file.write(b"?")
    assert run("backup run ./repository") == Corrupt.exit_code
    out, err = capsys.readouterr()
    assert re.search(r"back up home: .* is damaged", err)
    assert "intact: 1 entries" in out
    assert run("fs delete home --yes") == Corrupt.exit_code
    assert run("fs delete home --yes --even-held") == 0
    assert run("backup run ./repository") == 0


def test_unreadable_values_are_named_by_path_or_range(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with blockstore.open("store") as store:
        tree = store.create_file_tree("home")
        tree.mkdir("/dir")
        tree.write("/dir/small", MARKER)
        tree.write("/dir/large", b"x" * MiB + MARKER)
        tree.write("/dir/linked", MARKER + b"x" * MiB + MARKER)
        tree.link("/dir/linked", "/dir/other")
        tree.write("/intact", b"x")
        store.create_block_device("vm", 4 * MiB).write(MiB + 4096, MARKER.ljust(4096))
    read = BackupVolume.read

    def fail_on_marker(volume: BackupVolume, keys: list[bytes], at: int) -> list[bytes]:
        values = read(volume, keys, at)
        if any(value.startswith(MARKER) for value in values):
            raise Corrupt("A chunk", "checksum mismatch")
        return values

    def names_in(line: str) -> set[str]:
        assert run(line) == Corrupt.exit_code
        text = "".join(capsys.readouterr())
        assert "\\x" not in text
        return set(re.findall(r"/dir/\w+|/intact|bytes \d+ to \d+", text))

    monkeypatch.setattr(BackupVolume, "read", fail_on_marker)
    paths = {"/dir/small", "/dir/large", "/dir/linked"}
    everything = {*paths, f"bytes {MiB + 4096} to {MiB + 8192}"}
    assert names_in("backup run ./repository") == everything
    assert names_in("backup verify ./repository --read-data") == everything
    assert names_in("backup drill ./repository") == everything
    assert names_in("backup restore ./repository home: copy:") == paths
    assert names_in("backup restore ./repository home: ./out") >= paths
