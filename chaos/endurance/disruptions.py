"""The maintenance and the faults of an endurance run. Each begins when the data is fully redundant again.

A restart would hide a leak. Faults that end all daemons therefore happen only in the first third, and one
daemon is spared the faults that end a single one.
"""

from __future__ import annotations

import itertools
import random
from contextlib import suppress
from dataclasses import replace
from typing import NoReturn

import trio

from blockstore import aio
from blockstore.daemon.local_cluster import LocalNode
from blockstore.errors import QuorumLost, Unavailable
from chaos.endurance.blackouts import BlackoutLog
from chaos.endurance.profile import ADDED_HOST, REPLACEMENT_HOST
from chaos.endurance.report import EnduranceReport
from chaos.endurance.site import ModestCluster
from chaos.faults import FaultInjector
from chaos.recovery import DAMAGE_CODES, RecoveryWaiter
from chaos.schedule import ALONE, KINDS, LASTING, WITH_WAITING_READS, Fault, plan
from chaos.waiting_reads import WaitingReads

ENDING_KINDS = ("kill", "restart", "full", "power", "rotlog", "wipe")
SINGLE_NODE_KINDS = tuple(kind for kind in KINDS if kind not in (*ALONE, *WITH_WAITING_READS))
REBUILD_SECONDS_MAX = 600.0


def _fail(violation: str) -> NoReturn:
    raise AssertionError(violation)


class Disruptions:
    def __init__(self, site: ModestCluster, store: aio.Store, report: EnduranceReport) -> None:
        self._site, self._store, self._report = site, store, report
        self._rng = random.Random(f"{report.seed} disruptions")
        self._faults = FaultInjector(site, report.seed, _fail, WaitingReads(site.cluster, store, report.seed))
        self._recovery = RecoveryWaiter(site, store, _fail, report.log)

    async def run(self) -> None:
        """Return when the run's time is over and the last fault has ended."""
        await self._maintain()
        report, profile = self._report, self._report.profile
        spared = self._rng.choice(self._site.nodes)
        early, later = (
            [step.faults[0] for step in plan(report.seed, len(kinds), kinds)]
            for kinds in (ALONE, SINGLE_NODE_KINDS)
        )
        due = report.elapsed + profile.fault_seconds / 2
        for fault in itertools.chain(early, itertools.cycle(later)):
            await trio.sleep(max(0.0, min(due, profile.seconds) - report.elapsed))
            if report.elapsed >= profile.seconds:
                return
            if fault.kind not in ALONE or report.elapsed + profile.fault_seconds < profile.seconds / 3:
                due = report.elapsed + profile.fault_seconds
                nodes = await self._faults.fetch_candidates(fault)
                await self._inject(
                    fault,
                    self._rng.choice(
                        [node for node in nodes if node is not spared or fault.kind not in ENDING_KINDS]
                    ),
                )

    async def crash_all(self) -> None:
        await self._faults.kill_all()
        await self._recovery.wait_until_live()

    async def _maintain(self) -> None:
        site, report = self._site, self._report
        await self._wait_until_redundant()
        dead = site.nodes.pop(self._rng.randrange(len(site.nodes)))
        report.mark(f"node {dead.node} dies, and node {REPLACEMENT_HOST} replaces it")
        await trio.to_thread.run_sync(dead.kill)
        await trio.to_thread.run_sync(site.add_node, REPLACEMENT_HOST, dead)
        await self._wait_until_redundant()
        report.mark(f"node {ADDED_HOST} joins")
        await trio.to_thread.run_sync(site.add_node, ADDED_HOST)
        for node in site.nodes:
            await self._wait_until_redundant()
            await self._inject(Fault("restart", "anyone", 0, 0.0, 0), node)
        if report.elapsed > report.profile.seconds / 3:
            report.profile = replace(report.profile, minutes=3 * report.elapsed / 60)
            report.log(f"The run lasts {report.profile.seconds:.0f} s, three times its maintenance.")

    async def _inject(self, fault: Fault, node: LocalNode) -> None:
        self._report.mark(f"{fault.kind} on node {node.node} for {fault.hold:.1f} s")
        blackouts = BlackoutLog(self._site.cluster.directory)
        if fault.kind in ALONE:
            blackouts.toggle()
        await self._faults.inject(fault, node)
        if fault.kind in ALONE:
            blackouts.toggle()
        await self._faults.restart_exited()
        await self._recovery.wait_until_live()
        await self._recovery.wait_until_readmitted()
        if fault.kind in LASTING:
            self._report.is_repairing = True
            await self._recovery.wait_until_repaired(REBUILD_SECONDS_MAX)
            self._report.is_repairing = False
        await self._wait_until_redundant()

    async def _wait_until_redundant(self) -> None:
        pending = ["There is no status."]
        with trio.move_on_after(REBUILD_SECONDS_MAX):
            while True:
                with suppress(Unavailable, QuorumLost):
                    status = await self._store.status()
                    pending = [fact.what for fact in status.facts if fact.code in DAMAGE_CODES]
                    if not pending and not status.is_unfinished and all(node.live for node in status.nodes):
                        return
                await trio.sleep(1)
        _fail(f"The data is not fully redundant after {REBUILD_SECONDS_MAX:.0f} s: {pending}")
