"""Two embedded stores."""

from __future__ import annotations

import pytest

import blockstore


@pytest.fixture
def source(tmp_path):
    with blockstore.open(tmp_path / "source") as store:
        yield store


@pytest.fixture
def target(tmp_path):
    with blockstore.open(tmp_path / "target") as store:
        yield store
