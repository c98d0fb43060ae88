"""A migration moves a bucket's history and locks, or refuses to finish."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

import blockstore
from blockstore.mirroring.copying import copier
from blockstore.mirroring.copying.versions_driver import PairVersioning


def test_history_and_locks_move_with_their_ids(source, target) -> None:
    bucket = source.create_bucket("data")
    bucket.put("key", b"null")
    bucket.snapshot("before")
    source.migrate(target)
    bucket.set_lock(mode="compliance", days=3)
    first = bucket.put("key", bytes(300_000)).sequence
    source.migrate(target)
    bucket.delete("key")
    source.migrate(target, finish=True)
    moved = target.bucket("data")
    assert (list(moved.versions()), moved.versioning()) == (list(bucket.versions()), bucket.versioning())
    assert (moved.get("key", version=first), moved.get("key", version="null")) == (bytes(300_000), b"null")
    with pytest.raises(blockstore.ObjectLocked):
        moved.delete_version("key", first)
    with pytest.raises(blockstore.ObjectLocked):
        target.delete_bucket("data")


def test_finish_refuses_a_copy_without_the_history(source, target, monkeypatch) -> None:
    bucket = source.create_bucket("data")
    bucket.set_versioning()
    bucket.put("key", b"old")
    bucket.delete("key")
    monkeypatch.setattr(copier, "follow_versioning", AsyncMock(return_value=PairVersioning(None, None)))
    with pytest.raises(blockstore.Corrupt):
        source.migrate(target, finish=True)
    assert target.migrations() == {"data": "receiving"}
