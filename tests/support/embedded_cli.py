"""Fixtures that run the command line in this process against an embedded store."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore_cli import main


@pytest.fixture(scope="module")
def shared_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, blockstore.Store]]:
    path = tmp_path_factory.mktemp("cli") / "store"
    with blockstore.open(path) as opened:
        yield path, opened


@pytest.fixture
def store(
    shared_store: tuple[Path, blockstore.Store], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> blockstore.Store:
    """The module's store, which commands use by default. The working directory is empty."""
    path, opened = shared_store
    monkeypatch.setenv("BLOCKSTORE", str(path))
    monkeypatch.delenv("BLOCKSTORE_CREDENTIALS", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.chdir(tmp_path)
    return opened


def run(command: str) -> int:
    """Return the exit code."""
    return main.run(command.split())


def write_files(root: str, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        Path(root, name).parent.mkdir(parents=True, exist_ok=True)
        Path(root, name).write_bytes(content)


def read_files(root: str) -> dict[str, bytes]:
    paths = (path for path in Path(root).rglob("*") if path.is_file())
    return {str(path.relative_to(root)): path.read_bytes() for path in paths}
