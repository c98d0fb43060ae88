"""Nodes that send heartbeats but cannot serve lose their volumes, and only when that helps."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from blockstore.admin.stop_check import confirm_stop
from blockstore.control.health.impairments import CAUSES, evicted_nodes
from blockstore.errors import Unavailable
from tests.support.simulation.impairments import FAULTS, impaired
from tests.support.simulation.scenario import VALUES, run

RECOVERY_SECONDS = 20.0
LARGE = bytes(range(250)) * 800
SETTINGS = {"INLINE_BYTES_MAX": 65_536, "CHUNK_BYTES_MAX": 1 << 20, "LOST_AFTER_SECONDS": 600.0}


def leader_of(case):
    return next(node.control for node in case.cluster.running if node.control.is_leader)


def owners(case):
    return {volume.name: volume.owner for volume in leader_of(case).views.volumes()}


async def findings(case, code):
    return {int(fact.subject): fact for fact in (await case.store.status()).facts if fact.code == code}


async def until(condition, seconds):
    with trio.fail_after(seconds):
        while not condition():  # noqa: ASYNC110 - observed from outside
            await trio.sleep(0.1)


async def create_on_each_node(case, prefix, policy):
    """Return a bucket with `VALUES` for each owner."""
    buckets = {}
    for number in range(len(case.cluster.nodes)):
        bucket = await case.store.create_bucket(f"{prefix}{number}", policy=policy)
        for name, value in VALUES.items():
            await bucket.put(name, value)
        await bucket.put("large", LARGE)
        buckets[owners(case)[bucket.name]] = bucket
    assert len(buckets) == len(case.cluster.nodes)
    return buckets


async def check_one_lease(case):
    """Fail if a node could serve a read of a volume that the latest state assigns to another node."""
    while True:
        latest = max((node.control.views for node in case.cluster.running), key=lambda views: views.revision)
        for node in case.cluster.running:
            if node.control.lease_valid(node.backend.clock.now()):
                for volume in node.control.views.volumes_of(node.control.me):
                    if node.host.find_service(volume.volume) is not None:
                        assert latest.volume(volume.volume).owner == node.control.me
        await trio.sleep(0.05)


async def write_all_sizes(bucket):
    for size in (10, 60_000, len(LARGE)):
        await bucket.put(f"size {size}", LARGE[:size])
        assert await bucket.get(f"size {size}") == LARGE[:size]


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("fault", FAULTS)
def test_volumes_leave_an_impaired_node(fault, role):
    async def script(case):
        replicated = await create_on_each_node(case, "replicated", "replicated(3)")
        coded = await create_on_each_node(case, "coded", "ec(2,1)")
        await case.settled()
        leader = leader_of(case).me
        victim = leader if role == "leader" else max({1, 2, 3} - {leader})
        remote = case.cluster.open_store(
            case.cluster.world.machines["client 1"], case.cluster.node(victim), is_remote=True
        )
        async with trio.open_nursery() as checker, impaired(case.cluster.node(victim), fault):
            checker.start_soon(check_one_lease, case)
            with trio.fail_after(RECOVERY_SECONDS):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(case.store.create_bucket, "during")
                    for bucket in replicated.values():
                        nursery.start_soon(write_all_sizes, bucket)
                while not await findings(case, "node-evicted") or victim in owners(case).values():  # noqa: ASYNC110
                    await trio.sleep(0.2)
            async with remote as newcomer:
                for bucket in coded.values():
                    reopened = await newcomer.bucket(bucket.name)
                    assert await case.has_all_values(reopened)
                    assert await reopened.get("large") == LARGE
            assigned = owners(case)
            await trio.sleep(15)
            with trio.fail_after(3):
                await write_all_sizes(replicated[victim])
            status, evicted = await case.store.status(), await findings(case, "node-evicted")
            assert evicted.keys() == {victim}
            assert CAUSES[FAULTS[fault]] in evicted[victim].what
            assert not await findings(case, "node-impaired")
            assert {node.node for node in status.nodes if node.may_stop} <= {victim}
            assert status.leader != victim
            assert owners(case) == assigned
            checker.cancel_scope.cancel()
        await until(lambda: not evicted_nodes(leader_of(case).views), RECOVERY_SECONDS)
        await write_all_sizes(await case.store.create_bucket("after", policy="ec(2,1)"))
        assert victim in owners(case).values()
        await case.settled()
        assert (await case.store.status()).severity == 0
        assert [record.count for record in leader_of(case).views.evictions()] == [1]

    run("replicated(3)", 3, script, SETTINGS, is_monitored=True)


@pytest.mark.parametrize("fault", ["hung data disk", "hung control disk"])
def test_idle_disk_that_hangs_forbids_stopping_another_node(fault):
    async def script(case):
        await case.settled()
        nodes = (await case.store.status()).nodes

        async def stoppable():
            vitals = await case.store.vitals(check_disks=True)
            return {node.node for node in nodes if confirm_stop(node, nodes, vitals).may_stop}

        assert await stoppable() == {1, 2, 3}
        async with impaired(case.cluster.node(2), fault):
            assert await stoppable() == {2}

    run("replicated(3)", 3, script)


def test_one_bad_link_is_reported_but_evicts_nobody():
    async def script(case):
        first, second = (case.cluster.node(number).machine.name for number in (2, 3))
        case.cluster.world.packet_filter.small_mtus.add((first, second))
        await trio.sleep(RECOVERY_SECONDS)
        assert (await findings(case, "node-impaired")).keys() == {2, 3}
        assert not leader_of(case).views.evictions()

    run("replicated(3)", 3, script)


def test_hang_of_all_disks_evicts_nobody():
    async def script(case):
        for sim_node in case.cluster.nodes:
            for disk in sim_node.machine.disks.values():
                disk.stall(RECOVERY_SECONDS + 0.5 * sim_node.number)
        with suppress(Unavailable):
            await case.bucket.put("key", b"value", timeout=10)
        assert (await findings(case, "node-impaired")).keys() == {1, 2, 3}
        await trio.sleep(RECOVERY_SECONDS)
        assert not leader_of(case).views.evictions()

    run("replicated(3)", 3, script)


def test_only_copy_stays_behind_a_port_that_only_peers_cannot_reach():
    async def script(case):
        single = await create_on_each_node(case, "single", "replicated(1)")
        victim = case.cluster.node(owners(case)["x"])
        links = {(peer.machine.name, victim.machine.name) for peer in case.cluster.nodes}
        case.cluster.world.packet_filter.blocked_data_ports |= links
        await trio.sleep(RECOVERY_SECONDS)
        assert owners(case)["x"] != victim.number
        assert await case.has_all_values(single[victim.number])

    run("replicated(3)", 3, script, SETTINGS)


def test_machine_with_a_wrong_mtu_is_evicted_as_a_whole():
    async def script(case):
        await case.settled()
        inside = case.cluster.nodes_on("a")
        outside = [sim_node for sim_node in case.cluster.nodes if sim_node not in inside]
        links = {(source.machine.name, target.machine.name) for source in outside for target in inside}
        case.cluster.world.packet_filter.small_mtus |= links
        await trio.sleep(RECOVERY_SECONDS)
        assert evicted_nodes(leader_of(case).views).keys() == {sim_node.number for sim_node in inside}
        await write_all_sizes(case.bucket)

    run("replicated(3)", 5, script, SETTINGS, machines="aaabc")
