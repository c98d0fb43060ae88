"""The usable shares hold for two turns of overwrites under snapshots and beside a clone (invariant 22)."""

import pytest

from tests.support.simulation.aging import AgedVolume, run_aged
from tests.support.simulation.space.scale import SNAPSHOT_BYTES


@pytest.mark.parametrize(
    ("kind", "n_snapshots", "share"),
    [
        ("bucket", 1, 0.8),
        ("bucket", 10, 0.8),
        ("device", 1, 0.7),
        ("device", 10, 0.6),
        ("file", 1, 0.7),
        ("file", 10, 0.6),
    ],
)
def test_share_holds_under_rolling_snapshots(kind, n_snapshots, share):
    async def script(case, capacity):
        aged = await AgedVolume(case.store, kind, share * capacity - n_snapshots * SNAPSHOT_BYTES).create()
        await aged.overwrite(2, n_snapshots)
        await aged.verify()
        assert aged.longest_seconds < 10

    run_aged(script)


def test_old_snapshot_does_not_stop_the_merges_of_a_newer_file():
    async def script(case, capacity):
        aged = AgedVolume(case.store, "file", 0.5 * capacity)
        tree = await case.store.create_file_tree(aged.name, policy="replicated(1)")
        await tree.write("/old", bytes([1]) * int(0.15 * capacity))
        await tree.snapshot("old")
        await tree.unlink("/old")
        await aged.create()
        await aged.overwrite(2)
        await aged.verify()

    run_aged(script)


@pytest.mark.parametrize(("kind", "share"), [("bucket", 0.8), ("device", 0.7), ("file", 0.7)])
def test_share_holds_beside_a_clone(kind, share):
    async def script(case, capacity):
        aged = await AgedVolume(case.store, kind, (share * capacity - SNAPSHOT_BYTES) / 2).create()
        await aged.snapshot("cloned")
        await aged.clone("cloned", "clone")
        await aged.delete_snapshot("cloned")
        await aged.overwrite(4, n_snapshots=1)
        await aged.verify()

    run_aged(script)
