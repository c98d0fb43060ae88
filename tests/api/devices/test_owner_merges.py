"""The owner's merges of spans, racing with writers, readers, snapshots and rollbacks."""

import random
from types import SimpleNamespace

import pytest
import trio

from blockstore import aio
from blockstore.codec.messages import ANY, ChangeKeys, WriteMany
from blockstore.devices.fencing import put_mark
from blockstore.devices.merging import MergeOutcome, SpanMerger
from blockstore.devices.reading import fetch_span
from blockstore.ids import KiB, MiB
from blockstore.models import block
from blockstore.models.block import WriterRecord
from blockstore.volume.journal.owner_context import OwnerContext
from blockstore.volume.maintenance import spans, spans_driver
from blockstore.volume.maintenance.tasks import VolumeMaintenance
from tests.support.waiting import async_wait_until

BLOCK, SIZE = 4 * KiB, 3 * MiB


class ModeledDevice:
    """A device with its expected content, whose merges run only on request."""

    def __init__(self, store, device, maintenance):
        self.store, self.device, self.session = store, device, device._session
        self.spans, self.packer = maintenance.spans, maintenance.packers[0]
        self.content, self.rng = bytearray(SIZE), random.Random(1)

    async def write(self, start, length):
        data = self.content[start : start + length] = self.rng.randbytes(length)
        await self.device.write(start, data)

    async def discard(self, start, length):
        self.content[start : start + length] = bytes(length)
        await self.device.discard(start, length)

    async def merge(self):
        await self.spans.survey()
        await self.spans.merge_due(self.packer)

    async def shape(self):
        view = await fetch_span(self.session, 0, 0, None)
        return view.base is not None, len(view.blocks)

    async def check(self):
        for device in (self.device, await self.store.block_device("vm")):
            data = await device.read(0, SIZE)
            assert not [
                at for at in range(0, SIZE, BLOCK) if data[at : at + BLOCK] != self.content[at : at + BLOCK]
            ]


def intercept(target, name, *, before=None, after=None, when=lambda *_: True):
    """Run a hook around the first matching call of a method."""
    method, seen = getattr(target, name), SimpleNamespace(was_called=False)

    async def hooked(*args):
        is_first = not seen.was_called and when(*args)
        seen.was_called |= is_first
        if is_first and before:
            await before()
        result = await method(*args)
        if is_first and after:
            await after()
        return result

    setattr(target, name, hooked)
    return seen


@pytest.fixture
async def vm(tmp_path, monkeypatch):
    started = []

    async def capture(self):
        started.append(self)

    monkeypatch.setattr(VolumeMaintenance, "pack", capture)
    monkeypatch.setattr(spans_driver, "DISCARDED_MIN", 0)
    async with aio.open(tmp_path / "store") as store:
        device = await store.create_block_device("vm", SIZE)
        await async_wait_until(lambda: started)
        modeled = ModeledDevice(store, device, started[0])
        await modeled.write(0, SIZE)
        yield modeled


@pytest.fixture(params=["write", "discard"])
async def due(vm, request):
    """The device with 200 overridden or discarded blocks in its first span, which the writer has cached."""
    await getattr(vm, request.param)(0, 200 * BLOCK)
    await vm.check()
    vm.merged_shape = (True, 0) if request.param == "write" else (False, 56)
    return vm


async def test_merge_frees_the_hidden_bytes(due):
    before = (await due.device.facts())["live_bytes"]
    await due.merge()
    assert await due.shape() == due.merged_shape
    assert before - (await due.device.facts())["live_bytes"] == 200 * BLOCK
    await due.check()


@pytest.mark.parametrize("operation", ["write", "discard"])
@pytest.mark.parametrize(("start", "length"), [(0, BLOCK), (220 * BLOCK, BLOCK), (0, MiB)])
@pytest.mark.parametrize("order", ["during merge", "merge before commit", "after merge"])
async def test_change_survives_a_merge(due, operation, start, length, order):
    async def change():
        await getattr(due, operation)(start, length)

    if order == "during merge":
        hook = intercept(due.packer, "read_values", after=change)
        await due.merge()
        assert hook.was_called
    elif order == "merge before commit":
        intercept(due.session, "request", before=due.merge, when=lambda op, *_: isinstance(op, WriteMany))
        await change()
    else:
        await due.merge()
        await change()
    assert await due.device.read(start, BLOCK) == due.content[start : start + BLOCK]
    await due.check()


async def test_constantly_written_block_does_not_prevent_a_merge(vm):
    await vm.write(0, 200 * BLOCK)
    intercept(vm.packer, "read_values", after=lambda: vm.write(0, BLOCK))
    await vm.merge()
    assert await vm.shape() == (True, 1)


async def test_second_writer_takes_over_during_a_merge(due):
    async def take_over():
        due.device = await due.store.block_device("vm", writable=True)
        await due.write(BLOCK, BLOCK)

    intercept(due.packer, "read_values", after=take_over)
    await due.merge()
    assert await due.shape() == (True, 200)
    await due.merge()
    assert await due.shape() != (True, 200)
    await due.check()


@pytest.mark.parametrize("is_during", [False, True])
async def test_takeover_by_an_older_release_stops_merges(due, is_during):
    async def take_over():
        await put_mark(due.session, WriterRecord(b"released"), ANY, None)

    if is_during:
        intercept(due.packer, "read_values", after=take_over)
    else:
        await take_over()
    await due.merge()
    assert await due.shape() == (True, 200)
    assert is_during or "0.5.0" in str(due.spans._context.no_space())
    await due.store.block_device("vm", writable=True)
    await due.merge()
    assert await due.shape() == due.merged_shape


async def test_late_lookup_does_not_expose_the_old_base(due):
    async def merge_and_read():
        await due.merge()
        await due.device.read(0, BLOCK)

    due.device._writer.map.clear()
    hook = intercept(due.session, "look_up_many", after=merge_and_read)
    await due.device.read(220 * BLOCK, BLOCK)
    assert hook.was_called
    assert await due.device.read(0, BLOCK) == due.content[:BLOCK]


async def test_full_write_deletes_the_blocks_of_an_unnoticed_split(vm):
    await vm.discard(0, 200 * BLOCK)
    await vm.merge()
    await vm.write(0, 200 * BLOCK)
    await vm.discard(0, 200 * BLOCK)
    await vm.write(0, MiB)
    await vm.check()


async def test_live_diff_reports_a_span_that_is_merged_between_two_pages(vm):
    await vm.device.resize(5 * MiB)
    await vm.device.write(0, b"x" * 5 * MiB)
    await vm.device.snapshot("before")
    for span in range(5):
        await vm.device.write(span * MiB, b"y" * 250 * BLOCK)
    changed = set()
    async for change in vm.device.diff("before"):
        changed |= {at // MiB for at in range(change.offset, change.offset + change.length, BLOCK)}
        await vm.merge()
    assert changed == set(range(5))


async def test_garbage_that_moved_under_a_snapshot_is_found_after_its_deletion(due):
    await due.spans.survey()
    chunk = due.spans._state.map.find(block.span_key(0)).extents[0].chunk
    assert due.spans.find_gain(chunk)
    await due.device.snapshot("keeps")
    assert not due.spans.find_gain(chunk)
    await due.packer.empty({chunk})
    assert await due.shape() == (True, 200)
    await due.device.delete_snapshot("keeps")
    assert due.spans.has_work


@pytest.mark.parametrize("seed", range(3))
async def test_random_changes_with_a_cache_that_reads_rarely_refresh(vm, seed):
    rng, reader = random.Random(seed), await vm.store.block_device("vm")
    ranges = [(0, 130 * BLOCK), (0, 130 * BLOCK), (255 * BLOCK, BLOCK), (0, MiB)]
    for _ in range(100):
        await rng.choice([vm.write, vm.discard])(*rng.choice(ranges))
        if rng.random() < 0.5:
            await vm.merge()
        is_equal = await (vm.device if rng.random() < 0.1 else reader).read(0, MiB) == vm.content[:MiB]
        assert is_equal


async def test_no_merge_within_a_rollback(vm):
    await vm.device.snapshot("before")
    await vm.device.write(0, b"x" * 200 * BLOCK)
    listed, merged = trio.Event(), trio.Event()

    async def start_rollback():
        nursery.start_soon(vm.device.rollback, "before")
        await listed.wait()

    async def let_merge_commit():
        listed.set()
        await merged.wait()

    intercept(vm.session, "request", before=let_merge_commit, when=lambda op, *_: isinstance(op, ChangeKeys))
    async with trio.open_nursery() as nursery:
        intercept(vm.packer, "read_values", after=start_rollback)
        await vm.merge()
        merged.set()
    assert listed.is_set()
    await vm.check()
    await vm.write(0, 200 * BLOCK)
    await vm.merge()
    assert await vm.shape() == (True, 0)


async def test_span_that_equals_a_snapshot_is_not_stored_twice(due):
    await due.device.snapshot("before")
    await due.merge()
    assert await due.shape() == (True, 200)
    await due.device.write(0, b"x" * MiB)
    await due.device.rollback("before")
    await due.merge()
    assert await due.shape() == (True, 200)


async def test_merge_after_a_snapshot_is_no_change(due):
    intercept(due.packer, "read_values", after=lambda: due.device.snapshot("during"))
    await due.merge()
    assert await due.shape() == due.merged_shape
    assert not [change async for change in due.device.diff("during")]
    assert await (await due.device.at("during")).read(0, SIZE) == due.content


async def test_discards_add_up_across_merges(vm):
    await vm.discard(0, 100 * BLOCK)
    await vm.write(100 * BLOCK, 130 * BLOCK)
    await vm.merge()
    assert await vm.shape() == (True, 100)
    await vm.discard(100 * BLOCK, 50 * BLOCK)
    await vm.merge()
    assert await vm.shape() == (False, 106)
    await vm.check()


@pytest.mark.parametrize(("is_short", "shape"), [(False, (True, 100)), (True, (False, 156))])
async def test_short_disks_reclaim_smaller_discards(vm, monkeypatch, is_short, shape):
    monkeypatch.setattr(OwnerContext, "is_space_short", lambda _: is_short)
    await vm.discard(0, 100 * BLOCK)
    await vm.merge()
    chunk = vm.spans._state.map.find(block.span_key(0)).extents[0].chunk
    assert vm.spans.find_gain(chunk) == 100 * BLOCK
    await vm.packer.empty({chunk})
    assert await vm.shape() == shape
    await vm.check()


async def test_gateway_gives_way_to_the_owner(vm):
    await vm.write(0, 200 * BLOCK)
    intercept(vm.session, "request", before=vm.merge, when=lambda op, *_: isinstance(op, WriteMany))
    assert await SpanMerger(vm.session, vm.device._writer, 60).merge(0) is MergeOutcome.SKIPPED
    await vm.check()


async def test_owner_observes_the_grace_period_of_a_first_base(vm):
    await vm.discard(0, MiB)
    await vm.write(0, 250 * BLOCK)
    assert await SpanMerger(vm.session, vm.device._writer, 60).merge(0) is MergeOutcome.COVERED
    await vm.merge()
    assert await vm.shape() == (True, 250)
    vm.spans._ages = spans.SequenceAges()
    sequence = (await vm.device.facts())["sequence"]
    vm.spans._ages.find_aged(sequence, vm.spans.surveyed_at - spans.GRACE_SECONDS)
    await vm.merge()
    assert await vm.shape() == (True, 0)


async def test_random_changes_during_constant_merging(vm):
    async def merge_constantly():
        while not is_done:
            await vm.spans._merge(vm.packer, [block.span_key(span) for span in range(3)], lambda _: True)

    is_done, rng = False, random.Random(2)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(merge_constantly)
        for _ in range(250):
            length = rng.choice([100, BLOCK, 16 * BLOCK, 150 * BLOCK, MiB])
            start = rng.randrange(0, SIZE - length + 1, MiB if length == MiB else BLOCK)
            await rng.choice([vm.write, vm.write, vm.discard])(start, length)
            at = rng.randrange(0, SIZE - length + 1, BLOCK)
            assert await vm.device.read(at, length) == vm.content[at : at + length]
        is_done = True
    assert vm.packer.moved_bytes > 10 * MiB
    await vm.check()
