"""Tiny page sizes, so that even short listings exercise pagination."""

from __future__ import annotations

import pytest

PAGE_SIZES = {
    "devices.diff.SPANS_PER_DIFF": 1,  # fewer spans than a page of changes can name
    "client.history.PAGE_CHANGES": 5,
    "client.reads.index_fetch.PAGE_KEYS": 3,
    "client.reads.batch_read.LOOKUP_KEYS_MAX": 3,
    # Affects only embedded stores, where it can produce empty pages.
    "volume.lsm.versioned_map.CHANGES_EXAMINED_MAX": 4,
    "objects.reading.PAGE_KEYS": 3,
    "objects.restoring.PAGE_KEYS": 3,
}


def use_small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make clients in this process request tiny pages."""
    for name, n_entries in PAGE_SIZES.items():
        monkeypatch.setattr(f"blockstore.{name}", n_entries)
