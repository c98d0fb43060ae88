"""Requests to a volume owner under lost responses, outages, failover and queueing."""

from __future__ import annotations

import io
import random

import pytest
import trio
import trio.lowlevel

from blockstore.api.bucket import Bucket
from blockstore.api.store import Store
from blockstore.client import owner_session
from blockstore.client.owner_session import CALLS_IN_FLIGHT_MAX
from blockstore.codec import messages as m
from blockstore.errors import (
    InvalidRequest,
    NotFound,
    QuorumLost,
    Unavailable,
)
from blockstore.ids import MiB, NodeId
from tests.unit.client.fake_store import FakeStore, opened_store, some_bytes

IN_VIRTUAL_TIME = True  # read by conftest.py


@pytest.mark.parametrize("fault", ["lose", "lose answer", "twice", "hang up", "busy"])
@pytest.mark.parametrize("size", [10, 5 * MiB])
async def test_a_fault_is_retried_and_the_put_applied_once(
    bucket: Bucket, fake: FakeStore, fault: str, size: int
) -> None:
    await bucket.put("before", b"")
    fake.fail_next(m.Put, fault, fault)
    fake.fail_next(m.Grant, fault)
    info = await bucket.put("x", some_bytes(size), if_absent=True)
    assert sum(isinstance(call.op, m.Put) and call.op.key == b"x" for call in fake.applied) == 1
    assert await bucket.get("x") == some_bytes(size)
    assert (await bucket.stat("x")).etag == info.etag


@pytest.mark.parametrize("fault", ["lose", "lose answer", "hang up", "busy"])
async def test_reads_are_retried(bucket: Bucket, fake: FakeStore, fault: str) -> None:
    await bucket.put("small", b"abc")
    await bucket.put("large", some_bytes(MiB))
    for kind in (m.Lookup, m.LookupMany, m.ListKeys, m.ReadFragments, m.SnapshotList, m.VolumeInfo):
        fake.fail_next(kind, fault)
    assert await bucket.get("small") == b"abc"
    assert await bucket.get("large") == some_bytes(MiB)
    assert await bucket.read_many(["large", "small"]) == [some_bytes(MiB), b"abc"]
    assert [entry.name async for entry in bucket.list()] == ["large", "small"]
    assert await bucket.snapshots() == []
    assert await bucket.facts() == {"keys": 2}
    assert not fake.faults


async def test_the_owner_moves_between_requests(bucket: Bucket, fake: FakeStore) -> None:
    await bucket.put("x", b"1")
    fake.move("photos", 3)
    began = trio.current_time()
    await bucket.put("x", b"2")
    assert await bucket.get("x") == b"2"
    assert trio.current_time() - began < 0.01, "the old owner names the new one: nothing is waited for"


@pytest.mark.parametrize("how", ["killed", "paused"])
async def test_a_new_owner_is_found_well_under_a_second_after_it_serves(
    bucket: Bucket, fake: FakeStore, how: str
) -> None:
    await bucket.put("x", b"1")
    if how == "killed":
        fake.kill(NodeId(2))
    else:
        fake.paused.add(NodeId(2))
    for when_asked in (0.0, 1.4, 2.9):
        async with trio.open_nursery() as nursery:
            began = trio.current_time()
            nursery.start_soon(_take_over_later, fake, began + 3.0)
            await trio.sleep_until(began + when_asked)
            await bucket.put("x", b"2")
            assert trio.current_time() - (began + 3.0) < 0.8
            nursery.cancel_scope.cancel()
        fake.volumes["photos"].owner = NodeId(2)  # restore the unresponsive owner for the next round
        fake.move("photos", 2)
    assert await _applied_puts(fake, b"2") == 3


async def _take_over_later(fake: FakeStore, when: float) -> None:
    await trio.sleep_until(when)
    fake.move("photos", 3)


async def _applied_puts(fake: FakeStore, value: bytes) -> int:
    return len([version for version in fake.volumes["photos"].keys[b"x"] if version.value == value])


async def test_dead_owner_raises_unavailable_at_deadline(bucket: Bucket, fake: FakeStore) -> None:
    fake.kill(NodeId(2))
    began = trio.current_time()
    with pytest.raises(Unavailable, match=r"Bucket 'photos' .*tried \d+ times"):
        await bucket.put("x", b"1", timeout=5.0)
    assert 4.9 < trio.current_time() - began < 5.5
    assert len(fake.heard) < 60, "it pauses between attempts"


async def test_abandoned_request_is_not_applied_later(bucket: Bucket, fake: FakeStore) -> None:
    await bucket.put("x", b"0")
    fake.paused.add(NodeId(2))
    with pytest.raises(Unavailable):
        await bucket.put("x", b"1", timeout=1.0)
    late = next(got for _, got in fake.heard if isinstance(got, m.VolumeCall) and got.request.number == 2)
    fake.paused.clear()
    await bucket.put("x", b"2")
    volume = fake.volumes["photos"]
    with pytest.raises(InvalidRequest, match="settled"):
        fake._change(volume, late, b"1")
    assert await bucket.get("x") == b"2"


async def test_queued_request_honors_its_own_timeout(bucket: Bucket, fake: FakeStore) -> None:
    fake.paused.add(NodeId(2))
    async with trio.open_nursery() as nursery:
        for index in range(CALLS_IN_FLIGHT_MAX):
            nursery.start_soon(bucket.put, f"{index}", b"")
        await trio.sleep(0.1)
        began = trio.current_time()
        with pytest.raises(Unavailable, match="'photos'"):
            await bucket.put("one too many", b"", timeout=0.2)
        assert 0.19 < trio.current_time() - began < 0.21
        sent = [
            got.op.key for _, got in fake.heard if isinstance(got, m.VolumeCall) and isinstance(got.op, m.Put)
        ]
        assert b"one too many" not in sent
        nursery.cancel_scope.cancel()


async def test_queued_request_proceeds_when_earlier_ones_are_cancelled(
    bucket: Bucket, fake: FakeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The queue is so long that all freed slots go to requests that are also cancelled."""
    monkeypatch.setattr(owner_session, "CALLS_IN_FLIGHT_MAX", 32)

    async def crowd(task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        async with trio.open_nursery() as nursery:
            for index in range(20 * 32):
                nursery.start_soon(bucket.put, f"{index}", b"")
            task_status.started(nursery.cancel_scope)

    for _ in range(2):
        fake.paused.add(NodeId(2))
        async with trio.open_nursery() as nursery:
            before = await nursery.start(crowd)
            await trio.sleep(0.1)
            nursery.start_soon(bucket.put, "last", b"1")
            await trio.sleep(0.1)
            fake.paused.clear()
            began = trio.current_time()
            before.cancel()
        assert trio.current_time() - began < 5, (
            "what was cancelled counts as under way until it would be late"
        )


async def test_many_tasks_share_a_session(bucket: Bucket, fake: FakeStore) -> None:
    """Request numbers are unique, and `settled` never passes an unanswered request."""
    rng = random.Random(7)
    fake.fail_next(m.Put, *("lose", "lose answer", "hang up", "busy", "twice") * 4)

    async def work(index: int) -> None:
        for turn in range(10):
            await trio.sleep(rng.random() / 100)
            await bucket.put(f"{index}", b"%d" % turn)
            assert await bucket.get(f"{index}") == b"%d" % turn

    async with trio.open_nursery() as nursery:
        for index in range(16):
            nursery.start_soon(work, index)
    puts = [call.request for call in fake.applied if isinstance(call.op, m.Put)]
    assert len(puts) == len(set(puts)) == 160
    assert all(settled <= number for number, settled in fake.settled_reports)
    assert max(settled for _, settled in fake.settled_reports) > 200, "it grows"


async def test_new_bucket_is_found_through_lagging_node() -> None:
    async with opened_store(seed=3) as (fake, store):
        fake.lagging[NodeId(3)] = (fake.revision, {})
        fake.volumes["photos"] = fake.create_volume("photos")
        bucket = await store.bucket("photos")
        await bucket.put("x", b"1")
        assert await bucket.get("x") == b"1"
        with pytest.raises(NotFound):
            await store.bucket("other")


async def test_missing_bucket_is_unavailable_without_leader(
    opened: tuple[FakeStore, Store], bucket: Bucket
) -> None:
    fake, store = opened
    fake.leader = NodeId(0)
    assert (await store.bucket("photos")).name == "photos"
    with pytest.raises(Unavailable, match="leader"):
        await store.bucket("other", timeout=1.0)


async def test_recreated_bucket_invalidates_old_handle(
    opened: tuple[FakeStore, Store], bucket: Bucket
) -> None:
    _, store = opened
    await bucket.put("x", some_bytes(MiB))
    await store.delete_bucket("photos")
    with pytest.raises(NotFound, match="bucket 'photos'\\."):
        await bucket.get("x")
    new = await store.create_bucket("photos")
    for value in (b"1", some_bytes(MiB)):
        with pytest.raises(NotFound, match=r"bucket 'photos'.* another"):
            await bucket.put("x", value)
    with pytest.raises(NotFound, match="object 'x'"):
        await new.get("x")


async def test_delete_spares_concurrently_recreated_bucket(
    opened: tuple[FakeStore, Store], bucket: Bucket
) -> None:
    """Another client recreates the bucket between this client's lookup and its delete."""
    fake, store = opened

    def replace() -> None:
        fake.volumes["photos"] = fake.create_volume("photos")

    fake.before[m.DeleteVolume] = replace
    with pytest.raises(NotFound) as raised:
        await store.delete_bucket("photos")
    assert (raised.value.kind, raised.value.name) == ("bucket", "photos")
    assert "photos" in fake.volumes


@pytest.mark.parametrize("leader", [1, 2])
async def test_stale_bucket_from_lagging_node_fails_until_reopened(leader: int) -> None:
    """Node 2 owned the previous bucket."""
    async with opened_store(seed=3) as (fake, store):
        fake.leader = NodeId(leader)
        previous = fake.create_volume("photos")
        for node in {1, 2, 3} - {leader}:
            fake.lagging[NodeId(node)] = (fake.revision, {"photos": previous})
        fake.volumes["photos"] = fake.create_volume("photos")
        bucket = await store.bucket("photos")
        with pytest.raises(NotFound, match="another"):
            await bucket.put("x", b"1")
        await (await store.bucket("photos")).put("x", b"1")
        assert fake.volumes["photos"].keys


async def test_opening_and_the_first_use_take_one_request_each(opened: tuple[FakeStore, Store]) -> None:
    fake, store = opened
    await store.create_bucket("photos")
    fake.heard.clear()
    bucket = await store.bucket("photos")
    await bucket.put("x", b"1")
    assert [type(message) for _, message in fake.heard] == [m.FetchView, m.VolumeCall]


@pytest.mark.parametrize("kind", ["bytes", "file", "pipe"])
async def test_the_owner_changes_while_a_large_value_is_written(
    bucket: Bucket, fake: FakeStore, kind: str
) -> None:
    """The new owner rejects the old chunks, so the data is rewritten if the source is seekable."""
    data = some_bytes(20 * MiB)

    class Moving(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            if self.tell() and fake.volumes["photos"].owner != 3:
                fake.move("photos", 3)
            return super().read(size)

        def seekable(self) -> bool:
            return kind != "pipe"

    if kind == "bytes":
        fake.fail_next(m.Put, "busy")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bucket.put, "x", data)
            while not fake.count(m.Put):
                await trio.lowlevel.checkpoint()
            fake.move("photos", 3)
    elif kind == "file":
        await bucket.put("x", Moving(data))
    else:
        with pytest.raises(Unavailable, match="seekable"):
            await bucket.put("x", Moving(data))
        return
    assert await bucket.get("x") == data


async def test_stale_view_does_not_restore_previous_owner(bucket: Bucket, fake: FakeStore) -> None:
    await bucket.put("x", b"1")
    previous = fake.volumes["photos"].view()
    fake.move("photos", 3)
    await bucket.put("x", b"2")
    fake.heard.clear()
    bucket._session.learn(previous)
    await bucket.put("x", b"3")
    assert [node for node, _ in fake.heard] == [3]


async def test_lookup_cut_short_by_the_deadline_does_not_hide_the_cause(
    bucket: Bucket, fake: FakeStore
) -> None:
    def refuse() -> None:
        fake.before[m.Grant] = refuse
        raise QuorumLost("A new chunk with storage policy ec(4,2)", 4, 5)

    fake.before[m.Grant] = refuse
    fake.slow[m.FetchView] = 0.9
    with pytest.raises(Unavailable, match=r"more nodes or disks .*ec\(4,2\).* 4 of 5"):
        await bucket.put("x", some_bytes(MiB), timeout=1.5)
