"""An embedded store and two controllers on real sockets."""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path

import pytest

import blockstore
from tests.support.csi_controller import Sidecars, running_controller


@pytest.fixture
def embedded(tmp_path: Path) -> Generator[blockstore.Store]:
    with blockstore.open(tmp_path / "store") as store:
        yield store


@pytest.fixture
def sidecars(embedded: blockstore.Store) -> Generator[Sidecars]:
    with running_controller(embedded) as running:
        yield running


@pytest.fixture
def rival(embedded: blockstore.Store) -> Generator[Sidecars]:
    with running_controller(embedded) as running:
        yield running
