"""Release 199d93c and the current release can share a deduplicated repository."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

import pytest

from blockstore.backup.prune import prune
from blockstore.backup.verify import verify_files
from blockstore.ids import KiB, MiB
from tests.support.backup.fixtures import SECRET, BackupHarness
from tests.support.processes.release import released


def test_both_releases_write_to_one_repository(
    harness: BackupHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", SECRET)
    location = str(harness.directory)

    def older(*line: str) -> None:
        command = [*released("199d93c"), sys.executable, "-m", "blockstore_cli.main"]
        subprocess.run([*command, "--store", str(tmp_path / "older"), *line], check=True, capture_output=True)

    rng = random.Random(1)
    for number in range(3):
        harness.bucket.put(f"{number}", rng.randbytes(400 * KiB))
    first = harness.back_up().path
    for number in range(3):
        harness.bucket.rename(f"{number}", f"new {number}")
    harness.bucket.put("more", rng.randbytes(MiB))
    assert harness.back_up().n_stored_bytes < MiB + KiB
    content = harness.present()

    older("bucket", "create", "theirs")
    (tmp_path / "x").write_bytes(content["new 1"])
    older("cp", str(tmp_path / "x"), "theirs:x")
    older("backup", "run", location)
    older("backup", "verify", location, "--read-data")
    older("backup", "restore", location, "photos:", str(tmp_path / "restored"))
    assert {path.name: path.read_bytes() for path in (tmp_path / "restored").iterdir()} == content
    older("backup", "prune", location, first.rpartition("/")[2], "--now", "--yes")
    assert harness.content() == content
    harness.bucket.put("again", content["more"])
    assert harness.back_up().n_stored_bytes == 0
    prune(harness.repository, [], now=True)
    assert harness.content() == harness.present()
    assert verify_files(harness.repository, read_data=True, on_progress=lambda *_: None) == {}
