from __future__ import annotations

import pytest

from tests.support.mounts.fixtures import enter_mount_namespace


@pytest.fixture(scope="session", autouse=True)
def one_mount_namespace() -> None:
    """Enter the namespace before any test runs. A thread that trio has cached would stay in the old one."""
    enter_mount_namespace()
