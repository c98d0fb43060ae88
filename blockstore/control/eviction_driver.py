"""The commits and events that evict and readmit nodes, as `health/eviction.py` decides."""

from __future__ import annotations

import logging
from collections.abc import Callable

from blockstore.codec.feature_level import LEVEL_WITH_EVICTION
from blockstore.config import OPERATION_SECONDS
from blockstore.control.health.eviction import EvictionPlanner, ProbeVerdict, eviction_transaction
from blockstore.control.health.impairments import CAUSES, evicted_nodes
from blockstore.control.replica import Replica
from blockstore.errors import BlockStoreError
from blockstore.runtime.interfaces import Clock

log = logging.getLogger("blockstore.control")


class Evictor:
    """Keeps the eviction records current during one term of leadership."""

    def __init__(self, replica: Replica, clock: Clock, event: Callable[[str, str], None]) -> None:
        self._replica, self._clock, self._event = replica, clock, event
        self._planner = EvictionPlanner()

    async def update(self, verdict: ProbeVerdict) -> None:
        """Commit the changes that are due. After a failure, the next call decides again."""
        replica, views, now = self._replica, self._replica.views, self._clock.now()
        changes = self._planner.plan(views, verdict, now, self._clock.wall())
        if views.common_level() < LEVEL_WITH_EVICTION:
            changes = [record for record in changes if not record.cause]
        if not changes:
            return
        before = evicted_nodes(views)
        try:
            transaction = eviction_transaction(views, changes, replica.next_request())
            await replica.commit_here(transaction, now + OPERATION_SECONDS)
        except BlockStoreError as error:
            log.info("eviction_update_failed why=%s", error)
            return
        for record in changes:
            if record.cause and record.node not in before:
                self._event("node-evicted", f"Node {record.node} was evicted because {CAUSES[record.cause]}.")
            elif not record.cause and record.node in before:
                self._event("node-readmitted", f"Node {record.node} passes its probes and can serve again.")
