"""Fixtures for node tests."""

from __future__ import annotations

import pytest

from tests.unit.node.disks import DiskHarness


@pytest.fixture
def harness() -> DiskHarness:
    harness = DiskHarness()
    harness.disk.settle()
    return harness
