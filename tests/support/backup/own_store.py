"""Fixtures for tests that run backup commands against a store of their own."""

from __future__ import annotations

import subprocess
import sys

import pytest

import blockstore
from tests.support.backup.fixtures import SECRET
from tests.support.processes.release import released


@pytest.fixture(autouse=True)
def select_store(tmp_path, monkeypatch):
    monkeypatch.setenv("BLOCKSTORE", str(tmp_path / "store"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("BLOCKSTORE_BACKUP_PASSPHRASE", SECRET)


@pytest.fixture
def store(tmp_path):
    with blockstore.open(tmp_path / "store") as opened:
        yield opened


@pytest.fixture
def repository(command, tmp_path):
    command("backup", "init", tmp_path / "repository")
    return tmp_path / "repository"


def run_released_python(*arguments):
    """Run Python with the source of commit 5685fc84, the last one before release 0.3.0."""
    subprocess.run(
        [*released("5685fc84"), sys.executable, *map(str, arguments)], check=True, capture_output=True
    )


def run_released(*arguments):
    run_released_python("-m", "blockstore_cli.main", *arguments)
