"""A stand-in for the `trio` module that imports it on first use.

The blocking client of a cluster never runs trio, whose import is a fifth of a short command's CPU time.
Modules that this client shares with the async API import `trio` from here, and use it only inside functions.
A process that runs an event loop has imported trio by then, so the import never stalls a loop.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

from blockstore.runtime.machine.fork_safety import no_forks_in_imports

__all__ = ["trio"]

if TYPE_CHECKING:
    import trio
else:

    @cache
    def _import_trio():
        with no_forks_in_imports:
            import trio as module
        return module

    class _LazyTrio:
        def __getattribute__(self, name):
            return getattr(_import_trio(), name)

    trio = _LazyTrio()
