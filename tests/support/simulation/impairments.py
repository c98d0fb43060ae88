"""Faults that leave a node sending heartbeats although it cannot serve."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager

import trio

from blockstore import aio
from blockstore.control.health import impairments
from blockstore.daemon.setup.node_directory import CONTROL
from blockstore.errors import BlockStoreError
from tests.support.simulation.cluster import SimCluster, SimNode
from tests.support.simulator.disk import SimDisk
from tests.support.simulator.packet_filter import ANY

FAULTS = {
    "hung disk": impairments.HUNG_DISKS,
    "hung data disk": impairments.HUNG_DISKS,
    "hung control disk": impairments.HUNG_LOG,
    "large packets lost inbound": impairments.LARGE_PACKETS,
    "large packets lost outbound": impairments.LARGE_PACKETS,
    "blocked data port": impairments.BLOCKED_PORT,
    "blocked bus port": impairments.NO_LEASE,
    "unmounted disk": impairments.NO_DISK,
}
"""Each fault and the cause that the cluster should find."""

RECOVERY_SECONDS = 20.0
READMISSION_SECONDS = 60.0
"""Allows for two evictions by the seed's earlier faults."""


@asynccontextmanager
async def impaired(victim: SimNode, fault: str) -> AsyncGenerator[None]:
    """Keep the fault active until the block exits."""
    machine, rules = victim.machine, victim.machine.world.packet_filter
    data, control = (
        [machine.disk(location.directory) for location in victim.node_file.disks],
        [machine.disk(CONTROL)],
    )
    hung = {"hung disk": data + control, "hung data disk": data, "hung control disk": control}
    filtered = {
        "large packets lost inbound": (rules.small_mtus, (ANY, machine.name)),
        "large packets lost outbound": (rules.small_mtus, (machine.name, ANY)),
        "blocked data port": (rules.blocked_data_ports, (ANY, machine.name)),
        "blocked bus port": (rules.blocked_bus_ports, (ANY, machine.name)),
    }
    machine.world.log(f"FAULT {fault}", machine.name)
    if fault in hung:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_hang, hung[fault])
            yield
            nursery.cancel_scope.cancel()
    elif fault == "unmounted disk":
        victim.unmount()
        yield
        victim.mount()
    else:
        links, rule = filtered[fault]
        links.add(rule)
        yield
        links.remove(rule)
    machine.world.log(f"no longer has the fault: {fault}", machine.name)


async def impair_a_node(
    cluster: SimCluster, bucket: aio.Bucket, rng: random.Random, accuse: Callable[[str], None]
) -> int:
    """Impair the leader or the bucket's owner under load. Return the number of evicted nodes."""

    def find_evicted() -> set[int]:
        latest = max((node.control.views for node in cluster.running), key=lambda views: views.revision)
        return set(impairments.evicted_nodes(latest))

    control, fault, before = cluster.running[0].control, rng.choice(list(FAULTS)), find_evicted()
    number = rng.choice((control.leader, control.views.volume_by_name(bucket.name).owner))
    victim = next((sim_node for sim_node in cluster.nodes if sim_node.number == number), cluster.nodes[0])
    async with impaired(victim, fault):
        deadline = trio.current_time() + RECOVERY_SECONDS
        while victim.number not in find_evicted() and trio.current_time() < deadline - 5:  # noqa: ASYNC110
            await trio.sleep(0.5)
        try:
            await bucket.put("probe", bytes(60_000), timeout=deadline - trio.current_time())
            await bucket.put("probe", b"probe")
        except BlockStoreError as error:
            accuse(f"no write succeeds {RECOVERY_SECONDS:.0f} s into the fault {fault!r}: {error}")
        if (evicted := find_evicted() - before) - {victim.number}:
            accuse(f"nodes {evicted} are evicted for the fault {fault!r} of node {victim.number}")
    with trio.move_on_after(READMISSION_SECONDS) as scope:
        while find_evicted():  # noqa: ASYNC110 - observed from outside
            await trio.sleep(0.5)
    if scope.cancelled_caught:
        accuse(f"nodes {find_evicted()} stay evicted after the fault {fault!r}")
    return len(evicted)


async def _hang(disks: list[SimDisk]) -> None:
    while True:
        for disk in disks:
            disk.stall(0.5)
        await trio.sleep(0.25)
