from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support import sources


@pytest.fixture(scope="package", autouse=True)
def release_syntax_trees() -> Iterator[None]:
    """They take more than 100 MB, which the worker's later tests need."""
    yield
    sources.checked_nodes.cache_clear()
    sources.parse.cache_clear()
