"""Closes the stores that fsspec and unpickling keep open until the process exits.

Such a store takes over its directory when the test closes its own handle. Its node would then keep running
during later tests, where simulations would observe it, because they patch classes for the whole process.
"""

from __future__ import annotations

import sys


def close_cached_stores() -> None:
    if store_cache := sys.modules.get("blockstore.gateway.fsspec.store_cache"):
        import fsspec

        for cached in list(store_cache._open_stores().values()):
            cached.store.close()
        store_cache._open_stores().clear()
        fsspec.get_filesystem_class("blockstore").clear_instance_cache()
    if shared_bridge := sys.modules.get("blockstore.api.shared_bridge"):
        bridges = shared_bridge._unpickled_bridges()
        for bridge in bridges.values():
            bridge.close()
        bridges.clear()
