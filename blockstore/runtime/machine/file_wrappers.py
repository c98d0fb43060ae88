"""The wrappers of a file, such as `io.TextIOWrapper`, `gzip.GzipFile` and pyarrow's `ParquetWriter`.

A wrapper is an object that has `write`, `close` and a finalizer, and that refers to the file or to another
wrapper. It may hold data that reaches the file only when it is closed, and it may close the file from its
finalizer. Python tells a file neither who wraps it nor why it is closed, so this module inspects the stack
and the heap.
"""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Iterator, Sequence
from contextlib import suppress
from types import FrameType
from typing import Any


def is_called_by_finalizer() -> bool:
    """Return True if a finalizer that has a Python frame is among the callers."""
    return any(map(_is_finalizer, _walk_stack()))


def find_constructing_wrappers() -> list[weakref.ref[Any]]:
    """Return the wrappers whose constructors are among the callers.

    A wrapper that opens its own file may refer to it only through native code, which the heap does not show.
    """
    wrappers = list[weakref.ref[Any]]()
    for frame in _walk_stack():
        if frame.f_code.co_name == "__init__" and _is_wrapper_type(type(owner := frame.f_locals.get("self"))):
            with suppress(TypeError):  # The class has no weak references.
                wrappers.append(weakref.ref(owner))
    return wrappers


class WrapperGraph:
    """The references among some files and their wrappers. Each layer of wrappers takes two heap scans."""

    def __init__(self, files: Sequence[object], owners: Sequence[object]) -> None:
        """Search from `files` and from `owners`, which are wrappers that are already known."""
        if gc.get_freeze_count() and set(map(id, files)) - set(map(id, gc.get_referrers(*map(vars, files)))):
            gc.unfreeze()  # `gc.freeze` has hidden a file, and so it may have hidden the file's wrappers.
        layer = {id(each): each for each in [*files, *owners]}
        wrappers = dict(layer)
        while layer:
            layer = {id(each): each for each in _find_holders(layer) if id(each) not in wrappers}
            wrappers |= layer
        self._holders = dict[int, list[Any]]()
        for wrapper in wrappers.values():
            for referent in gc.get_referents(wrapper):
                for held in list(referent.values()) if type(referent) is dict else [referent]:
                    if id(held) in wrappers:
                        self._holders.setdefault(id(held), []).append(wrapper)

    def find_wrappers(self, roots: Sequence[object]) -> list[Any]:
        """Return the roots and their direct and indirect wrappers, outermost first."""
        wrappers = self._find_outer(roots)
        outer = {key: self._find_outer([wrapper]) for key, wrapper in wrappers.items()}
        kept = list[int]()
        for key in wrappers:
            # A wrapper closes its own parts. The buffer of a `GzipFile`, for example, refers back to it.
            if not any(key in outer[inner] and inner in outer[key] for inner in kept):
                kept.append(key)
        return [wrappers[key] for key in sorted(kept, key=lambda key: len(outer[key]))]

    def _find_outer(self, roots: Sequence[object]) -> dict[int, Any]:
        """Return the roots and everything that wraps them by ID, nearest first."""
        queue, outer = list(roots), dict[int, Any]()
        for wrapper in queue:
            if id(wrapper) not in outer:
                outer[id(wrapper)] = wrapper
                queue += self._holders.get(id(wrapper), ())
        return outer


def _find_holders(layer: dict[int, Any]) -> list[Any]:
    """Return the wrappers that refer to the objects, directly or through their attributes.

    `gc.get_objects` would be simpler, but breaks another thread that is building a tuple.
    """
    referrers = gc.get_referrers(*layer.values())
    referrers += gc.get_referrers(*[each for each in referrers if type(each) is dict])
    return [each for each in referrers if _is_wrapper_type(type(each))]


def _is_wrapper_type(kind: type) -> bool:
    return all(any(name in vars(base) for base in kind.__mro__) for name in ("__del__", "write", "close"))


def _walk_stack() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        yield frame
        frame = frame.f_back


def _is_finalizer(frame: FrameType) -> bool:
    code = frame.f_code
    if code.co_name == "close":  # The finalizer of `io.IOBase` sets this attribute and calls `close`.
        return "_finalizing" in getattr(frame.f_locals.get("self"), "__dict__", ())
    if code is weakref.finalize.__call__.__code__:  # Its argument is None if the program calls it.
        return frame.f_locals.get("_") is not None
    return code.co_name == "__del__"
