"""The journal backs off when every new chunk fails on its first append."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from blockstore.control.state.group_table import table_transaction
from blockstore.control.transactions.decommission import replace_disk
from blockstore.errors import NoSpace
from blockstore.ids import DiskId, GiB
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.placement.policy import Policy
from blockstore.volume.journal.writer_driver import is_full
from tests.support.node_harness import VOLUME, running
from tests.support.waiting import async_wait_until
from tests.unit.control.cluster_state import ControlStateHarness


async def test_failing_appends_back_off_until_space_is_available(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    append = FragmentStore.append
    is_full = False
    tried: set[object] = set()

    def full_at_times(self: FragmentStore, chunk: object, *rest: Any) -> None:
        tried.add(chunk)
        if is_full:
            next(harness for harness in rest if callable(harness))(NoSpace("the disk"))  # its waiter
        else:
            append(self, chunk, *rest)  # type: ignore[arg-type] # as it came

    monkeypatch.setattr(FragmentStore, "append", full_at_times)
    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("x")
        await bucket.put("before", b"1")
        is_full = True
        tried.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bucket.put, "meanwhile", b"2")
            await trio.sleep(2)
            await async_wait_until(lambda: len(tried) >= 3)
            assert len(tried) <= 10
            is_full = False
        assert await bucket.get("meanwhile") == b"2"
        record = harness.node.control.views.volume(VOLUME)
        assert record is not None
        assert len(record.journal) <= 3  # empty chunks are removed from the record


def test_a_store_is_not_full_because_a_disk_was_replaced_just_now() -> None:
    """One of six disks is full, and the placement table still lists a replaced disk."""
    cluster, full = ControlStateHarness(6), {DiskId(5)}
    cluster.create("b", "ec(4,2)")
    views = cluster.views

    def disks() -> set[DiskId]:
        return {disk.disk for disk in views.disks() if disk.state == "active"}

    world: Any = SimpleNamespace(
        control=SimpleNamespace(views=views), full_disks=lambda: full, live_disks=disks, active_disks=disks
    )
    [policy] = (Policy.parse(record.text) for record in views.policies() if record.text.startswith("ec"))
    assert not is_full(world, policy)
    cluster.apply(replace_disk(views, disk=DiskId(4), capacity=GiB, request=cluster.requests.next())[0])
    assert not is_full(world, policy)
    cluster.apply(table_transaction(views, policy.text, cluster.requests.next()))
    assert not is_full(world, policy)
    full.add(DiskId(6))
    assert is_full(world, policy)
