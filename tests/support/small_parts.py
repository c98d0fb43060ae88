"""Lists come in parts: with parts of a few entries, a short list of a test has several, as a long one has."""

from __future__ import annotations

import pytest

PARTS = {
    "api.devices.block_diff.SPANS_PER_DIFF": 1,  # less than a part of changes names
    "client.history.PAGE_CHANGES": 5,
    "client.known_versions.PAGE_KEYS": 3,
    "client.many_values.LOOKUP_KEYS_MAX": 3,
    # Of an embedded store: parts may have nothing in them.
    "volume.lsm.versioned_map.CHANGES_EXAMINED_MAX": 4,
    "api.objects.reading.PAGE_KEYS": 3,
    "api.objects.restoring.PAGE_KEYS": 3,
}


def ask_for_small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients of this process do."""
    for name, n_entries in PARTS.items():
        monkeypatch.setattr(f"blockstore.{name}", n_entries)
