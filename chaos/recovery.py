"""Waiting for a cluster to recover from a fault."""

from __future__ import annotations

import time
from collections.abc import Callable

import trio

from blockstore import aio
from blockstore.errors import BlockStoreError
from chaos.cluster import ChaosCluster
from chaos.partial_faults import EVICTED

SETTLE_SECONDS_MAX = 30.0
REPAIR_SECONDS_MAX = 180.0
READMISSION_SECONDS_MAX = 900.0
"""The delay of a readmission doubles with each eviction of the node."""
DAMAGE_CODES = {"fragments-damaged", "under-protected", "disk-put-back", "volume-waiting", "writes-lost"}


class RecoveryWaiter:
    """Each wait reports its timeout to the callback `violate`."""

    def __init__(
        self, site: ChaosCluster, store: aio.Store, violate: Callable[[str], None], log: Callable[[str], None]
    ) -> None:
        self._site, self._store, self._violate, self._log = site, store, violate, log

    async def wait_until_live(self) -> None:
        """Wait until all nodes are live. Report a violation on timeout."""
        with trio.move_on_after(SETTLE_SECONDS_MAX):
            while True:
                try:
                    status = await self._store.status(timeout=2.0)
                    if all(node.live for node in status.nodes) and len(status.nodes) == len(self._site.nodes):
                        return
                except BlockStoreError as error:
                    self._log(f"status request failed, retrying: {error}")
                await trio.sleep(0.1)
        self._violate(f"some nodes are still not live after {SETTLE_SECONDS_MAX:.0f} s")

    async def wait_until_readmitted(self) -> None:
        """Wait until no node is evicted. Otherwise the next step could exceed what the policies tolerate."""
        with trio.move_on_after(READMISSION_SECONDS_MAX):
            while True:
                try:
                    if all(fact.code != EVICTED for fact in (await self._store.status()).facts):
                        return
                except BlockStoreError as error:
                    self._log(f"status request failed, retrying: {error}")
                await trio.sleep(0.5)
        self._violate(f"a node is still evicted after {READMISSION_SECONDS_MAX:.0f} s")

    async def wait_until_repaired(self, seconds: float = REPAIR_SECONDS_MAX) -> None:
        """Start a scrub and wait until all damage is repaired. The clients keep running."""
        began, wall = time.monotonic(), self._site.read_wall_clock()
        started, pending = set[int](), "no status"
        with trio.move_on_after(seconds):
            while True:
                try:
                    disks = await self._store.scrub()
                    if any(disk.disk not in started for disk in disks):  # A scrub skips offline nodes.
                        started.update(disk.disk for disk in await self._store.scrub(begin=True))
                    unread = [disk.disk for disk in disks if disk.finished <= wall]
                    status = await self._store.status(timeout=2.0)
                    codes = {fact.code for fact in status.facts} & DAMAGE_CODES
                    pending = f"unscrubbed disks {unread}, repairs {status.repairs}, codes {sorted(codes)}"
                    if disks and not (unread or status.repairs or codes):
                        self._log(f"   repair completed in {time.monotonic() - began:.1f} s")
                        return
                except BlockStoreError as error:
                    self._log(f"status request failed, retrying: {error}")
                await trio.sleep(0.2)
        self._violate(f"repair is incomplete after {seconds:.0f} s: {pending}")
