"""The control plane load that the journal floors of many busy volumes cause."""

from __future__ import annotations

from collections import Counter

import trio

from blockstore.control.service import ControlPlane
from tests.support.simulation.scenario import SimScenario, run

N_VOLUMES = 500


def test_500_busy_volumes_cause_few_commits(monkeypatch) -> None:
    real, commits_by_second, floors = ControlPlane.transact, Counter(), Counter()

    async def transact(self, compares, puts, *args, **options):
        if keys := [key for key, _ in puts if key.startswith("floor/")]:
            commits_by_second[int(trio.current_time())] += 1
            floors.update(keys)
        return await real(self, compares, puts, *args, **options)

    async def write(bucket, delay_seconds: float) -> None:
        await trio.sleep(delay_seconds)
        for _ in range(10):
            await bucket.put("key", b"value")
            await trio.sleep(3)

    async def script(scenario: SimScenario) -> None:
        for sim_node in scenario.cluster.nodes:
            for disk in sim_node.machine.disks.values():
                disk.never_fills = True
        buckets = [await scenario.store.create_bucket(f"busy-{number}") for number in range(N_VOLUMES)]
        async with trio.open_nursery() as nursery:
            for number, bucket in enumerate(buckets):
                nursery.start_soon(write, bucket, 10 * number / N_VOLUMES)

    monkeypatch.setattr(ControlPlane, "transact", transact)
    run("replicated(3)", 3, script)
    print(f"{floors.total()} floors, at most {max(commits_by_second.values())} commits in a second")
    assert sum(n_floors >= 3 for n_floors in floors.values()) >= N_VOLUMES
    assert max(commits_by_second.values()) <= 60
