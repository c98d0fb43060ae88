"""One chaos round: starts a cluster, runs workloads under scheduled faults, and verifies the data."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from pathlib import Path

import trio

from blockstore import aio
from blockstore.daemon.local_cluster import LocalNode
from blockstore.errors import BlockStoreError
from blockstore.ids import NodeId
from chaos.block_workload import BlockWorkload
from chaos.cluster import ChaosCluster
from chaos.consumer import FeedConsumer
from chaos.faults import FaultInjector
from chaos.history import BucketHistory
from chaos.partial_faults import EVICTED
from chaos.recovery import RecoveryWaiter
from chaos.schedule import LASTING, SIGNAL_KINDS, WITH_WAITING_READS, Fault, FaultStep, TargetRole
from chaos.waiting_reads import WaitingReads
from chaos.workload import LoadSettings, Workload, WriteGaps

POLICIES = {"copies": "replicated(3)", "coded": "ec(4,2)"}
DEFAULT_LOAD = LoadSettings()

ProgressCallback = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class StepResult:
    """The record of an executed step, with the longest write stall until all daemons were back."""

    kinds: tuple[str, ...]
    nodes: tuple[int, ...]
    roles: tuple[TargetRole, ...]  # the role of each node; "anyone" if no node had the requested role
    longest_gap: float
    gaps: dict[str, float]  # for each bucket


@dataclass(frozen=True, slots=True)
class _Target:
    fault: Fault
    node: LocalNode
    role: TargetRole


@dataclass(slots=True)
class RoundResult:
    """The violations and statistics of one round."""

    seed: int
    struck: list[StepResult] = field(default_factory=list[StepResult])
    violations: list[str] = field(default_factory=list[str])
    n_writes: int = 0
    n_reads: int = 0
    n_bytes: int = 0
    n_snapshots: int = 0
    n_device_writes: int = 0
    n_device_snapshots: int = 0
    n_kills: int = 0
    n_flips: int = 0
    n_damaged_files: int = 0
    n_overwrites: int = 0  # behind a paused or isolated owner
    seconds: float = 0.0

    @property
    def passed(self) -> bool:
        return not self.violations

    def n_hits(self, role: TargetRole) -> int:
        """Return how many faults hit a node that had this role at the time."""
        return sum(step.roles.count(role) for step in self.struck)

    def longest_gap(self, kind: str) -> float:
        """Return the longest write stall after a fault of this kind that overlapped no other."""
        return max((step.longest_gap for step in self.struck if step.kinds == (kind,)), default=0.0)


async def run(
    directory: Path,
    seed: int,
    steps: Sequence[FaultStep],
    *,
    n_nodes: int,
    plain: bool,
    log: ProgressCallback,
    load: LoadSettings = DEFAULT_LOAD,
) -> RoundResult:
    """Create a cluster in `directory`, run the schedule and stop the cluster.

    Everything created outside `directory` is removed, even after an error or cancellation.

    Raises:
        Unavailable: The daemons did not start.
    """
    verdict = RoundResult(seed)
    began = time.monotonic()
    needs_hosts = any(fault.kind not in SIGNAL_KINDS for step in steps for fault in step.faults)
    with ExitStack() as outer:
        site = ChaosCluster(directory, n_nodes, plain=plain, with_hosts=needs_hosts)
        await trio.to_thread.run_sync(lambda: outer.enter_context(site))
        async with AsyncExitStack() as stack:
            store = await stack.enter_async_context(
                aio.connect(site.cluster.location, credentials=None if plain else site.cluster.credentials)
            )
            log(f"Started {n_nodes} daemons in {time.monotonic() - began:.1f} s.")
            await _Run(site, store, seed, verdict, log).execute(steps, load)
    verdict.seconds = time.monotonic() - began
    return verdict


class _Run:
    def __init__(
        self, site: ChaosCluster, store: aio.Store, seed: int, verdict: RoundResult, log: ProgressCallback
    ) -> None:
        self._site, self._store, self._seed = site, store, seed
        self._verdict, self._log = verdict, log
        self._waiting_reads = WaitingReads(site.cluster, store, seed)
        self._faults = FaultInjector(site, seed, self._violate, self._waiting_reads)
        self._recovery = RecoveryWaiter(site, store, self._violate, log)
        self._histories: dict[str, BucketHistory] = {}
        self._workloads: dict[str, Workload] = {}
        self._consumers: list[FeedConsumer] = []

    async def execute(self, steps: Sequence[FaultStep], load: LoadSettings) -> None:
        await self._recovery.wait_until_live()
        for name, policy in POLICIES.items():
            bucket = await self._store.create_bucket(name, policy=policy)
            history = self._histories[name] = BucketHistory(self._seed)
            self._workloads[name] = Workload(bucket, history, WriteGaps(), self._seed, load)
            self._consumers.append(FeedConsumer(bucket, history))
            await self._consumers[-1].subscribe()
        if any(fault.kind in WITH_WAITING_READS for step in steps for fault in step.faults):
            await self._waiting_reads.create_buckets()
            self._histories |= self._waiting_reads.histories
        numbering = await BlockWorkload.create(self._store, self._seed, load)
        clients: list[Workload | FeedConsumer] = [*self._workloads.values(), *self._consumers]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(numbering.run)
            for client in clients:
                nursery.start_soon(client.run)
            for number, step in enumerate(steps):
                await self._run_step(number, step, numbering)
                if not any(planned.faults for planned in steps) and await self._report_evictions():
                    break
                if self._count_violations() > len(self._verdict.violations):
                    self._log("   stopping early because of a violation")
                    break
            for client in clients:
                client.stop()
            numbering.stop()
        await self._verify(numbering)

    async def _verify(self, numbering: BlockWorkload) -> None:
        self._log("Fault injection is complete. Restarting all daemons and reading all data back from disk.")
        await self._faults.kill_all()
        await self._recovery.wait_until_live()
        for workload in self._workloads.values():
            await workload.verify()
            self._verdict.n_snapshots += workload.n_snapshots
        for consumer in self._consumers:
            await consumer.verify()
        await self._waiting_reads.verify()
        for name, history in self._histories.items():
            self._verdict.violations += [f"{name}: {violation}" for violation in history.violations]
            self._verdict.n_writes += history.n_writes
            self._verdict.n_reads += history.n_reads
            self._verdict.n_bytes += history.n_bytes
        try:
            await numbering.verify()
        except BlockStoreError as error:
            self._violate(f"reading the devices failed: {error!r}")
        self._verdict.violations += numbering.violations
        self._verdict.n_device_writes = numbering.numbering.acknowledged
        self._verdict.n_device_snapshots = numbering.n_snapshots
        self._verdict.n_kills, self._verdict.n_flips = self._faults.n_kills, self._faults.n_flips
        self._verdict.n_damaged_files = self._faults.n_damaged_files
        self._verdict.n_overwrites = self._waiting_reads.n_overwrites

    async def _run_step(self, number: int, step: FaultStep, numbering: BlockWorkload) -> None:
        await trio.sleep(step.pause)
        for workload in self._workloads.values():
            await workload.snapshot(f"before-{number}")
        targets = await self._targets(step.faults)
        for workload in self._workloads.values() if targets else ():
            workload.gaps.begin_fault()
        async with trio.open_nursery() as nursery:
            for target in targets:
                nursery.start_soon(self._faults.inject, target.fault, target.node)
            for workload in self._workloads.values():
                nursery.start_soon(workload.snapshot, f"during-{number}")
            nursery.start_soon(numbering.snapshot, f"during-{number}")
        await self._faults.restart_exited()
        await self._recovery.wait_until_live()
        if targets:
            await self._recovery.wait_until_readmitted()
        if any(fault.kind in LASTING for fault in step.faults):
            await self._recovery.wait_until_repaired()
        gaps = {name: workload.gaps.longest_now() for name, workload in self._workloads.items()}
        result = StepResult(
            tuple(sorted(fault.kind for fault in step.faults)),
            tuple(int(target.node.node) for target in targets),
            tuple(target.role for target in targets),
            max(gaps.values()),
            gaps,
        )
        self._verdict.struck.append(result)
        description = (
            "; ".join(f"{target.fault}: node {target.node.node}" for target in targets) or "no fault"
        )
        self._log(f"{number + 1}. {description}; longest gap between writes {result.longest_gap:.2f} s")

    async def _targets(self, faults: Sequence[Fault]) -> list[_Target]:
        """Choose a different node for each fault: one with the requested role if possible, otherwise any."""
        status = await self._store.status()
        owners = {volume.owner for volume in status.volumes}
        roles: dict[TargetRole, set[NodeId]] = {"leader": {status.leader}, "owner": owners, "anyone": set()}
        targets: list[_Target] = []
        for fault in faults:
            taken = [target.node for target in targets]
            free = [node for node in self._site.nodes if node not in taken]
            candidates = await self._faults.fetch_candidates(fault)
            free = [node for node in free if node in candidates] or free
            fitting = [node for node in free if node.node in roles[fault.aim]] or free
            node = fitting[fault.index % len(fitting)]
            targets.append(_Target(fault, node, fault.aim if node.node in roles[fault.aim] else "anyone"))
        return targets

    async def _report_evictions(self) -> bool:
        """Report each eviction since the cluster started as a violation. Return True if there was one."""
        evictions = [event.text for event in await self._store.past_events() if event.code == EVICTED]
        evictions = evictions or [
            fact.what for fact in (await self._store.status()).facts if fact.code == EVICTED
        ]
        for text in evictions:
            self._violate(f"a node was evicted without a fault: {text}")
        return bool(evictions)

    def _violate(self, text: str) -> None:
        self._verdict.violations.append(text)
        self._log(f"   VIOLATION: {text}")

    def _count_violations(self) -> int:
        histories = sum(len(history.violations) for history in self._histories.values())
        return histories + len(self._verdict.violations)
