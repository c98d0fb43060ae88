"""Prune with files whose modification times lie in the future, or that an import brought back."""

from __future__ import annotations

import os
import time
from pathlib import Path

from blockstore.backup.prune import prune
from blockstore.backup.verify import verify_files
from tests.support.backup.fixtures import BackupHarness

DAY = 86_400.0


def date(path: Path, days_from_now: float) -> None:
    when = time.time() + days_from_now * DAY
    os.utime(path, (when, when))


def two_versions(harness: BackupHarness) -> tuple[str, str]:
    """Create two week-old versions that share no file."""
    paths = []
    for value in (b"1", b"2"):
        harness.bucket.put("a", value)
        paths.append(harness.back_up().path)
        date(harness.directory / paths[-1], -7)
    return paths[0], paths[1]


def intact_versions(harness: BackupHarness) -> set[str]:
    assert verify_files(harness.repository, read_data=True, on_progress=lambda *_: None) == {}
    return {version_file.path for version_file in harness.repository.versions()}


def test_mark_from_the_future_neither_blocks_prune_nor_deletes(harness: BackupHarness) -> None:
    old, new = two_versions(harness)
    prune(harness.repository, [old])
    date(harness.directory / "marks/00000001", 5000)
    prune(harness.repository, [old])
    assert intact_versions(harness) == {old, new}
    date(harness.directory / "marks/00000002", -1)
    prune(harness.repository, [])
    assert intact_versions(harness) == {new}


def test_version_file_from_the_future_can_be_pruned(harness: BackupHarness) -> None:
    old, new = two_versions(harness)
    date(harness.directory / old, 5000)
    prune(harness.repository, [old])
    date(harness.directory / "marks/00000001", -1)
    prune(harness.repository, [old])
    assert intact_versions(harness) == {new}


def test_reimported_version_keeps_its_data_while_it_exists(harness: BackupHarness) -> None:
    old, new = two_versions(harness)
    prune(harness.repository, [old])
    date(harness.directory / "marks/00000001", -1)
    date(harness.directory / old, -0.5)
    prune(harness.repository, [old])
    assert intact_versions(harness) == {old, new}
