"""The stores that file systems of this process use: one of each, however many use it.

fsspec makes a file system for each thread, keeps it until the process ends, and has no way to close one. So a
store is open as long as a file system of it is there, and then lets go by itself."""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import cache
from typing import Any
from weakref import WeakValueDictionary, finalize

from blockstore.api import blocking
from blockstore.api.location import Cluster, Directories, PathLike, resolve

Location = PathLike | tuple[PathLike, ...] | None


class OpenStore:
    def __init__(self, store: blocking.Store) -> None:
        self.store = store
        # Not `__del__`: in a reference cycle the bridge's own could run first and warn of an unclosed store.
        # `let_go` waits for nothing, so any thread may run it at any time. At exit the bridge closes itself.
        finalize(self, store.bridge.let_go).atexit = False


@cache
def _known() -> WeakValueDictionary[Cluster | Directories, OpenStore]:
    return WeakValueDictionary()


def open_store(location: Location, credentials: PathLike | None, *, create: bool = False) -> OpenStore:
    """`create`: make an embedded one if there is none. No lock: children made by fork would inherit it. Of
    two threads that come first together, one lets go of what it opened."""
    place = resolve(location, credentials)
    if (found := _known().get(place)) is not None:
        return found
    store = blocking.open(location, credentials=credentials, create=create)
    return _known().setdefault(place, OpenStore(store))


def absolute(said: Any) -> Any:
    """A place that stays the same wherever the program, or a process that it sends this to, goes."""
    if isinstance(said, str) and ("://" in said or said.startswith("~") or not said):
        return said
    if isinstance(said, str | os.PathLike):
        return os.path.abspath(said)
    return tuple(absolute(one) for one in said) if isinstance(said, Iterable) else said
