"""The leader's background tasks while members change and operations are refused."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from blockstore import config
from blockstore.codec.files.control_record import Transaction, encode_record
from blockstore.codec.messages import CreateVolume, FetchEvents
from blockstore.control.state.group_table import tables_due
from blockstore.control.state.views import disk_key
from blockstore.ids import DiskId
from tests.unit.control.sim_cluster import sim_cluster


async def test_silence_of_a_new_node_counts_from_its_join(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config, "LOST_AFTER_SECONDS", 4.0)
    async with sim_cluster(1) as cluster:
        views = cluster.machines[1].running.views
        await trio.sleep(5)
        await cluster.join(2, start=False)
        assert 4 < await cluster.until(lambda: views.disk(DiskId(2)).state == "lost") < 6
        await cluster.start(2)
        await cluster.until(lambda: views.disk(DiskId(2)).state == "active")


async def test_policy_that_stops_fitting_between_two_tables_is_skipped(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with sim_cluster(2) as cluster:
        for n in (1, 2):
            await cluster.ask(
                1, CreateVolume(f"v{n}", "bucket", f"replicated({n})", False, cluster.request())
            )
        replica = cluster.machines[1].running._replica
        views, commit = replica.views, replica.commit_here

        async def change_disk(**fields: object) -> None:
            put = (disk_key(DiskId(2)), encode_record(replace(views.disk(DiskId(2)), **fields)))
            await commit(Transaction(cluster.request(), (), (put,)), cluster.clock.now() + 5)

        async def drain_then_commit(transaction: Transaction, deadline: float) -> int:
            monkeypatch.undo()
            await change_disk(state="leaving")
            return await commit(transaction, deadline)

        monkeypatch.setattr(replica, "commit_here", drain_then_commit)
        await change_disk(capacity=1 << 40)
        await cluster.until(lambda: views.disk(DiskId(2)).state == "leaving" and not tables_due(views))
        assert set(views.policy("replicated(1)").groups) == {(1,)}
        events = await cluster.ask(1, FetchEvents(0, 0.0))
        assert "task-failed" not in {event.code for event in events.events}
