"""Erasing deleted data during failures and concurrent writes (invariant 28)."""

from __future__ import annotations

import itertools
import os
import random

import pytest
import trio

from blockstore.codec.checksum import crc32c
from blockstore.codec.files.journal_record import ChunkSealedRecord
from blockstore.codec.messages import (
    HIDDEN,
    NEW_READER,
    UNDO_LOG,
    AppendFragment,
    ChangeKeys,
    Extent,
    FragmentSpec,
    Grant,
    KeyMutation,
    ListKeys,
    Put,
)
from blockstore.control.state.views import Views
from blockstore.daemon import disk_inspection
from blockstore.errors import ErasureIncomplete, InvalidRequest, Unavailable
from blockstore.ids import KiB, MiB
from blockstore.mirroring.volumes.pair_driver import force_promote
from blockstore.node.disk.fragment_store import FragmentStore
from blockstore.volume.maintenance.packing_driver import ValuePacker
from blockstore.volume.serving.eraser import VolumeEraser
from tests.api.mirroring.test_switching import mirror, sync
from tests.integration.simulation.test_shared_space import content_of, fill
from tests.support.simulation.aging import run_aged
from tests.support.simulation.bootstrap import DISK
from tests.support.simulation.scenario import VALUES, SimScenario, run
from tests.support.store.markers import fill_with

MARKER = "forget-me"
SECONDS = 60.0
PATIENT = {"LOST_AFTER_SECONDS": 600.0}


def find_marker(case: SimScenario) -> list[tuple[int, str]]:
    """Return the node and the name of each fragment file that contains the marker."""
    disks = {node.number: node.machine.disk(DISK) for node in case.cluster.nodes}
    return [
        (number, name)
        for number, disk in disks.items()
        for name in (f"fragments/{name}" for name in disk.names("fragments"))
        if MARKER.encode() in disk.peek(name, 0, disk.written_end(name))
    ]


async def write_and_delete(case: SimScenario) -> dict[str, bytes]:
    """Leave deleted data beside live data in the journal, the runs and the data chunks. Return the latter."""
    bucket, kept = case.bucket, dict(VALUES)
    sizes = {f"{n}-{size}": size for n in range(6) for size in (100, 20 * KiB, 150 * KiB)}
    for name, size in sizes.items():
        await bucket.put(f"{MARKER}-{name}", fill_with(MARKER, size), timeout=SECONDS)
        kept[f"kept-{name}"] = random.Random(name).randbytes(size)
        await bucket.put(f"kept-{name}", kept[f"kept-{name}"], timeout=SECONDS)
    await case.service("x").maintenance.checkpoint()
    for name in sizes:
        await bucket.delete(f"{MARKER}-{name}", timeout=SECONDS)
    assert find_marker(case)
    return kept


async def assert_erased(case: SimScenario, kept: dict[str, bytes]) -> None:
    assert not find_marker(case)
    for name, value in kept.items():
        is_intact = await case.bucket.get(name, timeout=SECONDS) == value
        assert is_intact, name


async def list_obstacles(case: SimScenario, name: str = "x") -> list[tuple[str, str]]:
    with pytest.raises(ErasureIncomplete) as raised:
        await case.store.erase(name, timeout=SECONDS)
    return [(each.kind, each.name) for each in raised.value.result.obstacles]


def restart(case: SimScenario, number: int) -> None:
    case.cluster.kill(case.cluster.node(number), power=True)
    case.cluster.start(case.cluster.node(number))


@pytest.mark.parametrize(
    ("policy", "stage", "delay"),
    [
        ("replicated(3)", "surveying", 0.0),
        ("ec(2,1)", "merging", 0.002),
        ("replicated(3)", "rewriting", 0.0),
        ("ec(2,1)", "rewriting", 0.05),
        ("replicated(3)", "verifying", 0.0),
    ],
)
def test_erasure_survives_a_failover_beside_a_writer(monkeypatch, policy, stage, delay):
    async def script(case):
        kept, reached, advance = await write_and_delete(case), trio.Event(), VolumeEraser._advance

        def note_stage(self, job, name):
            advance(self, job, name)
            if name == stage:
                reached.set()

        async def kill_owner():
            await reached.wait()
            await trio.sleep(delay)
            restart(case, case.service("x").record.owner)

        async def write():
            for n in itertools.count():
                name, value = f"new-{n % 7}", random.Random(n).randbytes(30 * KiB if n % 3 else 50)
                with trio.CancelScope(shield=True):
                    await case.bucket.put(name, value, timeout=SECONDS)
                kept[name] = value
                await trio.sleep(0.02)

        monkeypatch.setattr(VolumeEraser, "_advance", note_stage)
        epoch = case.service("x").record.epoch
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kill_owner)
            nursery.start_soon(write)
            await case.store.erase("x", timeout=SECONDS)
            assert not find_marker(case)
            nursery.cancel_scope.cancel()
        assert case.service("x").record.epoch > epoch
        for node in case.cluster.nodes:
            restart(case, node.number)
        await assert_erased(case, kept)

    run(policy, 4, script, PATIENT, is_monitored=True)


@pytest.mark.parametrize("kind", ["device", "tree"])
def test_bases_are_rewritten_beside_a_writer(kind):
    async def script(case):
        rng, size = random.Random(2), 2 * MiB
        content, offsets = bytearray(rng.randbytes(size)), (0, MiB)
        for offset in offsets:
            content[offset : offset + 4 * KiB] = fill_with(MARKER, 4 * KiB)
        if kind == "device":
            file = await case.store.create_block_device("v", size)
        else:
            file = await (await case.store.create_file_tree("v")).open_file("/f", os.O_RDWR | os.O_CREAT)
        await file.write(0, bytes(content))

        async def overwrite(offset):
            content[offset : offset + 4 * KiB] = data = rng.randbytes(4 * KiB)
            await file.write(offset, data)

        async def write_until(done):
            while not done.is_set():
                await overwrite(rng.choice(offsets) + rng.randrange(1, 40) * 4 * KiB)
                await trio.sleep(rng.random() * 0.01)

        for offset in offsets:
            await overwrite(offset)
        assert find_marker(case)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_until, done := trio.Event())
            await case.store.erase("v")
            done.set()
        assert not find_marker(case)
        is_intact = await file.read(0, size) == content
        assert is_intact

    run("replicated(1)", 1, script, {"INLINE_BYTES_MAX": 4 * KiB})


def test_full_store_is_named_and_loses_nothing():
    async def script(case, capacity):
        bucket, n_objects = await fill(case.store)
        with pytest.raises(ErasureIncomplete) as raised:
            await case.store.erase("filler")
        assert [each.kind for each in raised.value.result.obstacles] == ["space"]
        for number in range(0, n_objects, 2):
            await bucket.delete(str(number))
        await case.store.erase("filler")
        for number in range(1, n_objects, 2):
            is_intact = await bucket.get(str(number)) == content_of(number)
            assert is_intact, number

    run_aged(script, 720 * MiB)


@pytest.mark.parametrize("deletes_volume", [False, True])
def test_offline_disk_is_named_and_erased_after_its_return(monkeypatch, deletes_volume):
    monkeypatch.setattr(disk_inspection, "PAGE_CHUNKS", 5)

    async def script(case):
        kept = await write_and_delete(case)
        owner = case.service("x").record.owner
        away = case.cluster.node(next(number for number, _ in find_marker(case) if number != owner))
        [disk] = away.node.disks
        case.cluster.kill(away, power=True)
        if deletes_volume:
            kept = {}
            await case.store.delete_bucket("x", timeout=SECONDS)
        assert await list_obstacles(case) == [("disk", str(disk))]
        case.cluster.start(away)
        result = await case.store.erase("x", timeout=SECONDS)
        assert result.rewritten_bytes <= sum(map(len, kept.values())) * 3 // 4
        await assert_erased(case, kept)
        events = (await case.store.audit_trail(kind="erasure")).events
        assert ["incomplete" in event.text for event in events] == [True, False]

    run("replicated(3)", 4, script, PATIENT)


def test_later_call_resumes_only_if_nothing_was_deleted_since():
    async def script(case):
        kept = await write_and_delete(case)
        await case.bucket.put("last", fill_with("last-one", 100))
        assert (await case.store.erase("x")).rewritten_bytes
        for node in case.cluster.nodes:
            restart(case, node.number)
        assert not (await case.store.erase("x", timeout=SECONDS)).rewritten_bytes
        await case.bucket.put(MARKER, b"1")
        await case.bucket.delete(MARKER)
        await case.service("x").maintenance.checkpoint()
        for node in case.cluster.nodes:
            restart(case, node.number)
        await case.store.erase("x", timeout=SECONDS)
        await assert_erased(case, kept)

    run("replicated(3)", 3, script, PATIENT)


def test_chunks_without_garbage_stay():
    async def script(case):
        kept = {"large": random.Random(1).randbytes(3_000 * KiB)}
        await case.bucket.put("large", kept["large"])
        kept |= await write_and_delete(case)
        result = await case.store.erase("x")
        assert result.rewritten_bytes < sum(map(len, kept.values())) - 2_000 * KiB
        await assert_erased(case, kept)

    run("replicated(1)", 1, script)


def test_bytes_beyond_the_end_of_a_live_chunk_are_erased(monkeypatch):
    """The member misses the seal, so it does not know that its fragment's last append is garbage."""

    async def script(case):
        service, session = case.service("x"), case.store._session("x")
        granted = await session.request(Grant(), SECONDS)
        [disk], chunk, value = granted.placement.disks, granted.chunk, bytes(8 * KiB)
        data, spec = value + fill_with(MARKER, 8 * KiB), FragmentSpec(0, 1, 0, granted.capacity)
        append = AppendFragment(disk, chunk, chunk.epoch, 0, crc32c(data), spec, granted.token)
        await session.cluster.caller.call(
            session.owner, append, (data,), session.cluster.caller.now() + SECONDS
        )
        extent = Extent(chunk, 0, len(value), len(value), crc32c(value))
        await session.request(Put(b"kept", b"", len(value), extent.crc, (extent,)), SECONDS)
        monkeypatch.setattr(FragmentStore, "seal", lambda *_: None)
        await service._context.commit(ChunkSealedRecord(chunk, len(value)))
        assert find_marker(case)
        await case.store.erase("x")
        await assert_erased(case, VALUES)

    run("replicated(1)", 1, script)


def test_pass_that_has_read_a_deleted_value_is_awaited(monkeypatch):
    async def script(case):
        await case.bucket.put(MARKER, fill_with(MARKER, 100))
        service, has_read, write = case.service("x"), trio.Event(), ValuePacker._write
        packer = service.maintenance.packers[0]

        async def write_late(self, data):
            if self is packer:
                has_read.set()
                await trio.sleep(5)
            return await write(self, data)

        monkeypatch.setattr(ValuePacker, "_write", write_late)
        chunk = service.state.map.find(MARKER.encode()).extents[0].chunk
        service.start_awake(lambda: packer.empty({chunk}))
        await has_read.wait()
        await case.bucket.delete(MARKER)
        await case.store.erase("x")
        await trio.sleep(10)
        await assert_erased(case, VALUES)

    run("replicated(1)", 1, script)


def test_clone_that_is_created_meanwhile_is_named_and_stays_intact(monkeypatch):
    async def script(case):
        kept, empty_chunks = await write_and_delete(case), VolumeEraser._empty_chunks
        reached, cloned = trio.Event(), trio.Event()

        async def empty_later(*args):
            reached.set()
            await cloned.wait()
            return await empty_chunks(*args)

        async def create_clone():
            await reached.wait()
            await case.bucket.snapshot("s")
            await case.bucket.clone("s", "clone")
            cloned.set()

        monkeypatch.setattr(VolumeEraser, "_empty_chunks", empty_later)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(create_clone)
            assert await list_obstacles(case) == [("clone", "clone")]
        assert await case.has_all_values(await case.store.bucket("clone"))
        await case.store.delete_bucket("clone")
        await case.store.erase("x")
        await assert_erased(case, kept)

    run("replicated(1)", 1, script)


@pytest.mark.parametrize("deletes_volume", [False, True])
def test_unfinished_rebuild_is_erased(deletes_volume):
    async def script(case):
        [store], epoch = case.cluster.node(1).node.disks.values(), case.service("x").record.epoch
        chunk, data = case.service("x").core.allocator.next_chunk(), fill_with(MARKER, 8 * KiB)
        send, receive = trio.open_memory_channel(1)
        store.begin_rebuild(chunk, epoch, FragmentSpec(0, 1, 0, 64 * KiB), 64 * KiB, send.send_nowait)
        store.rebuilds.append(await receive.receive(), memoryview(data), send.send_nowait)
        await receive.receive()
        assert find_marker(case)
        if deletes_volume:
            await case.store.delete_bucket("x")
        await case.store.erase("x")
        assert not find_marker(case)

    run("replicated(1)", 1, script)


def test_older_listing_is_awaited():
    async def script(case):
        await case.bucket.put(MARKER, fill_with(MARKER, 100))
        await case.store._session("x").request(ListKeys(limit=1, reader=NEW_READER), SECONDS)
        await case.bucket.delete(MARKER)
        await case.store.erase("x")
        await assert_erased(case, VALUES)

    run("replicated(1)", 1, script)


def test_leftovers_of_uploads_and_expiry_are_erased():
    async def script(case):
        session, token, other = case.store._session("x"), b"0" * 32, b"1" * 32
        await case.bucket.put("joined", fill_with(MARKER, 30 * KiB))
        mutations = (
            KeyMutation(HIDDEN + b"p" + token + b"/n00001", source=b"joined"),
            KeyMutation(UNDO_LOG + b"%016x/%016x" % (1, 0), MARKER.encode()),
            KeyMutation(HIDDEN + b"u" + other, b""),
            KeyMutation(HIDDEN + b"p" + other + b"/n00001", source=b"0"),
        )
        await session.request(ChangeKeys(mutations), SECONDS)
        await case.bucket.delete("joined")
        await case.store.erase("x")
        await assert_erased(case, VALUES)
        page = await session.request(ListKeys(HIDDEN), SECONDS)
        assert {entry.key for entry in page.entries} == {mutation.key for mutation in mutations[2:]}

    run("replicated(1)", 1, script)


def test_unreadable_file_is_named_until_it_is_deleted():
    async def script(case):
        node, name = case.cluster.node(1), "fragments/00000999.unreadable"
        node.machine.disk(DISK).replace_file(name, MARKER.encode())
        restart(case, 1)
        assert await list_obstacles(case) == [("unreadable-file", f"1:{name}")]
        node.machine.disk(DISK).remove(name)
        await case.store.erase("x")

    run("replicated(1)", 1, script)


def test_mirror_is_erased_separately():
    async def script(case):
        primary = await case.store.create_bucket("a")
        await primary.put(MARKER, fill_with(MARKER, 100))
        await primary.put("kept", b"1")
        a, b = await mirror(case.store, "bucket")
        await primary.delete(MARKER)
        assert {kind for kind, _ in await list_obstacles(case, "a")} == {"snapshot"}
        await sync(a, b)
        for name in "ab":
            assert find_marker(case)
            bucket = await case.store.bucket(name)
            for snapshot in (await bucket.snapshots())[:-1]:
                await bucket.delete_snapshot(snapshot.name)
            await case.store.erase(name)
        assert not find_marker(case)
        await primary.put("later", b"2")
        await sync(a, b)
        await force_promote(b)
        assert [await bucket.get(name) for name in ("kept", "later")] == [b"1", b"2"]

    run("replicated(1)", 1, script)


def test_erasure_without_progress_times_out():
    async def script(case):
        await write_and_delete(case)
        case.cluster.node(1).machine.disk(DISK).stall(1_000)
        with pytest.raises(Unavailable):
            await case.store.erase("x")

    run("replicated(1)", 1, script)


def test_cluster_with_an_older_node_refuses(monkeypatch):
    async def script(case):
        with pytest.raises(InvalidRequest, match=r"0\.7\.0"):
            await case.store.erase("x")

    monkeypatch.setattr(Views, "common_level", lambda _: 8)
    run("replicated(1)", 1, script)
