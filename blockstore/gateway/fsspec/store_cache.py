"""The per-process cache of open stores that fsspec file systems share.

fsspec creates a file system for each thread, caches it until the process exits, and cannot close it. A store
therefore stays open while a file system refers to it, and is released by garbage collection.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import cache
from typing import Any
from weakref import WeakValueDictionary, finalize

from blockstore.api import blocking
from blockstore.api.internal import bridge_of
from blockstore.client.location import ClusterLocation, EmbeddedLocation, PathLike, resolve
from blockstore.gateway.fsspec.empty_directories import EmptyDirectories

Location = PathLike | tuple[PathLike, ...] | None


class OpenStore:
    def __init__(self, store: blocking.Store) -> None:
        self.store = store
        self.empty_directories = EmptyDirectories()
        # This avoids `__del__`: in a reference cycle, the bridge's finalizer could run first and warn of an
        # unclosed store. `close_nowait` never blocks, so any thread may run it. At exit, the bridge
        # closes itself.
        finalize(self, bridge_of(store).close_nowait).atexit = False


@cache
def _open_stores() -> WeakValueDictionary[ClusterLocation | EmbeddedLocation, OpenStore]:
    """Return the process-wide weak cache of open stores, by location."""
    return WeakValueDictionary()


def open_store(location: Location, credentials: PathLike | None, *, create: bool = False) -> OpenStore:
    """Return the cached store, opening it if needed. With `create`, create a missing embedded store.

    There is no lock, because forked children would inherit it. If two threads race, one releases the store
    that it opened.
    """
    key = resolve(location, credentials)
    if (cached := _open_stores().get(key)) is not None:
        return cached
    store = blocking.open(location, credentials=credentials, create=create)
    return _open_stores().setdefault(key, OpenStore(store))


def make_absolute(location: Any) -> Any:
    """Make local paths absolute, so that they stay valid after `chdir` and in other processes."""
    if isinstance(location, str) and ("://" in location or location.startswith("~") or not location):
        return location
    if isinstance(location, str | os.PathLike):
        return os.path.abspath(location)
    return tuple(make_absolute(item) for item in location) if isinstance(location, Iterable) else location
