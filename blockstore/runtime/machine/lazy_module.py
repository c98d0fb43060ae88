"""Stand-ins for modules that most processes never use, because imports are most of a short process's time.

A module binds the real name for type checkers, and a stand-in otherwise:

    if TYPE_CHECKING:
        from blockstore.api import file_tree as tree_api
    else:
        tree_api = lazy_module("blockstore.api.file_tree")

Unlike an import inside a function, this keeps annotations resolvable and cannot be split by a fork. Only
clients use stand-ins: a node imports its modules before it starts, so that no import stalls its event loop.
"""

from __future__ import annotations

import importlib
from functools import cache
from types import ModuleType
from typing import Any

from blockstore.runtime.machine.fork_safety import no_forks_in_imports
from blockstore.runtime.machine.reentrancy import describe_refusal, run_inside


def lazy_module(name: str) -> Any:
    """Return a stand-in that imports the module at the first use of an attribute, inside a function."""

    @cache
    def import_module() -> ModuleType:
        with no_forks_in_imports:
            return run_inside(lambda: importlib.import_module(name))

    class LazyModule:
        def __getattribute__(self, attribute: str) -> Any:
            try:
                return getattr(import_module(), attribute)
            except AttributeError, ImportError:
                # A finalizer or handler has interrupted the import, and needs it before its call is refused.
                if no_forks_in_imports._is_owned():  # type: ignore[attr-defined]
                    raise describe_refusal() from None
                raise

    return LazyModule()
