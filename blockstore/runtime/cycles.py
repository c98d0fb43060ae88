"""Tools that keep long-lived objects out of reference cycles.

A daemon hides old objects from the garbage collector (`loop/collector.py`), so only reference counting frees
them. An object that can live for seconds and is then dropped must therefore not be part of a cycle.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from types import MethodType
from typing import cast


def weak_callback[**P, T](method: Callable[P, T]) -> Callable[P, T]:
    """Return a callback for a bound method that does not keep the method's object alive.

    An object passes this to its own parts. Calling it after the object was freed raises `ReferenceError`.
    """
    assert isinstance(method, MethodType)
    function, reference = method.__func__, weakref.ref(method.__self__)

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        target = reference()
        if target is None:
            raise ReferenceError(f"{function.__qualname__} was called after its object was freed")
        return cast("T", function(target, *args, **kwargs))

    return call


def drop_tracebacks(error: BaseException) -> None:
    """Remove the frames from an error and its causes, so that an object in those frames can store it."""
    remaining, seen = [error], set[int]()
    while remaining:
        error = remaining.pop()
        if id(error) not in seen:
            seen.add(id(error))
            error.__traceback__ = None
            remaining += [cause for cause in (error.__cause__, error.__context__) if cause is not None]
