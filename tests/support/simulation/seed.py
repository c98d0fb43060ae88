"""One seed of the full-cluster simulation: workload, faults and checkers, then recovery and verification."""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, field
from functools import partial
from unittest.mock import patch

import trio

from blockstore import aio
from blockstore.admin.stored_policy import pin_stored_domain
from blockstore.config import CONTROL_COPY_SECONDS_MIN
from blockstore.errors import BlockStoreError
from blockstore.models.block import BLOCK_BYTES
from blockstore.placement.policy import Policy
from chaos.block_workload import BlockWorkload
from chaos.history import BucketHistory
from chaos.workload import LoadSettings
from tests.support.simulation import idle_phases, settings
from tests.support.simulation.administrator import SimOperator
from tests.support.simulation.clones import CloneWorkload
from tests.support.simulation.cluster import SimCluster, SimNode
from tests.support.simulation.control_loss import lose_control, recover_control
from tests.support.simulation.cut_links import check_cut_link_status
from tests.support.simulation.faults import ClusterFaultInjector
from tests.support.simulation.impairments import impair_a_node
from tests.support.simulation.machines import draw_layout
from tests.support.simulation.monitor import ClusterMonitor
from tests.support.simulation.node_restore import RestoreInjector
from tests.support.simulation.outages import OutageInjector
from tests.support.simulation.placement_checks import summarize_problems
from tests.support.simulation.plan import CLOCK_RATES, FaultPlan, draw_plan
from tests.support.simulation.product_log import ProductLog, capture_product_log
from tests.support.simulation.regression_seeds import REGRESSION_SEEDS
from tests.support.simulation.safety_oracle import DEATH_SECONDS
from tests.support.simulation.slow_disk import SlowDiskInjector
from tests.support.simulation.tree_workload import TREE, SimTreeWorkload
from tests.support.simulation.waiting_reads import WaitingReads
from tests.support.simulation.workload import EXPECTED_ERRORS, BucketBook, SimBucketWorkload, WorkloadCounters
from tests.support.simulator.bus import BusFaults
from tests.support.simulator.link_rates import MBIT
from tests.support.simulator.net import LinkFaults
from tests.support.simulator.scheduler import run_simulated
from tests.support.simulator.world import SimMachine, SimulatedWorld, TraceListener

N_FAULTS = 26
CHECK_SECONDS = 0.05
CHECK_SEALED_SECONDS = 1.0
CHECK_SAFETY_SECONDS = 0.25
"""Checking more often would cost over a tenth of a seed's time."""
RECOVERY_SECONDS = 30.0
"""The cluster must serve reads and writes this soon after the last fault."""
WHOLE_SECONDS = 90.0
"""Repair must have completed and removed all stray fragments by then."""
RESTART_SECONDS = 15.0
LIFE_SECONDS_MAX = 600.0
"""A seed normally takes about a simulated minute; one that takes this long is stuck."""
OPERATIONS_MIN = 300
SEEDS_TO_ONE_WITH_CLONES = 4
"""One seed in this many has clones, which cost a third more time."""
SEEDS_TO_ONE_WITHOUT_CONTROL = 3
"""One seed in this many loses and recovers the control plane after the workload."""
SEEDS_TO_ONE_RELAYED, RELAYED_IN = 5, 2
"""Seeds with this remainder relay heartbeats, as large clusters do."""
SEEDS_TO_ONE_RETIRING, RETIRING_IN = 5, 3
"""In seeds with this remainder, idle owners seal their mostly dead chunks."""
SEEDS_TO_ONE_WITH_RATES, RATES_IN = 5, 4
"""In seeds with this remainder, each node's link and disks have rates."""
KEEP_CONTROL_MAX = 2
"""Most nodes that keep their control plane state then: fewer than a majority of five voters."""
DEVICES_IN = 2
"""Seeds with this remainder use block devices instead of clones."""
SEEDS_TO_ONE_WITH_TREE, TREE_IN = 8, 7
"""Seeds with this remainder also have a file tree with two clients."""
OUTAGE_SHARE = 0.5
"""Fraction of the seeds whose random faults are followed by outages and by reads that wait at old owners."""
N_OUTAGES = 3
SEEDS_TO_ONE_IMPAIRED, IMPAIRED_IN = 4, 1
"""In seeds with this remainder, a node then sends heartbeats for a while without being able to serve."""
DEVICE_PACE_SECONDS = 0.05
IDLE_BUCKET = "idle"
"""The bucket whose only client pauses long enough for it to hibernate."""


@dataclass
class SeedOutcome:
    seed: int
    violations: list[str] = field(default_factory=list[str])
    trace_sum: int = 0
    n_events: int = 0
    n_faults: int = 0
    faults: dict[str, int] = field(default_factory=dict[str, int])
    fault_effects: dict[str, int] = field(default_factory=dict[str, int])
    """Counts of fault effects, such as lost messages and failed disk operations."""
    conditional_faults: dict[str, int] = field(default_factory=dict[str, int])
    """Counts of faults that happen only at full redundancy or after enough time."""
    seen: dict[str, int] = field(default_factory=dict[str, int])
    """Counts of what the checkers examined."""
    n_acknowledged: int = 0
    n_given_up: int = 0
    n_reads: int = 0
    n_checked: int = 0
    n_sealed: int = 0
    n_exits: int = 0
    recovery_seconds: float = 0.0
    repair_seconds: float = 0.0
    longest_gap: float = 0.0
    seconds: float = 0.0
    cpu_seconds: float = 0.0
    description: str = ""


def run_seed(
    seed: int,
    listener: TraceListener | None = None,
    *,
    n_faults: int = N_FAULTS,
    n_operations: int = OPERATIONS_MIN,
    overrides: dict[str, int | float] | None = None,
) -> SeedOutcome:
    """Run one seed until all faults have ended and `n_operations` are acknowledged.

    `listener` receives the trace. `overrides` take precedence over the settings that the seed draws.
    """
    rng = random.Random(f"plan {seed}")
    layout = draw_layout(seed)
    n_nodes = len(layout) or rng.choice((5, 6, 6, 7))
    plan = draw_plan(rng, n_nodes, n_faults)
    drawn = settings.draw(rng) | settings.draw_hibernation(random.Random(f"hibernation {seed}"))
    if seed % SEEDS_TO_ONE_RELAYED == RELAYED_IN and seed not in REGRESSION_SEEDS:
        drawn |= settings.RELAYED
    if random.Random(f"forwarding {seed}").random() < 0.5:
        drawn |= settings.FORWARDING
    if seed % SEEDS_TO_ONE_RETIRING == RETIRING_IN and seed not in REGRESSION_SEEDS:
        drawn |= settings.RETIRING
    drawn |= overrides or {}
    if _has_devices(seed) and "INLINE_BYTES_MAX" in drawn:
        drawn["INLINE_BYTES_MAX"] = max(BLOCK_BYTES, drawn["INLINE_BYTES_MAX"])  # Blocks are written inline.
    outcome = SeedOutcome(seed)
    mode = "storm" if plan.is_storm else "one node away at a time"
    outcome.description = (
        f"{n_nodes} nodes{layout and f' on machines {layout}'}; {mode}; faults: {', '.join(plan.kinds)}"
        + (f"; bytes rot on node {plan.victim}" if plan.victim else "")
        + f"; settings: {', '.join(f'{name}={value}' for name, value in drawn.items()) or 'as in daemons'}"
    )
    file_times = patch("time.time_ns", itertools.count(10**18).__next__)  # Trees read the real clock.
    with settings.applied(drawn), capture_product_log(listener) as logs, file_times:
        run_simulated(
            seed, lambda: _Seed(seed, rng, n_nodes, plan, n_operations, outcome, listener, logs).run()
        )
    return outcome


def _has_devices(seed: int) -> bool:
    return seed % SEEDS_TO_ONE_WITH_CLONES == DEVICES_IN


class _Seed:
    def __init__(
        self,
        seed: int,
        rng: random.Random,
        n_nodes: int,
        plan: FaultPlan,
        n_operations: int,
        outcome: SeedOutcome,
        listener: TraceListener | None,
        logs: ProductLog,
    ) -> None:
        self._seed, self._rng, self._plan, self._outcome = seed, rng, plan, outcome
        self._n_nodes, self._n_operations = n_nodes, n_operations
        self.world = SimulatedWorld(seed)
        self.world.trace.listener = listener
        logs.world = self.world
        self._tally = WorkloadCounters()
        self._workloads: list[tuple[SimBucketWorkload, aio.Bucket]] = []
        self._cloners: list[CloneWorkload] = []
        self._numbering: BlockWorkload | None = None
        self._tree_workloads: list[SimTreeWorkload] = []
        self._devices_unused = trio.Event()
        self._has_latent_damage = bool(plan.victim)

    async def run(self) -> None:
        world = self.world
        world.rpc.faults = LinkFaults(0.000_2, self._rng.choice((0.001, 0.005)))
        world.bus.faults = BusFaults(delay_min=0.000_2, delay_max=self._rng.choice((0.001, 0.01)))
        async with trio.open_nursery() as nursery:
            self._cluster = SimCluster(world, nursery, self._n_nodes, draw_layout(self._seed))
            self._watch = ClusterMonitor(self._cluster)
            self._slow_disk = SlowDiskInjector(self._cluster, self._seed, self._watch.accuse)
            with self._watch.listening_to_owners(), idle_phases.count_phases() as self._phase_counts:
                for member in self._cluster.nodes:
                    member.machine.clock.rate = self._rng.choice((1.0, 1.0, 1.0, *CLOCK_RATES))
                    self._cluster.start(member)
                if self._seed % SEEDS_TO_ONE_WITH_RATES == RATES_IN and self._seed not in REGRESSION_SEEDS:
                    self._draw_rates()
                nursery.start_soon(self._run_monitor)
                with trio.move_on_after(LIFE_SECONDS_MAX) as life:
                    await self._cluster.new_client_machine().live(self._direct)
                if life.cancelled_caught:
                    self._watch.accuse(f"the seed did not come to its end in {LIFE_SECONDS_MAX:.0f} s")
                self._watch.check_sealed(again=True)
                self._summarize()
            nursery.cancel_scope.cancel()

    def _draw_rates(self) -> None:
        rng = random.Random(f"rates {self._seed}")
        for member in self._cluster.nodes:
            self.world.links.rates[member.machine.name] = rng.choice((10, 100, 1_000)) * MBIT
            for location in member.node_file.disks:
                member.machine.disk(location.directory).bytes_per_second = rng.choice((25e6, 500e6))

    def _summarize(self) -> None:
        outcome, watch, tally = self._outcome, self._watch, self._tally
        outcome.violations = watch.violations
        outcome.trace_sum, outcome.n_events = self.world.trace.sum, self.world.trace.n_events
        outcome.fault_effects = self._count_fault_effects() | outcome.conditional_faults
        outcome.n_acknowledged, outcome.n_given_up = tally.n_acknowledged, tally.n_given_up
        outcome.n_reads, outcome.n_checked = tally.n_reads, tally.n_checked
        outcome.longest_gap = tally.longest_gap
        outcome.n_sealed = watch.claims.n_sealed
        outcome.seen = {
            "terms": watch.claims.n_terms,
            "epochs": watch.claims.n_epochs,
            "sealed fragments": watch.claims.n_sealed,
            "records applied": watch.witness.n_applied,
            "records replayed": watch.witness.n_replayed,
            "chunks dropped": watch.n_dropped,
            "records of moved values": watch.n_moved,
            "fragments made anew": watch.claims.n_repaired,
            "answers of how safe data is": watch.safety.check_images.n_judged,
            "and those when all was well": watch.safety.check_images.n_judged_calm,
            "slow disks that status named": self._slow_disk.n_named,
            "clones": sum(cloner.n_made for cloner in self._cloners),
            **self._phase_counts,
        }
        if self._tree_workloads:
            outcome.seen["changes of trees"] = sum(workload.n_changes for workload in self._tree_workloads)
        if self._numbering is not None:
            outcome.seen["numbers on devices"] = self._numbering.numbering.acknowledged
            outcome.seen["snapshots of devices"] = self._numbering.n_snapshots
        outcome.n_exits = self._cluster.n_exits
        outcome.seconds = trio.current_time()

    def _count_fault_effects(self) -> dict[str, int]:
        world = self.world
        disks = [disk for member in self._cluster.nodes for disk in member.machine.disks.values()]
        return {
            "messages lost": world.bus.n_lost + world.rpc.n_lost,
            "messages doubled": world.bus.n_doubled + world.rpc.n_repeated,
            "messages reordered": world.bus.n_reordered,
            "disk operations failed": sum(disk.n_failed for disk in disks),
            "writes gone astray": sum(disk.n_misdirected for disk in disks),
        }

    async def _run_monitor(self) -> None:
        due = safety_due = 0.0
        while True:
            self._watch.poll()
            if trio.current_time() >= safety_due:
                safety_due = trio.current_time() + CHECK_SAFETY_SECONDS
                self._watch.check_safety()
            if trio.current_time() >= due:
                due = trio.current_time() + CHECK_SEALED_SECONDS
                self._watch.check_sealed(again=False)
            await self._pause(CHECK_SECONDS)

    # --- Phases of a seed, driven by the first client

    async def _direct(self) -> None:
        world, outcome = self.world, self._outcome
        director = world.machines["client 1"]
        async with self._cluster.open_store(director) as store, trio.open_nursery() as nursery:
            books = await self._make_buckets(store)
            machines = [self._cluster.new_client_machine() for _ in books for _ in range(2)]
            for index, book in enumerate(books):
                workload = SimBucketWorkload(
                    book, self._tally, self._watch.accuse, self._rng.choice((0.5, 1.0))
                )
                self._workloads.append((workload, await store.bucket(book.name)))
                clients = machines[2 * index : 2 * index + 2]
                if book.name == IDLE_BUCKET:
                    clients = clients[:1]
                    nursery.start_soon(idle_phases.alternate, workload, random.Random(self._seed))
                for one in clients:
                    nursery.start_soon(partial(self._client, one, workload))
            if _has_devices(self._seed):
                policies = {f"disk-{book.name}": book.policy for book in books if book.name != IDLE_BUCKET}
                self._numbering = await BlockWorkload.create(
                    store, self._seed, LoadSettings(pace=DEVICE_PACE_SECONDS), policies, EXPECTED_ERRORS
                )
                nursery.start_soon(self._use_devices, self._numbering)
            if self._seed % SEEDS_TO_ONE_WITH_TREE == TREE_IN and self._seed not in REGRESSION_SEEDS:
                await self._start_tree_clients(store, nursery, self._rng.choice(books).policy)
            bucket_policies = {book.name: book.policy for book in books}
            faults = ClusterFaultInjector(
                self._cluster, self._plan, self._watch, store, bucket_policies, world.fork()
            )
            if self._slow_disk.has_waiters:
                nursery.start_soon(self._slow_disk.begin)
            put_backs = RestoreInjector(self._cluster, self._seed)
            nursery.start_soon(put_backs.run, faults)
            async with trio.open_nursery() as injectors:
                if draw_layout(self._seed) and not self._plan.victim:
                    injectors.start_soon(faults.fail_machines, random.Random(f"failures {self._seed}"))
                await faults.run()
            await put_backs.end()
            outcome.conditional_faults = {
                "disks that came back empty": faults.n_wiped,
                "nodes drained": faults.administrator.n_drained,
                "nodes removed": faults.administrator.n_removed,
                "nodes given up": faults.n_given_up,
                "nodes put back from older copies": faults.n_restored,
                "machines that failed": faults.n_machine_failures,
                "nodes stopped as they might be": faults.administrator.n_serviced,
            }
            outcome.n_faults, outcome.faults = faults.n_begun, faults.counts
            world.log("all faults are over")
            await self._recover(store, nursery, faults)

    async def _make_buckets(self, store: aio.Store) -> list[BucketBook]:
        coded = self._rng.choice(("ec(2,1)", "ec(4,2)"))
        if self._n_nodes < 6:
            coded = "ec(2,1)"
        elif self._plan.victim:
            coded = "ec(4,2)"  # Survives corruption plus one offline node.
        books: list[BucketBook] = []
        idle = (IDLE_BUCKET, coded if self._seed % 2 else "replicated(3)")
        for name, policy in (("copies", "replicated(3)"), ("coded", coded), idle):
            first = pin_stored_domain(self._first_policy(name, policy), self._n_nodes)
            await store.create_bucket(name, policy=first)
            books.append(BucketBook(name, policy, BucketHistory(self._seed)))
        return books

    def _first_policy(self, name: str, policy: str) -> str:
        """Return the initial policy.

        In seeds with clones, one bucket starts with less redundancy, which its clones retain.
        """
        if name != "copies" or self._plan.victim or self._seed % SEEDS_TO_ONE_WITH_CLONES:
            return policy
        return self._rng.choice(("replicated(1)", "replicated(2)"))

    async def _client(self, machine: SimMachine, workload: SimBucketWorkload) -> None:
        """Run several concurrent clients of one bucket on one machine."""
        await machine.live(partial(self._work, machine, workload))

    async def _work(self, machine: SimMachine, workload: SimBucketWorkload) -> None:
        number = int(machine.name.split()[1])
        fork = machine.fork
        async with self._cluster.open_store(machine) as store, trio.open_nursery() as nursery:
            bucket = await store.bucket(workload.book.name)
            acts = [
                (fork(), workload.writer(bucket, number, fork())),
                (fork(), workload.reader(bucket, fork())),
                (fork(), workload.racer(bucket, f"client {number}", fork())),
                (fork(), workload.counter(bucket, f"client {number}", fork())),
            ]
            if number % 2 == 0:
                acts.append((fork(), workload.snapshotter(bucket, fork())))
                if self._seed % SEEDS_TO_ONE_WITH_CLONES == 0:
                    cloner = CloneWorkload(workload, store, bucket, fork())
                    self._cloners.append(cloner)
                    acts.append((fork(), cloner.act))
            for rng, act in acts:
                nursery.start_soon(workload.retry, rng, act)

    async def _start_tree_clients(self, store: aio.Store, nursery: trio.Nursery, policy: str) -> None:
        tree = await store.create_file_tree(TREE, policy=pin_stored_domain(policy, self._n_nodes))
        await tree.mkdir("/all")
        for name in ("first", "second"):
            await tree.mkdir(f"/{name}")
            machine = self._cluster.new_client_machine()
            workload = SimTreeWorkload(name, machine.fork(), self._watch.accuse)
            self._tree_workloads.append(workload)
            nursery.start_soon(machine.live, partial(workload.run, self._cluster, machine))

    async def _use_devices(self, numbering: BlockWorkload) -> None:
        """Run the block device workload and snapshot both devices every few seconds."""
        rng, n_asked = self.world.fork(), 0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(numbering.run)
            while not numbering.is_stopping:
                await self._pause(rng.uniform(0.5, 4.0))
                n_asked += 1
                await numbering.snapshot(f"snapshot-{n_asked}")
        self._devices_unused.set()

    async def _recover(self, store: aio.Store, nursery: trio.Nursery, faults: ClusterFaultInjector) -> None:
        """Check that the cluster recovers after the faults and that all acknowledged data is intact."""
        world, watch = self.world, self._watch
        seconds = await self._seconds_until_available(store)
        if seconds is None:
            watch.accuse(f"not everything answers and writes {RECOVERY_SECONDS:.0f} s after the last fault")
            nursery.cancel_scope.cancel()
            return
        self._outcome.recovery_seconds = seconds
        world.log(f"everything answers and writes after {seconds:.1f} s")
        await self._slow_disk.end(store)
        if self._seed % SEEDS_TO_ONE_IMPAIRED == IMPAIRED_IN and self._seed not in REGRESSION_SEEDS:
            self._outcome.conditional_faults["nodes evicted"] = await impair_a_node(
                self._cluster, self._workloads[0][1], random.Random(f"impairment {self._seed}"), watch.accuse
            )
        if not await self._inject_outages(store, faults):
            nursery.cancel_scope.cancel()
            return
        while self._tally.n_acknowledged < self._n_operations:
            await self._pause(0.5)
        for workload, _ in self._workloads:
            workload.stop()
        if self._numbering is not None:
            self._numbering.stop()
            await self._devices_unused.wait()
        for tree_workload in self._tree_workloads:
            await tree_workload.stop()
        loses_control = self._seed % SEEDS_TO_ONE_WITHOUT_CONTROL == 0
        for workload, _ in self._workloads:
            await workload.check_audit(store)  # Before the recovery, which may lose the latest events.
        if self._rng.random() < 0.5 or loses_control:
            await self._cut_power_everywhere(store, loses_control=loses_control)
        await self._wait_for_repair()
        await self._cut_a_link(store)
        stopped = await self._stop_some(faults.administrator)
        for workload, bucket in self._workloads:
            await workload.verify(bucket)
        for cloner in self._cloners:
            await cloner.verify(store, self._pause)
        for member in stopped:
            self._cluster.start(member)
        if stopped and await self._seconds_until_available(store) is None:
            watch.accuse(f"not everything answers {RECOVERY_SECONDS:.0f} s after nodes were started again")
        if self._numbering is not None:
            await self._numbering.verify()
            for violation in self._numbering.violations:
                watch.accuse(violation)
        for tree_workload in self._tree_workloads:
            await tree_workload.verify(await store.file_tree(TREE))
        if self._cloners and self._rng.random() < 0.5:
            await self._delete_parents(store)

    async def _inject_outages(self, store: aio.Store, faults: ClusterFaultInjector) -> bool:
        """Alternate suspended owners and outages under load. Return False if the cluster does not recover."""
        cluster, watch, rng = self._cluster, self._watch, random.Random(f"outages {self._seed}")
        victim = cluster.node(self._plan.victim) if self._plan.victim else None
        outages = OutageInjector(cluster, rng, faults.may_lose_disk, watch, victim)
        reads = WaitingReads(cluster, rng, watch.accuse, watch.see_safety)
        has_outages = rng.random() < OUTAGE_SHARE and self._seed not in REGRESSION_SEEDS
        for _ in range(N_OUTAGES * has_outages):
            await reads.run(rng.choice(self._workloads)[1])
            await outages.run()
            if await self._seconds_until_available(store) is None:
                watch.accuse(f"not everything answers {RECOVERY_SECONDS:.0f} s after an outage")
                return False
        self._has_latent_damage = outages.victim is not None
        self._outcome.conditional_faults |= {
            "outages with a damaged disk": outages.n_damaged,
            "and with its node booting early": outages.n_staggered,
            "reads that waited at a replaced owner": reads.n_delivered,
        }
        return True

    async def _cut_a_link(self, store: aio.Store) -> None:
        """Check that every node reports a single cut link and no risk to data."""
        rng = random.Random(self._seed)  # Keeps the other random draws unchanged.
        one, other = rng.sample(self._cluster.nodes, 2)
        with trio.move_on_after(RECOVERY_SECONDS):  # A node cannot start without a link to the leader.
            while not all(end.node is not None and end.node.control.has_started for end in (one, other)):
                await self._pause(0.1)
        caller = store._cluster.caller
        problem = await check_cut_link_status(self._cluster, caller, one, other, both_ways=rng.random() < 0.7)
        if problem:
            self._watch.accuse(problem)

    def _restart_failing(self) -> None:
        """Restart nodes with suspect disks, as an operator would, so that placement uses them again."""
        for member in self._cluster.nodes:
            if member.node is not None and any(disk.suspect for disk in member.node.disks.values()):
                self.world.log("is restarted, for a disk has failed", member.machine.name)
                self._watch.see_safety()
                self._cluster.kill(member, power=False)
                self._cluster.start(member)

    async def _wait_for_repair(self) -> None:
        """Wait for repair to finish, examining disks frequently so that silent losses are found."""
        began = restarted = trio.current_time()
        self._restart_failing()
        with settings.applied({"EXAMINE_SECONDS": 5.0, "PAUSE_SECONDS": 1.0}):
            idle_phases.inspect_all(self._cluster)
            with trio.move_on_after(WHOLE_SECONDS):
                while self._watch.unsettled():
                    await self._pause(0.5)
                    # A disk may have hit another bad sector.
                    if trio.current_time() - restarted > RESTART_SECONDS:
                        restarted = trio.current_time()
                        self._restart_failing()
                self._outcome.repair_seconds = trio.current_time() - began
                self.world.log(f"all is whole after {self._outcome.repair_seconds:.1f} s")
                return
            self._watch.accuse(
                f"{WHOLE_SECONDS:.0f} s after everything answered: "
                f"{summarize_problems(self._watch.unsettled())}"
            )

    async def _stop_some(self, administrator: SimOperator) -> list[SimNode]:
        """Stop as many nodes as the policies and status allow, one fewer in seeds with corruption."""
        n = min(Policy.parse(workload.book.policy).m for workload, _ in self._workloads)
        stopped: list[SimNode] = []
        for member in self._rng.sample(self._cluster.nodes, len(self._cluster.nodes)):
            if len(stopped) < n - self._has_latent_damage and await administrator.advice(member) is not None:
                self.world.log("is stopped, and not needed", member.machine.name)
                self._watch.see_safety()
                self._cluster.kill(member, power=False)
                stopped.append(member)
                await self._pause(DEATH_SECONDS)  # Let status notice before the next query.
        return stopped

    async def _delete_parents(self, store: aio.Store) -> None:
        self.world.log("what there are clones of is deleted")
        for workload, _ in self._workloads:
            await store.delete_bucket(workload.book.name)
        for cloner in self._cloners:
            await cloner.outlive(store, self._pause)
        await self._wait_for_repair()  # Includes the deleted parents' chunks.

    async def _cut_power_everywhere(self, store: aio.Store, *, loses_control: bool) -> None:
        if loses_control:
            await self._pause(2 * CONTROL_COPY_SECONDS_MIN)  # Let the metadata copies include the last clone.
        self.world.log("power fails everywhere")
        for member in self._cluster.nodes:
            self._cluster.kill(member, power=True)
        await trio.sleep(0.5)
        if loses_control:
            rng = self.world.fork()
            nodes = rng.sample(self._cluster.nodes, len(self._cluster.nodes))
            n_lost = len(nodes) - rng.randrange(KEEP_CONTROL_MAX + 1)
            lose_control(nodes[:n_lost])
            for statement in recover_control(nodes, n_lost, rng).statements:
                self.world.log(f"{statement.certainty}: {statement.text}")
        for member in self._cluster.nodes:
            self._cluster.start(member)
        if await self._seconds_until_available(store) is None:
            self._watch.accuse(f"not everything answers {RECOVERY_SECONDS:.0f} s after power came back")

    async def _seconds_until_available(self, store: aio.Store) -> float | None:
        """Return the seconds until the cluster is available, or None on timeout."""
        began = trio.current_time()
        with trio.move_on_after(RECOVERY_SECONDS):
            while not await self._is_available(store):
                await self._pause(0.2)
            return trio.current_time() - began
        return None

    async def _pause(self, seconds: float) -> None:
        await self.world.clock.sleep_until(trio.current_time() + seconds)

    async def _is_available(self, store: aio.Store) -> bool:
        """Return True if every node is live and every bucket accepts a write and a read."""
        try:
            status = await store.status(timeout=2.0)
            if not all(node.live for node in status.nodes):
                return False
            for workload, bucket in self._workloads:
                await bucket.put("probe", b"probe", timeout=2.0)
                if await bucket.get("probe", timeout=2.0) != b"probe":
                    self._watch.accuse(f"{workload.book.name}: the probe shows something else")
        except BlockStoreError as error:
            self.world.log(f"not yet: {type(error).__name__}: {error}")
            return False
        return True
