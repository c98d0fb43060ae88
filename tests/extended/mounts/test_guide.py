"""The mount examples in the manual work as written."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from tests.support.doc_examples import console_commands, follow, prepare_reader, terminals


@pytest.fixture
def env(namespace: None, tmp_path: Path) -> Iterator[dict[str, str]]:
    """Yield the reader's environment, and unmount what a failed example leaves behind."""
    env = prepare_reader(tmp_path)
    yield env
    if os.path.ismount(tmp_path / "mnt"):
        subprocess.run(["blockstore", "umount", "mnt"], cwd=tmp_path, env=env, check=True)


def test_mounts_guide(tmp_path: Path, env: dict[str, str]) -> None:
    follow(*terminals("docs/guides/mounts.md"), folder=tmp_path, env=env)
    with blockstore.open(tmp_path / "data") as store:
        assert store.file_tree("home").read("/a.txt") == b"hello\n"


def test_quickstart_mount(tmp_path: Path, env: dict[str, str]) -> None:
    with blockstore.open(tmp_path / "tour") as store:
        store.create_file_tree("home").mkdir("/docs")
    commands = console_commands("docs/start/quickstart.md")
    assert "blockstore mount" in commands
    follow(commands, "", folder=tmp_path, env=env | {"BLOCKSTORE": "./tour"})
