"""One space seed: fill the disks, overwrite before, during and after the faults, rest, and verify."""

from __future__ import annotations

import itertools
import random

import trio

from blockstore.admin.stored_policy import pin_stored_domain
from tests.support.simulation import idle_phases, settings
from tests.support.simulation.bootstrap import DISK
from tests.support.simulation.cluster import SimCluster
from tests.support.simulation.faults import ClusterFaultInjector
from tests.support.simulation.monitor import ClusterMonitor
from tests.support.simulation.placement_checks import summarize_problems
from tests.support.simulation.product_log import capture_product_log
from tests.support.simulation.seed import (
    CHECK_SEALED_SECONDS,
    CHECK_SECONDS,
    LIFE_SECONDS_MAX,
    RECOVERY_SECONDS,
    WHOLE_SECONDS,
    SeedOutcome,
)
from tests.support.simulation.space.buckets import FilledBucket
from tests.support.simulation.space.devices import FilledDevice
from tests.support.simulation.space.plan import SpacePlan, draw_space_plan
from tests.support.simulation.space.scale import scaled_down
from tests.support.simulation.space.sharing import SharingBucket
from tests.support.simulation.space.volume import FilledVolume, SpaceClients
from tests.support.simulator.scheduler import run_simulated
from tests.support.simulator.world import SimulatedWorld, TraceListener

VOLUME_KINDS: dict[str, type[FilledVolume]] = {
    "bucket": FilledBucket,
    "device": FilledDevice,
    "sharing": SharingBucket,
}
WRITTEN_SHARE = 0.3
"""The part of the capacity that is written before the faults. Half as much follows them."""
PACED_SHARE_PER_SECOND = 0.01
"""The part of the capacity that is written per second in between, which bounds a seed's CPU time."""
BURST_SECONDS_MAX = 0.7
SURVEY_SECONDS = 15.0
"""The time in which the cluster learns of new garbage."""
QUIET_SECONDS, WORK_SECONDS_MAX = 15.0, 90.0
"""Background work has ended if nothing is written for the first time, which must begin within the second."""


def run_space_seed(
    seed: int, listener: TraceListener | None = None, plan: SpacePlan | None = None
) -> SeedOutcome:
    """Run one seed until its end or its first violation. `plan` replaces the one that it would draw."""
    plan = plan or draw_space_plan(seed)
    outcome = SeedOutcome(seed, description=f"{plan}; faults: {', '.join(plan.faults.kinds)}")
    with scaled_down(plan.settings), capture_product_log(listener) as logs:

        async def main() -> None:
            world = logs.world = SimulatedWorld(seed)
            world.trace.listener = listener
            async with trio.open_nursery() as nursery:
                await _SpaceSeed(SimCluster(world, nursery, len(plan.disk_bytes)), plan, outcome).run()
                nursery.cancel_scope.cancel()

        run_simulated(seed, main)
    return outcome


class _SpaceSeed:
    def __init__(self, cluster: SimCluster, plan: SpacePlan, outcome: SeedOutcome) -> None:
        self._cluster, self._world, self._plan, self._outcome = cluster, cluster.world, plan, outcome
        self._watch = ClusterMonitor(cluster)
        self._disks = [member.machine.disk(DISK) for member in cluster.nodes]
        self._is_paced = self._is_stopping = False

    async def run(self) -> None:
        for member, disk, size in zip(self._cluster.nodes, self._disks, self._plan.disk_bytes, strict=True):
            disk.capacity_bytes, disk.bytes_per_second = size, self._plan.disk_bytes_per_second
            self._cluster.start(member)
        with self._watch.listening_to_owners(), idle_phases.count_phases() as phases:
            await self._cluster.new_client_machine().live(self._direct)
        outcome, counts, trace = self._outcome, self._clients.counts, self._world.trace
        outcome.violations, outcome.seconds = self._watch.violations, trio.current_time()
        outcome.trace_sum, outcome.n_events = trace.sum, trace.n_events
        outcome.n_faults, outcome.faults = self._faults.n_begun, self._faults.counts
        outcome.n_acknowledged, outcome.n_given_up = counts.pop("writes", 0), counts.pop("errors", 0)
        outcome.n_reads = outcome.n_checked = counts.pop("reads", 0)
        outcome.n_sealed, outcome.n_exits = self._watch.claims.n_sealed, self._cluster.n_exits
        outcome.seen = {**counts, **phases, "chunks dropped": self._watch.n_dropped}

    async def _direct(self) -> None:
        cluster, plan, machine = self._cluster, self._plan, self._world.machines["client 1"]
        policy = pin_stored_domain(plan.policy, len(cluster.nodes))
        async with (
            cluster.open_store(machine) as store,
            cluster.open_store(machine) as second_store,
            trio.open_nursery() as nursery,
        ):
            clients = self._clients = SpaceClients(plan, self._watch, store, second_store)
            for number, volume in enumerate(plan.volumes):
                clients.volumes.append(VOLUME_KINDS[volume.kind](clients, f"{volume.kind}-{number}", volume))
            policies = {clients.volumes[0].name: policy}
            self._faults = ClusterFaultInjector(
                cluster, plan.faults, self._watch, store, policies, self._world.fork()
            )
            nursery.start_soon(self._monitor, nursery.cancel_scope)
            await self._wait_until_up()
            for filled in sorted(clients.volumes, key=lambda filled: not filled.plan.is_idle):
                await filled.load(policy, self._world.fork())
            await self._overwrite()
            await self._wait_for_repair()
            await self._wait_until_quiet()
            await self._verify()
            if plan.has_drain:
                await self._drain(self._world.fork())
                await self._wait_until_quiet()
                await self._verify()
            nursery.cancel_scope.cancel()

    async def _monitor(self, scope: trio.CancelScope) -> None:
        watch, clients = self._watch, self._clients
        for n_polls in itertools.count():
            watch.poll()
            if not n_polls % round(CHECK_SEALED_SECONDS / CHECK_SECONDS):
                watch.check_sealed(again=False)
            now = trio.current_time()
            clients.oracle.observe(now, self._faults.active, is_up=self._is_up(), fill=clients.fill)
            clients.counts["polls during a pass"] += self._has_pass()
            if now > LIFE_SECONDS_MAX:
                watch.accuse(f"the seed did not end in {LIFE_SECONDS_MAX:.0f} s")
            if watch.violations:
                scope.cancel()
            await trio.sleep(CHECK_SECONDS)

    def _is_up(self) -> bool:
        """Return True if every node runs, and considers every disk usable."""
        services = [node._owner_services for node in self._cluster.running if node.control.has_started]
        return len(services) == len(self._disks) and all(
            len(each.live_disks() - each.suspect_disks()) == len(self._disks) for each in services
        )

    def _has_pass(self) -> bool:
        return any(node._owner_services.space.pressure.current for node in self._cluster.running)

    # --- clients

    async def _overwrite(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(self._plan.n_writers):
                nursery.start_soon(self._write, self._world.fork())
            nursery.start_soon(self._read, self._world.fork())
            for volume in self._clients.volumes:
                if self._plan.has_snapshots and not volume.plan.is_idle:
                    nursery.start_soon(self._change_snapshots, volume, self._world.fork())
            await self._wait_for_writes()
            if not self._clients.counts["polls during a pass"]:
                await self._wait_for_writes()
            self._is_paced = True
            await self._faults.run(self._provoke_pass)
            self._world.log("all faults are over")
            await self._wait_until_up()
            self._is_paced = False
            await self._wait_for_writes(WRITTEN_SHARE / 2)
            self._is_stopping = True
        self._world.log("the clients have stopped")

    async def _provoke_pass(self) -> None:
        """Write at full speed until a pass runs, so that the next fault is likely to interrupt it."""
        self._is_paced = False
        with trio.move_on_after(BURST_SECONDS_MAX):
            while not self._has_pass():  # noqa: ASYNC110
                await trio.sleep(0.01)
        self._is_paced = True

    def _draw_volume(self, rng: random.Random) -> FilledVolume:
        volumes = [volume for volume in self._clients.volumes if not volume.plan.is_idle]
        return rng.choices(volumes, [volume.plan.weight for volume in volumes])[0]

    async def _write(self, rng: random.Random) -> None:
        rate = PACED_SHARE_PER_SECOND * self._plan.capacity_bytes / self._plan.n_writers
        while not self._is_stopping:
            began, before = trio.current_time(), self._clients.written_bytes
            await self._draw_volume(rng).write(rng)
            seconds = (self._clients.written_bytes - before) / rate + 0.02 if self._is_paced else 0.005
            await trio.sleep_until(began + min(1.0, seconds))

    async def _read(self, rng: random.Random) -> None:
        while not self._is_stopping:
            await self._draw_volume(rng).read(rng)
            await trio.sleep(rng.uniform(0, 0.3))

    async def _change_snapshots(self, volume: FilledVolume, rng: random.Random) -> None:
        while not self._is_stopping:
            await volume.change_snapshots(rng)

    async def _drain(self, rng: random.Random) -> None:
        """Delete data until the rest fits the other disks, and then empty the last node's."""
        clients, node = self._clients, self._cluster.nodes[-1]
        for volume in clients.volumes:
            await volume.release_all()
        clients.capacity_bytes = self._plan.find_capacity(len(self._disks) - 1)
        while clients.fill > self._plan.fill:
            await rng.choice(clients.volumes).shrink(rng)
        await self._wait_until_up()
        await trio.sleep(SURVEY_SECONDS)
        with clients.attempt("a drain"):
            await clients.store.apply_plan((await clients.store.plan_node("drain", node.number)).digest)
            with trio.move_on_after(WHOLE_SECONDS):
                while any(store._fragments for store in node.node.disks.values()):
                    await self._draw_volume(rng).write(rng)
                    await trio.sleep(0.2)
                clients.counts["drains"] += 1
                return
            self._watch.accuse(f"the drain did not end, at {clients.fill:.0%} of the usable share")

    # --- waiting and verification

    async def _wait_for_writes(self, share: float = WRITTEN_SHARE) -> None:
        goal = self._clients.written_bytes + share * self._plan.capacity_bytes
        while self._clients.written_bytes < goal:  # noqa: ASYNC110
            await trio.sleep(CHECK_SECONDS)

    def _restart_suspects(self) -> None:
        """Restart the nodes whose disks have failed, as the status asks."""
        for member in self._cluster.nodes:
            if member.node is not None and any(disk.suspect for disk in member.node.disks.values()):
                self._cluster.kill(member, power=False)
                self._cluster.start(member)

    async def _wait_until_up(self) -> None:
        began = trio.current_time()
        with trio.move_on_after(RECOVERY_SECONDS):
            while not (self._is_up() and self._clients.oracle.applies_since(trio.current_time())):
                self._restart_suspects()
                await trio.sleep(0.5)
        if not self._is_up():
            self._watch.accuse(f"not all nodes are up after {RECOVERY_SECONDS:.0f} s")
        self._outcome.recovery_seconds = trio.current_time() - began

    async def _wait_for_repair(self) -> None:
        began = trio.current_time()
        self._restart_suspects()
        with settings.applied({"EXAMINE_SECONDS": 5.0}):
            idle_phases.inspect_all(self._cluster)
            while problems := self._watch.unsettled():
                if trio.current_time() - began > WHOLE_SECONDS:
                    self._watch.accuse(f"repairs do not end: {summarize_problems(problems)}")
                await trio.sleep(0.5)
        self._outcome.repair_seconds = trio.current_time() - began

    async def _wait_until_quiet(self) -> None:
        """Check that passes, journal records and changes to the disks' usage come to an end."""
        began = changed_at = trio.current_time()
        previous = None
        while trio.current_time() - changed_at < QUIET_SECONDS:
            activity = (
                self._watch.witness.n_applied,
                self._clients.counts["polls during a pass"],
                [disk.free_bytes() for disk in self._disks],
            )
            if activity != previous:
                previous, changed_at = activity, trio.current_time()
            if changed_at - began > WORK_SECONDS_MAX:
                self._watch.accuse(f"background work continues after {WORK_SECONDS_MAX:.0f} s")
            await trio.sleep(0.5)

    async def _verify(self) -> None:
        """Read everything after a power failure, so that no cache can hide a loss."""
        self._watch.check_sealed(again=True)
        for member in self._cluster.nodes:
            self._cluster.kill(member, power=True)
            self._cluster.start(member)
        for volume in self._clients.volumes:
            await volume.verify()
