"""One timed seed of the core simulation: clients and faults, then recovery, then the final checks."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from blockstore.ids import ChunkId
from tests.support.simulation.cores.client import CoreClient
from tests.support.simulation.cores.faults import CoreFaultInjector
from tests.support.simulation.cores.history import InvariantViolation
from tests.support.simulation.cores.settings import describe_settings, details, draw_settings
from tests.support.simulation.cores.world import CoreWorld, with_small_files
from tests.support.simulation.schedules import EventSchedule, TimedSchedule

FAULTS_MIN = 25
ACKNOWLEDGED_MIN = 300
SECONDS_MAX = 120.0
"""Simulated time in which a seed must reach both minimums, or fail."""
RECOVERY_SECONDS = 30.0
"""All volumes must be served and writable this soon after the faults end."""
FAULT_EVERY_SECONDS = 0.5
SLICE_SECONDS = 0.01
AHEAD_MAX = 3
BACKOFF_SECONDS = 4.0
SNAPSHOT_READS_MAX = 15


@dataclass
class TimedRunReport:
    seed: int
    n_faults: int
    n_acknowledged: int
    n_applied: int
    n_replayed: int
    n_packed: int
    n_merged: int
    n_blocks_fetched: int
    n_steps: int
    sim_seconds: float
    cpu_seconds: float
    faults: dict[str, int] = field(default_factory=dict[str, int])


@with_small_files()
def run_timed(seed: int, trace: list[str] | None = None) -> TimedRunReport:
    """Run one seed. Raises AssertionError if an invariant is violated."""
    started = time.process_time()
    rng = random.Random(seed)
    settings = draw_settings(rng)
    heap = TimedSchedule()
    if trace is not None:
        trace += [f"seed {seed}: {describe_settings(settings)}", f"{'':14}{details(settings)}"]
    world = CoreWorld(settings, heap, rng, register=False, trace=trace)
    faults = CoreFaultInjector(world, random.Random(rng.getrandbits(64)))
    _run_with_faults(world, heap, faults)
    faults.end_all()
    recover(world, heap)
    world.check_disks()
    world.witness.check_replicas(replicated_chunks(world))
    world.check_history()
    witness = world.witness
    return TimedRunReport(
        seed, world.n_faults, world.n_acknowledged, witness.n_applied, witness.n_replayed,
        witness.n_packed, witness.n_merged, witness.n_blocks_fetched, heap.n_steps,
        heap.now, time.process_time() - started, faults.counts,
    )  # fmt: skip


def _run_with_faults(world: CoreWorld, heap: TimedSchedule, faults: CoreFaultInjector) -> None:
    """Inject a fault every dozen acknowledged operations or on a timer, backing off if far ahead."""
    per_fault = ACKNOWLEDGED_MIN / FAULTS_MIN
    while heap.now < 5.0 and world.n_acknowledged < per_fault:
        heap.run_until(heap.now + 0.05)
    due = heap.now + FAULT_EVERY_SECONDS
    n_looks = 0
    patient_until = heap.now + BACKOFF_SECONDS
    while world.n_faults < FAULTS_MIN or world.n_acknowledged < ACKNOWLEDGED_MIN:
        if heap.now > SECONDS_MAX:
            raise AssertionError(
                f"only {world.n_faults} faults and {world.n_acknowledged} acknowledged operations "
                f"in {heap.now:.0f} s"
            )
        heap.run_until(heap.now + SLICE_SECONDS)
        n_wanted = world.n_acknowledged / per_fault
        is_ahead = world.n_faults > n_wanted + AHEAD_MAX and heap.now < patient_until
        if world.n_faults < n_wanted or (heap.now >= due and not is_ahead):
            faults.inject()
            patient_until = heap.now + BACKOFF_SECONDS
            due = heap.now + FAULT_EVERY_SECONDS * faults.rng.uniform(0.5, 1.5)
            n_looks += 1
            if n_looks % 6 == 0:
                world.check_disks()
                world.check_bounds()


def recover(world: CoreWorld, schedule: EventSchedule) -> None:
    """Let the clients finish, then check with new clients that all keys are readable and writable."""
    world.is_draining = True
    until = schedule.now + RECOVERY_SECONDS
    verifiers: list[CoreClient] = []
    for number, volume in enumerate(world.histories):
        client = CoreClient(world, 1000 + number, random.Random(world.rng.getrandbits(64)), volume)
        world.clients.append(client)
        verifiers.append(client)
        client.start()
        client.begin(_verify(world, client))
    n_clients = len(world.clients)
    while world.n_clients_done < n_clients + len(verifiers):
        if schedule.now >= until:
            raise InvariantViolation(
                f"{RECOVERY_SECONDS:.0f} s after all faults ended, "
                f"{n_clients + len(verifiers) - world.n_clients_done} clients still wait"
            )
        schedule.step()
    while schedule.now < until and not _is_recovered(world):
        schedule.step()
    if not _is_recovered(world):
        raise InvariantViolation(
            f"{RECOVERY_SECONDS:.0f} s after all faults ended, not every volume has its one owner"
        )


async def _verify(world: CoreWorld, client: CoreClient) -> None:
    """Read, write and reread every key, retrying until each operation succeeds."""
    rng = client.rng
    for key in world.settings.keys:
        await _read(client, key)
        await _write(client, key)
    for key in world.settings.keys:
        await _read(client, key)
    live = world.live_snapshots[client.volume]
    pairs = [(snapshot, key) for snapshot in live.values() for key in world.settings.keys]
    for snapshot, key in rng.sample(pairs, min(len(pairs), SNAPSHOT_READS_MAX)):
        while not await client.read_snapshot(snapshot, key):
            await client.sleep(0.1)
    world.on_client_done(client)


async def _read(client: CoreClient, key: bytes) -> None:
    n_before = len(client.history.reads)
    while len(client.history.reads) == n_before:
        await client.get(key)


async def _write(client: CoreClient, key: bytes) -> None:
    n_before = client.history.n_acknowledged
    while client.history.n_acknowledged == n_before:
        await client.put(key, -1, large=client.rng.random() < 0.3)


def _is_recovered(world: CoreWorld) -> bool:
    """Return True if every node is up and every volume has exactly one serving owner."""
    for volume in range(1, len(world.histories) + 1):
        serving = [
            node for node in world.up() for run in node.runs.values()
            if run.record.volume == volume and run.is_serving
        ]  # fmt: skip
        if len(serving) != 1:
            return False
    return len(world.up()) == len(world.nodes)


def replicated_chunks(world: CoreWorld) -> Callable[[ChunkId], bool]:
    """Return a predicate that is True for replicated chunks and False for erasure-coded ones."""

    def is_replicated(chunk: ChunkId) -> bool:
        for node in world.up():
            for store in node.fragment_stores.values():
                fragment = store._fragments.get(chunk)
                if fragment is not None:
                    return fragment.header.k == 1
        return False

    return is_replicated
