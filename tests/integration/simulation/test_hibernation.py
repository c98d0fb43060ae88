"""Idle volumes hibernate, and everything that an awake volume does still happens."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from blockstore.codec.files.fragment_file import DATA_START
from blockstore.codec.messages import CompareFragments, ListKeys, Lookup, Watch
from blockstore.control.assignment import OwnerChange
from blockstore.ids import ChunkId, KiB, NodeId
from blockstore.node.disk.slots_driver import file_name
from blockstore.volume.maintenance import parity_check
from blockstore.volume.maintenance.scheduled_snapshots import slot_name
from blockstore.volume.serving.owners import hosting_driver
from blockstore.volume.serving.owners import lifecycle as owner_lifecycle
from blockstore.volume.serving.owners.activity import Phase
from blockstore.volume.serving.owners.hibernation_driver import AWAKE_MANY
from blockstore.volume.serving.service import VolumeService
from tests.support.simulation import idle_phases, scenario
from tests.support.simulation.cluster import SimNode
from tests.support.simulation.scenario import VALUES, SimScenario
from tests.support.waiting import async_wait_until

SHORT_IDLE: dict[str, int | float] = {
    "HIBERNATE_AFTER_SECONDS": 2.0,
    "SESSION_IDLE_SECONDS": 3.0,
    "LOST_AFTER_SECONDS": 600.0,
}
HOUR = 3_600.0


def run(script: Callable[[SimScenario], Awaitable[None]], n_nodes: int = 3, **settings: int | float) -> None:
    """Run the script once the bucket `x` is hibernating."""

    async def when_hibernating(case: SimScenario) -> None:
        await all_hibernate(case)
        await script(case)

    scenario.run("replicated(3)", n_nodes, when_hibernating, SHORT_IDLE | settings)


async def until(holds: Callable[[], object], seconds: float = 40.0) -> None:
    await async_wait_until(holds, poll_seconds=0.1, simulated_seconds=seconds)


async def all_hibernate(case: SimScenario) -> None:
    def are_idle() -> bool:
        hosts = [node.host for node in case.cluster.running]
        n_idle = sum(host.hibernation.is_idle(volume) for host in hosts for volume in host.owned())
        return n_idle == len(case.cluster.running[0].control.views.volumes())

    await until(are_idle)


def owner_of(case: SimScenario, name: str = "x") -> SimNode:
    record = case.cluster.running[0].control.views.volume_by_name(name)
    assert record is not None
    return case.cluster.node(record.owner)


def service_of(case: SimScenario, name: str = "x") -> VolumeService:
    services = (owner.serving for _, owner in case.watch._serving())
    return next(service for service in services if service.record.name == name)


def holder_of(case: SimScenario) -> SimNode:
    """Return a node that has fragments of `x` but does not own it."""
    others = (node for node in case.cluster.nodes if node is not owner_of(case))
    return max(others, key=lambda node: case.n_fragments(node.number))


def lose_fragment(case: SimScenario, node: SimNode) -> None:
    """Delete a fragment without the owner's knowledge."""
    disk = next(iter(node.node.disks.values()))
    chunk = next(
        chunk for chunk, _ in service_of(case).state.chunks.sealed() if chunk in disk.inventory.by_chunk
    )
    disk.delete(chunk, disk.highest_epoch(chunk.volume), lambda _: None, has_moved=True)


async def add_buckets(case: SimScenario, n_buckets: int) -> None:
    for number in range(n_buckets):
        bucket = await case.store.create_bucket(f"b{number}", policy="replicated(3)")
        await bucket.put("key", b"%d" % number)
    await all_hibernate(case)


def n_wakes(counts: dict[str, int]) -> int:
    return counts[idle_phases.WAKES_BY_REQUEST] + counts[idle_phases.WAKES_FOR_WORK]


def test_hibernating_volume_has_no_open_chunk_and_serves_requests() -> None:
    async def script(case: SimScenario) -> None:
        service, owner = service_of(case), owner_of(case).node
        assert not service.state.chunks.open_chunks()
        assert all(entry.length > 0 for entry in service._control_record.current().journal)
        assert (service.stats()["cache_bytes"], service.activity.phase) == (0, Phase.HIBERNATING)
        assert [m.value for m in owner.host.metrics() if m.name.endswith("volumes_hibernating")] == [1]
        began, revision = trio.current_time(), owner.control.revision
        assert await case.bucket.get("1") == VALUES["1"]
        assert trio.current_time() - began < 0.05
        await all_hibernate(case)
        assert owner.control.revision == revision, "a read opens no journal chunk"
        await case.bucket.put("new", b"after waking")
        await all_hibernate(case)
        assert owner.control.revision == revision + 3, "commits open the chunk, record its floor and seal it"
        case.cluster.kill(owner_of(case), power=True)
        assert await case.bucket.get("new") == b"after waking"
        assert await case.has_all_values()

    run(script)


def test_checkpoint_chunks_are_sealed_before_hibernation() -> None:
    async def script(case: SimScenario) -> None:
        await case.bucket.put("new", b"value")
        await service_of(case).maintenance.checkpoint()
        await all_hibernate(case)
        assert not service_of(case).state.chunks.open_chunks()

    run(script)


def test_node_failure_and_return_wake_nothing_and_commit_only_for_moved_volumes() -> None:
    async def script(case: SimScenario) -> None:
        await add_buckets(case, 11)
        victim, views = holder_of(case), owner_of(case).node.control.views
        staying = {record.volume: record for record in views.volumes() if record.owner != victim.number}
        n_moved, revision = len(views.volumes()) - len(staying), views.revision
        with idle_phases.count_phases() as counts:
            case.cluster.kill(victim, power=False)
            await trio.sleep(8)
            assert n_moved < views.revision - revision <= n_moved + 2, "one claim each, and the assignment"
            status = await case.store.status()
            assert not any(node.may_stop for node in status.nodes if node.live)
            tolerance = owner_of(case).node.control.observed().safety(views).overall_tolerance()
            assert (tolerance.nodes, tolerance.is_whole) == (1, False)
            assert {volume: views.volume(volume) for volume in staying} == staying
            case.cluster.start(victim)
            await trio.sleep(8)
            assert (await case.store.status()).severity == 0
        assert n_wakes(counts) == 0
        assert counts[idle_phases.INSPECTIONS] >= len(staying)

    run(script)


def test_takeovers_are_paced_and_requested_volumes_go_first(monkeypatch: pytest.MonkeyPatch) -> None:
    take_over, started = owner_lifecycle.take_over, list[str]()

    async def slow_takeover(world: Any, record: Any, *args: Any) -> Any:
        started.append(record.name)
        await trio.sleep(0.8)
        return await take_over(world, record, *args)

    async def script(case: SimScenario) -> None:
        await add_buckets(case, 35)
        victim, survivor = holder_of(case), owner_of(case).node
        last = survivor.control.views.volumes_of(NodeId(victim.number))[-1]
        bucket = await case.store.bucket(last.name)
        monkeypatch.setattr(owner_lifecycle, "take_over", slow_takeover)
        case.cluster.kill(victim, power=False)
        await until(lambda: started)
        await trio.sleep(0.3)
        assert len(started) == 2 * hosting_driver.TAKEOVERS_MAX
        safety = survivor.control.observed().safety(survivor.control.views)
        assert last.volume in safety.unknown, "a queued volume is not safe"
        began = trio.current_time()
        assert await bucket.get("key") == last.name[1:].encode()
        assert trio.current_time() - began < 1.2
        await all_hibernate(case)

    run(script)


def test_lost_disk_is_repaired_with_paced_wakes() -> None:
    async def script(case: SimScenario) -> None:
        await add_buckets(case, 15)
        victim = holder_of(case)
        case.cluster.scrap(victim)
        await trio.sleep(2)
        await all_hibernate(case)
        await case.store.remove_node(victim.number, timeout=20.0)
        most_awake = 0
        while case.watch.unsettled() or not most_awake:
            assert trio.current_time() < 200
            for node in case.cluster.running:
                services = node.host.hibernation._active.values()
                most_awake = max(most_awake, sum(s.activity.phase is Phase.AWAKE for s in services))
            await trio.sleep(0.25)
        assert most_awake == 2
        await all_hibernate(case)
        assert not case.watch.missing_open()

    run(script, 4, WAKES_MAX=2)


def test_volume_that_cannot_be_repaired_hibernates_and_is_reported() -> None:
    async def script(case: SimScenario) -> None:
        victim, host = holder_of(case), owner_of(case).node.host
        case.cluster.kill(victim, power=False)
        await case.bucket.put("degraded", b"on two disks")
        await trio.sleep(1)
        await all_hibernate(case)
        assert [facts.n_bytes > 0 for facts in host.hibernation.repairs()] == [True]
        assert "under-protected" in [fact.code for fact in (await case.store.status()).facts]
        case.cluster.start(victim)
        await until(lambda: not host.hibernation.repairs() and not host.hibernation.under_protected())
        await case.settled()

    run(script)


def test_draining_disk_is_evacuated() -> None:
    async def script(case: SimScenario) -> None:
        drained = holder_of(case).number
        await case.store.drain_node(drained)
        await until(lambda: not case.n_fragments(drained))
        await all_hibernate(case)
        assert not case.watch.unsettled()
        assert await case.has_all_values()

    run(script, 4)


@pytest.mark.parametrize("trigger", ["restart", "routine inspection"])
def test_silently_lost_fragment_is_rebuilt(trigger: str) -> None:
    async def script(case: SimScenario) -> None:
        holder = holder_of(case)
        lose_fragment(case, holder)
        await until(case.watch.missing_open)
        if trigger == "restart":
            await trio.sleep(1)
            case.cluster.kill(holder, power=False)
            case.cluster.start(holder)
        await case.settled()

    run(script, EXAMINE_SECONDS=HOUR if trigger == "restart" else 20.0)


def test_damage_found_by_scrubbing_is_repaired() -> None:
    async def script(case: SimScenario) -> None:
        holder = holder_of(case)
        disk = next(iter(holder.node.disks.values()))
        name = file_name(next(iter(disk.inventory.by_chunk.values())).slot)
        files = holder.machine.disk(holder.node_file.disks[0].directory)
        intact = files.peek(name, DATA_START, 16)
        files.flip(name, DATA_START)
        await case.store.scrub(begin=True)
        await until(lambda: disk.stats().n_damaged)
        await case.settled()
        assert intact in [
            files.peek(file_name(f.slot), DATA_START, 16) for f in disk.inventory.by_chunk.values()
        ]

    run(script)


def test_parity_is_checked_and_a_mismatch_is_repaired(monkeypatch: pytest.MonkeyPatch) -> None:
    compared: list[ChunkId] = []

    def first_differs(message: CompareFragments, _: object) -> object:
        compared.append(message.chunk)
        return SimpleNamespace(differing=(1,) if len(compared) == 1 else ())

    async def script(case: SimScenario) -> None:
        monkeypatch.setattr(parity_check, "check_response", first_differs)
        service = service_of(case)
        await until(lambda: compared)
        await trio.sleep(5)
        assert set(compared) >= {chunk for chunk, _ in service.state.chunks.sealed()}
        assert not service.repair.core.differing, "the fragment was rebuilt"

    run(script, FIRST_SECONDS=20.0)


def test_mismatch_that_cannot_be_repaired_stays_in_the_status(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(case: SimScenario) -> None:
        monkeypatch.setattr(parity_check, "check_response", lambda *_: SimpleNamespace(differing=(0, 1)))
        await until(lambda: service_of(case).repair.core.inconsistent)
        await trio.sleep(5)
        await all_hibernate(case)
        status = await case.store.status()
        assert ("fragments-differ", "x") in [(fact.code, fact.subject) for fact in status.facts]
        assert (status.severity, "fully redundant" in status.sentence) == (1, False)

    run(script, FIRST_SECONDS=20.0)


def test_scheduled_snapshots_are_taken_and_expire() -> None:
    async def script(case: SimScenario) -> None:
        snapshots, clock = service_of(case).state.snapshots, owner_of(case).machine.clock
        await case.store.set_schedule("x", "hourly=2", zone="UTC")
        await until(lambda: snapshots)
        slots: list[str] = []
        for _ in range(3):
            await all_hibernate(case)
            for node in case.cluster.nodes:
                node.machine.clock.set_wall(HOUR)
            slots.append(slot_name(clock.wall() // HOUR * HOUR))
            await until(lambda: slots[-1] in snapshots, 3.0)
        await all_hibernate(case)
        assert sorted(snapshots) == slots[1:]

    run(script)


def test_watches_do_not_wake_a_volume_and_see_the_next_write() -> None:
    async def script(case: SimScenario) -> None:
        session = case.store._session("x", "bucket")
        since = (await session.request(Watch(0, 0.0), 5.0)).sequence
        for _ in range(5):
            assert not (await session.request(Watch(since, 0.4), 5.0)).keys
            assert service_of(case).activity.phase is Phase.HIBERNATING
        async with trio.open_nursery() as nursery:
            nursery.start_soon(case.bucket.put, "new", b"value")
            changes = await session.request(Watch(since, 0.4), 5.0)
        assert [key for key, _ in changes.keys] == [b"new"]

    run(script)


def test_open_data_chunk_and_view_expire_before_hibernation() -> None:
    async def script(case: SimScenario) -> None:
        state = service_of(case).state
        await case.bucket.put("large", bytes(20 * KiB))
        await all_hibernate(case)
        assert not state.chunks.open_chunks()
        await case.bucket.put("large", b"\1" * 20 * KiB)  # The client's chunk was sealed in the meantime.
        assert await case.bucket.get("large") == b"\1" * 20 * KiB
        await all_hibernate(case)
        await case.store._session("x", "bucket").request(ListKeys(limit=1), 5.0)
        await case.bucket.delete_many([*VALUES, "large"])
        assert state.views
        await all_hibernate(case)
        assert not state.views
        assert not [entry for _, entry in state.chunks.entries() if entry.purpose == "data"]
        assert not case.watch.unsettled()

    run(script, SESSION_IDLE_SECONDS=8.0, VIEW_SECONDS=12.0)


def test_first_write_waits_for_the_read_lease() -> None:
    async def script(case: SimScenario) -> None:
        service = service_of(case)
        await trio.sleep(2)
        await case.store._session("x", "bucket").request(Lookup(b"1", want_data=False, want_lease=True), 5.0)
        until_time = service._read_leases.until
        await trio.sleep(0.1)
        await all_hibernate(case)
        assert service._services.clock.now() < until_time
        await case.bucket.put("1", b"changed", timeout=30.0)
        assert service._services.clock.now() >= until_time

    run(script, READ_LEASE_SECONDS=6.0)


@pytest.mark.parametrize("ending", ["flatten", "delete"])
def test_parent_releases_its_anchor_when_the_clone_ends(ending: str) -> None:
    async def script(case: SimScenario) -> None:
        await case.bucket.snapshot("s")
        await all_hibernate(case)
        clone = await case.bucket.clone("s", "clone")
        await all_hibernate(case)
        anchors = service_of(case).state.anchors
        assert anchors
        await (clone.flatten() if ending == "flatten" else case.store.delete_bucket("clone"))
        await until(lambda: not anchors)
        if ending == "flatten":
            await case.store.delete_bucket("x")
            await trio.sleep(3)
            assert await case.has_all_values(clone)

    run(script)


def test_disk_that_was_away_between_two_checks_is_verified(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(case: SimScenario) -> None:
        service, away = service_of(case), holder_of(case).number
        examiner = service.repair._examiner
        control = examiner._services.control
        others = control.live_nodes() - {away}
        examiner.unverified |= {away}
        examiner.examine_again(away)
        with monkeypatch.context() as patch:
            patch.setattr(type(control), "live_nodes", lambda _: others)
            patch.setattr(type(control), "is_live", lambda _, node: node in others)
            service.activity.settle()
            await async_wait_until(lambda: service.activity.phase is Phase.HIBERNATING, poll_seconds=0.001)
        assert examiner.unverified
        await until(lambda: not examiner.unverified, 5.0)

    run(script)


def test_idle_volume_is_handed_over() -> None:
    async def script(case: SimScenario) -> None:
        source, target, record = owner_of(case), holder_of(case), service_of(case).record
        host = source.node.host
        assert host.is_idle(record.volume)
        move = OwnerChange(record.volume, NodeId(source.number), NodeId(target.number), record.epoch + 1)
        await host.hand_over_volumes([move])
        assert (host.owned(), host.hibernation.n_hibernating) == ((), 0)
        assert await case.has_all_values()
        assert target.node.host.owns(record.volume)
        assert not target.node.host.is_idle(record.volume)

    run(script)


def test_status_of_a_single_node_waits_for_the_queued_takeovers(monkeypatch: pytest.MonkeyPatch) -> None:
    take_over = owner_lifecycle.take_over

    async def slow_takeover(*args: Any) -> Any:
        await trio.sleep(0.2)
        return await take_over(*args)

    async def script(case: SimScenario) -> None:
        for number in range(30):
            await case.store.create_bucket(f"b{number}", policy="replicated(1)")
            await (await case.store.bucket(f"b{number}")).put("key", b"value")
        monkeypatch.setattr(owner_lifecycle, "take_over", slow_takeover)
        [node] = case.cluster.nodes
        case.cluster.kill(node, power=False)
        case.cluster.start(node)
        await until(lambda: node.node is not None and node.node.host.owned())
        assert "owner-starting" not in [fact.code for fact in (await case.store.status()).facts]

    scenario.run("replicated(1)", 1, script)


def test_crowd_of_new_volumes_hibernates_early_but_not_one_that_woke_again() -> None:
    async def script(case: SimScenario) -> None:
        await all_hibernate(case)
        await case.bucket.put("again", b"1")
        for number in range(2 * AWAKE_MANY):
            await (await case.store.create_bucket(f"new-{number}")).put("a", b"1")
        (node,) = case.cluster.running
        await until(lambda: node.host.hibernation.n_hibernating >= AWAKE_MANY, 10)
        assert service_of(case).activity.phase is Phase.AWAKE

    scenario.run("replicated(1)", 1, script, {"SESSION_IDLE_SECONDS": 3.0})


def test_crowd_hibernates_together_if_inspections_are_slow() -> None:
    async def script(case: SimScenario) -> None:
        for number in range(6 * AWAKE_MANY):
            await (await case.store.create_bucket(f"new-{number}")).put("a", b"1")
        (node,) = case.cluster.running
        await until(lambda: node.host.hibernation.n_hibernating >= 3 * AWAKE_MANY, 12)

    scenario.run("replicated(1)", 1, script, {"SESSION_IDLE_SECONDS": 3.0, "INSPECTION_PAUSE_SECONDS": 0.5})
