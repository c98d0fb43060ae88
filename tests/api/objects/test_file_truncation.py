"""Truncating an open bucket file behaves as on a local file."""

from __future__ import annotations

from pathlib import Path

import pytest

import blockstore


@pytest.mark.parametrize("size", [1, 3, 10])
def test_truncate_shrinks_or_extends_and_keeps_the_position(tmp_path: Path, size: int) -> None:
    with blockstore.open(tmp_path) as store:
        bucket = store.create_bucket("b")
        with bucket.open("x", "wb") as file:
            file.write(b"abc")
            assert (file.truncate(size), file.tell()) == (size, 3)
        assert bucket.get("x") == b"abc".ljust(size, b"\0")[:size]
