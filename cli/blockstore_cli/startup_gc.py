"""Pausing the garbage collector while a command imports its modules.

Imports create many objects and almost no garbage, so collecting during them is wasted work.
"""

from __future__ import annotations

import gc
from collections.abc import Generator
from contextlib import contextmanager

_is_paused = False


def pause_collector() -> None:
    """Disable the collector until `resume_collector` is called."""
    global _is_paused
    if gc.isenabled():
        _is_paused = True
        gc.disable()


def resume_collector() -> None:
    """End the pause, if there is one, and exclude the imported objects from later collections."""
    global _is_paused
    if _is_paused:
        _is_paused = False
        gc.freeze()
        gc.enable()


@contextmanager
def without_collections() -> Generator[None]:
    """Disable the collector for a later step that consists mostly of imports, such as opening a store."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
