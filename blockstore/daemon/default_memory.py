"""The memory budget of a node that was started without one."""

from __future__ import annotations

import logging

import trio

from blockstore.ids import GiB
from blockstore.runtime.machine.memory import memory_bytes
from blockstore.runtime.machine.memory_sharing import MemoryClaim
from blockstore.volume.memory.budget_driver import NodeMemory
from blockstore.volume.memory.shares import BUDGET_BYTES_MIN

log = logging.getLogger("blockstore.daemon")

MACHINE_SHARE = 4
"""Daemons share one part in this many. The page cache, which holds the fragments, needs the rest."""

EMBEDDED_BYTES_MAX = 1 * GiB
"""The largest default of an embedded store, whose process belongs to an application."""

RECOUNT_SECONDS = 5.0
"""How often a daemon looks for daemons that have started or stopped, and for changed cgroup limits."""


def read_embedded_budget() -> int:
    """Return the default budget of an embedded store."""
    return max(BUDGET_BYTES_MIN, min(EMBEDDED_BYTES_MAX, memory_bytes() // MACHINE_SHARE))


def read_daemon_budget(claim: MemoryClaim) -> int:
    """Return the current default budget of the daemon that holds `claim`."""
    return max(BUDGET_BYTES_MIN, claim.read_part_bytes() // MACHINE_SHARE)


async def follow_daemon_budget(claim: MemoryClaim, memory: NodeMemory) -> None:
    """Resize the node's budget whenever its part of the machine changes, until canceled."""
    while True:
        await trio.sleep(RECOUNT_SECONDS)
        budget_bytes = await trio.to_thread.run_sync(read_daemon_budget, claim)
        if budget_bytes != memory.budget.shares.total:
            log.info("memory_budget_changed bytes=%d", budget_bytes)
            memory.set_total(budget_bytes)
