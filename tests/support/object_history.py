"""Views of a versioned bucket for comparisons, and control of the clocks that date its versions."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from functools import partialmethod

import pytest

from blockstore.api.store_methods.base import StoreResources
from blockstore.runtime.loop.idle_clock import IdleClock
from blockstore.runtime.loop.real_clock import RealClock

DAY = 86_400


def read_objects(bucket, prefix=""):
    return {info.name.removeprefix(prefix): bucket.get(info.name) for info in bucket.list(prefix)}


def read_history(bucket):
    """Return the setting, and every version with its ID, times, etag, locks and bytes."""
    versions = [(each, each.info and bucket.get(each.name, version=each.id)) for each in bucket.versions()]
    return bucket.versioning(), versions


class WallClock:
    """The wall clock of all stores in this process."""

    def __init__(self):
        self.offset = 0.0

    def now(self):
        return time.time() + self.offset

    def mark(self):
        """Return a time that lies between the earlier writes and the later ones."""
        self.offset += 0.01
        marked = datetime.fromtimestamp(self.now(), UTC)
        self.offset += 0.01
        return marked


@pytest.fixture
def wall(monkeypatch):
    clock = WallClock()
    for kind in (RealClock, IdleClock):
        monkeypatch.setattr(kind, "wall", lambda _: clock.now())
    initialize = StoreResources.__init__
    monkeypatch.setattr(StoreResources, "__init__", partialmethod(initialize, wall=clock.now))
    return clock
