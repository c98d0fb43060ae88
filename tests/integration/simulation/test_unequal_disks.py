"""Three small and two large disks hold three copies of as much data as fits the small ones once."""

import pytest
import trio

from blockstore.control.service import ControlPlane
from blockstore.ids import KiB, MiB
from blockstore.volume.chunks import allocator
from blockstore.volume.maintenance.repair import RepairDriver
from tests.support.simulation.scenario import run
from tests.support.simulation.small_disks import SCALED, resize_disks

SETTINGS = SCALED | {"BALANCE_SECONDS": 3.0, "SESSION_IDLE_SECONDS": 3.0}


async def load(case):
    await resize_disks(case, [size * MiB for size in (24, 24, 24, 96, 96)])
    for number in range(190):
        await case.bucket.put(f"v{number}", bytes([number]) * 250 * KiB)


def count_incomplete(case):
    return sum(0 in entry.placement.disks for _, entry in case.service("x").state.chunks.entries())


def test_every_new_chunk_gets_all_copies():
    async def script(case):
        await load(case)
        assert not count_incomplete(case)

    run("replicated(3)", 5, script, SETTINGS | {"BALANCE_SECONDS": 600.0})


@pytest.mark.parametrize("is_reported", [False, True], ids=["targets refuse", "disks are full"])
def test_rebalancing_makes_space_for_repairs(monkeypatch, is_reported):
    monkeypatch.setattr(allocator, "find_strides", lambda free_bytes: {})

    async def script(case):
        with monkeypatch.context() as patch:
            patch.setattr(RepairDriver, "_begin_moves", lambda *_: None)
            await load(case)
            await trio.sleep(15)  # The repairs use up the small disks.
            status = await case.store.status()
            [fact] = [fact for fact in status.facts if fact.code == "under-protected"]
            assert "blocked" in fact.doing
            assert "being rebuilt" not in status.sentence
        assert count_incomplete(case)
        if not is_reported:
            monkeypatch.setattr(ControlPlane, "full_disks", lambda _: frozenset())
        for _ in range(90):
            await trio.sleep(1)
            if not count_incomplete(case):
                break
        assert not count_incomplete(case)
        for number in range(190):
            assert await case.bucket.get(f"v{number}") == bytes([number]) * 250 * KiB

    run("replicated(3)", 5, script, SETTINGS)
