"""Fixtures for an embedded store that a module shares. Each test uses its own buckets."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import blockstore


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("embedded") / "store"


@pytest.fixture(scope="module")
def store(directory: Path) -> Iterator[blockstore.Store]:
    """The store, held open for the whole module so that commands take only milliseconds."""
    with blockstore.open(directory) as opened:
        yield opened


@pytest.fixture(autouse=True)
def select_store(directory: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Make the commands of the importing module use the store in `directory` by default."""
    monkeypatch.setenv("BLOCKSTORE", str(directory))
    monkeypatch.delenv("BLOCKSTORE_CREDENTIALS", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
