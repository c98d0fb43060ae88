"""A new owner reports no more redundancy than it has verified, and verifying causes no warning."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from blockstore.codec.messages import ListFragments
from blockstore.control.assignment import OwnerChange
from blockstore.errors import Unavailable
from blockstore.ids import DiskId, NodeId
from blockstore.volume.maintenance.disk_inventory import DiskExaminer
from blockstore.volume.maintenance.repair import RepairDriver
from blockstore.volume.maintenance.tasks import VolumeMaintenance
from tests.integration.simulation.test_hibernation import (
    all_hibernate,
    holder_of,
    lose_fragment,
    owner_of,
    run,
    service_of,
    until,
)
from tests.support.simulation.cluster import SimNode
from tests.support.simulation.safety_monitor import read_safety_claim
from tests.support.simulation.safety_oracle import SafetyClaim
from tests.support.simulation.scenario import VALUES, SimScenario


def before_listings(monkeypatch: pytest.MonkeyPatch, hook: Callable[[DiskId], Awaitable[None]]) -> None:
    request = DiskExaminer._request

    async def hooked(self: DiskExaminer, disk: DiskId, message: Any) -> Any:
        if isinstance(message, ListFragments):
            await hook(disk)
        return await request(self, disk, message)

    monkeypatch.setattr(DiskExaminer, "_request", hooked)


def delay_listings(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    async def delay(_: DiskId) -> None:
        await trio.sleep(seconds)

    before_listings(monkeypatch, delay)


async def hand_over(case: SimScenario, target: SimNode) -> None:
    """Move `x` to `target`, and return once it has served a read."""
    source, record = owner_of(case), service_of(case).record
    move = OwnerChange(record.volume, NodeId(source.number), NodeId(target.number), record.epoch + 1)
    await source.node.host.hand_over_volumes([move])
    assert await case.bucket.get("1") == VALUES["1"]


def claims(case: SimScenario) -> list[SafetyClaim]:
    return [read_safety_claim("", node) for node in case.cluster.running]


def margins(case: SimScenario) -> set[int | None]:
    return {claim.margin for claim in claims(case)}


def test_known_fault_is_not_forgotten_in_a_handover(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(case: SimScenario) -> None:
        monkeypatch.setattr(RepairDriver, "_begin", lambda *_: False)
        lose_fragment(case, holder_of(case))
        await until(lambda: margins(case) == {1})
        delay_listings(monkeypatch, 0.3)
        for _ in range(3):
            await hand_over(case, case.cluster.node(owner_of(case).number % 3 + 1))
            for _ in range(35):
                assert margins(case) <= {None, 1}
                await trio.sleep(0.02)
            assert margins(case) == {1}, "the disks are listed immediately and concurrently"

    run(script, EXAMINE_SECONDS=10.0)


def test_long_first_inventory_delays_no_request_and_causes_no_warning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def script(case: SimScenario) -> None:
        may_list = trio.Event()
        before_listings(monkeypatch, lambda _: may_list.wait())
        await hand_over(case, holder_of(case))
        await case.bucket.put("new", b"value")
        status = await case.store.status()
        assert status.severity == 0
        assert not any(node.may_stop for node in status.nodes)
        assert margins(case) == {None}
        may_list.set()
        assert all(node.may_stop for node in (await case.store.status()).nodes)

    run(script)


def test_new_volume_needs_no_inventory(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(case: SimScenario) -> None:
        delay_listings(monkeypatch, 3_600.0)
        await (await case.store.create_bucket("new", policy="replicated(3)")).put("key", b"value")
        status = await case.store.status()
        assert status.severity == 0
        assert all(node.may_stop for node in status.nodes)

    run(script)


def test_disks_that_cannot_be_listed_do_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(case: SimScenario) -> None:
        target = holder_of(case)
        failing = {disk for node in case.cluster.running if node is not target.node for disk in node.disks}

        async def fail(disk: DiskId) -> None:
            if disk in failing:
                raise Unavailable("The disk does not respond.")

        before_listings(monkeypatch, fail)
        await hand_over(case, target)
        await all_hibernate(case)
        assert margins(case) == {0}
        assert not any(claim.is_lost or target.number in claim.may_stop for claim in claims(case))
        failing.clear()
        await until(lambda: margins(case) == {2}, 3.0)

    run(script)


def test_first_inventory_does_not_wait_for_the_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(case: SimScenario) -> None:
        is_waiting = trio.Event()

        async def never_register(_: VolumeMaintenance) -> None:
            is_waiting.set()
            await trio.sleep_forever()

        monkeypatch.setattr(VolumeMaintenance, "register_journal", never_register)
        monkeypatch.setattr(type(service_of(case)._control_record), "is_long", True)
        await hand_over(case, holder_of(case))
        await trio.sleep(0.5)
        assert is_waiting.is_set()
        assert margins(case) == {2}

    run(script)
