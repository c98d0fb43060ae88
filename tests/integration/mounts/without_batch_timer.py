"""Runs the CLI so that pending changes of `--stored-by-fsync` never depend on the machine's speed."""

from __future__ import annotations

from blockstore.gateway.fuse.cache import batch_conflicts, batching, inodes, tree_access
from blockstore_cli import main

if __name__ == "__main__":
    batching.BATCH_DELAY_SECONDS = tree_access.CONFIRMED_SECONDS = inodes.TRUST_SECONDS = 1e6
    batch_conflicts.SHARED_SECONDS = 0
    main.main()
