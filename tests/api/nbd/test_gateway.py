"""The NBD gateway on an embedded store: exports, writer fencing and error codes."""

from __future__ import annotations

import random
import stat
from contextlib import contextmanager

import pytest
import trio

from blockstore import aio, errors
from blockstore.client.session import VolumeSession
from blockstore.devices import claims, fencing
from blockstore.devices.reading import fetch_span
from blockstore.devices.writing import DeviceWriter
from blockstore.gateway.nbd import retry, server, transmission
from blockstore.gateway.nbd.server import unix_socket
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore
from blockstore.ids import KiB, MiB
from tests.support.nbd import harness as nbd
from tests.support.nbd.harness import FLUSH, READ, STATUS, TRIM, WRITE, ZERO, NbdRejected, nbd_gateway
from tests.support.waiting import LIMIT_SECONDS, NEVER_SECONDS

SIZE = 8 * MiB


@pytest.fixture
async def store(tmp_path):
    async with aio.open(tmp_path / "store") as opened:
        await opened.create_block_device("vm", SIZE)
        yield opened


@pytest.fixture
async def connect(store, tmp_path):
    async with nbd_gateway(store, tmp_path / "door") as connect:
        yield connect


@contextmanager
def refused(number):
    with pytest.raises(NbdRejected) as caught:
        yield caught
    assert caught.value.args[0] == number


@pytest.mark.parametrize("is_structured", [False, True])
async def test_random_io_across_connections_matches_model(connect, store, is_structured):
    clients = [await connect("vm", is_structured=is_structured) for _ in range(2)]
    model, rng = bytearray(SIZE), random.Random(1)
    for _ in range(60):
        length = rng.choice([0, 1, 512, 4 * KiB, 70_000, 256 * KiB, MiB, 2 * MiB + 3])
        offset = rng.randrange(SIZE - length) // (unit := rng.choice([1, 4 * KiB, MiB])) * unit
        command, client = rng.choice([READ, READ, WRITE, WRITE, ZERO, TRIM]), rng.choice(clients)
        if command == READ:
            assert await client.read(offset, length) == model[offset : offset + length]
        else:
            model[offset : offset + length] = data = (
                rng.randbytes(length) if command == WRITE else bytes(length)
            )
            await client.ask(command, offset, length, data if command == WRITE else b"")
    await clients[0].ask(FLUSH)
    assert await clients[1].read(0, SIZE) == model == await (await store.block_device("vm")).read(0, SIZE)


async def test_adjacent_pipelined_writes_are_all_stored(connect, store):
    client, value = await connect("vm"), random.Random(2).randbytes(2 * MiB + 256 * KiB)
    await client.write_together(*((at, value[at : at + 256 * KiB]) for at in range(0, len(value), 256 * KiB)))
    assert await client.read(0, len(value)) == value
    # The last span was never filled.
    assert (await fetch_span(store._session("vm", "block"), 0, 2, None)).base is None


async def test_data_and_holes(connect):
    client = await connect("vm", "base:allocation")
    assert await client.runs(0) == []
    scattered = [(at, at + 4 * KiB) for at in range(2 * MiB, SIZE, 8 * KiB)]
    await client.write(0, b"1" * MiB)
    for start in range(2 * MiB, SIZE, MiB):  # Partial spans produce several pages of keys.
        await client.write(start, ((b"1" * 4 * KiB + bytes(4 * KiB)) * 128)[: -4 * KiB])
    await client.ask(TRIM, 4 * KiB, 4 * KiB)
    assert await client.runs(0) == [(0, 4 * KiB), (8 * KiB, MiB), *scattered]
    assert await client.runs(0, SIZE - 9 * KiB - 4 * KiB, flags=8) == [
        (SIZE - 13 * KiB, SIZE - 12 * KiB),
        scattered[-1],
    ]


@pytest.mark.parametrize("is_writer", [False, True])
async def test_zeros_are_read_as_hole_chunks(connect, store, is_writer):
    client, data = await connect("vm"), bytes(128 * KiB - 1) + b"1" + bytes(MiB)
    writer = client if is_writer else await store.block_device("vm", writable=True)
    await writer.write(128 * KiB - 1, b"1")
    for start, length, holes in [
        (0, MiB + 5, [(0, 64 * KiB), (128 * KiB, MiB + 5 - 128 * KiB)]),
        (7, 128 * KiB - 7, [(7, 64 * KiB)]),
        (4 * KiB, 4 * KiB, [(4 * KiB, 4 * KiB)]),
        (124 * KiB, 4 * KiB, []),
    ]:
        client.holes.clear()
        assert await client.read(start, length) == data[start : start + length]
        unfragmented = await client.ask(READ, start, length, flags=4)
        assert unfragmented == [start.to_bytes(8) + data[start : start + length]]
        assert client.holes == holes


async def test_dirty_bitmap_reports_changes_since_snapshot(connect, store):
    device = await store.create_block_device("large", 200 * MiB)
    await device.write(0, b"1" * 8 * KiB)
    await device.snapshot("monday")
    changed = [(0, 4 * KiB)] + [(at, at + 4 * KiB) for at in range(MiB, 140 * MiB, 2 * MiB)]  # two pages
    await device.discard(0, 4 * KiB)
    async with trio.open_nursery() as nursery:
        for start, _ in changed[1:]:
            nursery.start_soon(device.write, start, b"2")
    await device.snapshot("friday")
    await device.write(199 * MiB, b"3")
    context = "qemu:dirty-bitmap:monday"
    friday = await connect("large@friday", context)
    assert await friday.runs(1) == changed == await friday.runs(1, flags=8)
    assert await (await connect("large", context)).runs(1) == [*changed, (199 * MiB, 199 * MiB + 4 * KiB)]
    assert await friday.read(199 * MiB, 1) == b"\0"
    client = await connect()
    assert await client.contexts(9, "large", "qemu:") == [context, "qemu:dirty-bitmap:friday"]


async def test_a_device_grows_while_it_is_written_to(connect, store):
    first = await connect("vm")
    await first.write(0, b"1")
    await (await store.block_device("vm")).resize(2 * SIZE)
    second = await connect("vm")
    await second.write(2 * SIZE - 1, b"2")
    await first.write(0, b"3")
    assert (second.size, await second.read(0, 1), await second.read(2 * SIZE - 1, 1)) == (
        2 * SIZE,
        b"3",
        b"2",
    )


# Writer fencing


async def test_reading_does_not_fence_writer(connect, store):
    writer = await store.block_device("vm", writable=True)
    client = await connect("vm")
    await writer.write(0, b"1")
    assert await client.read(0, 1) == b"1"
    await client.ask(FLUSH)
    await writer.write(0, b"2")
    await client.write(0, b"3")
    with pytest.raises(errors.TakenOver):
        await writer.write(0, b"4")


async def test_fenced_gateway_rejects_requests_until_forget(connect, store, tmp_path):
    client = await connect("vm")
    await client.write(0, b"1")
    writer = await store.block_device("vm", writable=True)
    for command in (WRITE, READ, FLUSH, TRIM):
        with refused(nbd.EPERM):
            await client.ask(command, 0, 1, b"2" * (command == WRITE))
    with refused(nbd.POLICY) as caught:
        await connect("vm")
    assert "blockstore nbd forget vm --state" in caught.value.args[1]
    await writer.write(0, b"3")
    WriterTokenStore(tmp_path / "door").forget("vm")
    await (await connect("vm")).write(1, b"4")
    with refused(nbd.EPERM):
        await client.write(0, b"5")
    assert await (await connect("vm")).read(0, 2) == b"34"


async def test_a_reader_learns_of_a_takeover(connect, store, monkeypatch):
    client = await connect("vm")
    await client.write(0, b"1" * MiB)
    assert await client.read(2 * MiB, 1) == await client.read(2 * MiB, 1) == b"\0"
    await store.block_device("vm", writable=True)
    monkeypatch.setattr(fencing, "MAP_SECONDS", 0)
    with refused(nbd.EPERM):
        await client.read(2 * MiB, 1)


async def test_forget_restores_access_after_rollback(connect, store, tmp_path):
    device = await store.block_device("vm")
    await device.snapshot("empty")
    await (await connect("vm")).write(0, b"1")
    await device.rollback("empty", force=True)
    WriterTokenStore(tmp_path / "door").forget("vm")
    assert await (await connect("vm")).read(0, 1) == b"\0"


async def test_restarted_gateway_resumes_unless_fenced(store, tmp_path):
    for value in (b"1", b"2", b"3"):
        async with nbd_gateway(store, tmp_path / "door") as connect:
            await (await connect("vm")).write(0, value)
        await store.snapshot_block_devices(["vm"], value.decode())  # This also rewrites the writer key.
    writer = await store.block_device("vm", writable=True)
    for _ in range(2):
        async with nbd_gateway(store, tmp_path / "door") as connect:
            with refused(nbd.POLICY):
                await connect("vm")
            assert await (await connect("vm@2")).read(0, 1) == b"2"
    await writer.write(0, b"4")
    await store.delete_block_device("vm")
    await store.create_block_device("vm", SIZE)
    async with nbd_gateway(store, tmp_path / "door") as connect:
        await (await connect("vm")).write(0, b"5")


@pytest.mark.parametrize("has_put", [False, True])
async def test_gateway_recovers_from_crash_during_takeover(store, tmp_path, monkeypatch, has_put):
    put_mark = claims._swap

    async def die(*args):
        if has_put:
            await put_mark(*args)
        raise errors.DiskFailed("1", "it dies here")

    async with nbd_gateway(store, tmp_path / "door") as connect:
        await (await connect("vm")).write(0, b"1")
    with monkeypatch.context() as patched:
        patched.setattr(claims, "_swap", die)
        async with nbd_gateway(store, tmp_path / "door") as connect:
            with refused(nbd.UNKNOWN):
                await connect("vm")
    async with nbd_gateway(store, tmp_path / "door") as connect:
        await (await connect("vm")).write(0, b"2")
        assert await (await store.block_device("vm")).read(0, 1) == b"2"


async def test_token_check_and_takeover_are_atomic(store, tmp_path, monkeypatch):
    async with nbd_gateway(store, tmp_path / "door") as connect:
        await (await connect("vm")).write(0, b"1")
    swap, writers = claims._swap, []

    async def overtaken(*args):
        if not writers:
            writers.append(await store.block_device("vm", writable=True))
        return await swap(*args)

    monkeypatch.setattr(claims, "_swap", overtaken)
    async with nbd_gateway(store, tmp_path / "door") as connect:
        with refused(nbd.POLICY):
            await connect("vm")
    await writers[0].write(0, b"2")


def test_two_gateways_cannot_share_state_directory(tmp_path):
    with WriterTokenStore(tmp_path).lock(), pytest.raises(errors.InvalidRequest, match="--state"):
        WriterTokenStore(tmp_path).lock()


@pytest.mark.parametrize(("group", "mode"), [(None, 0o600), ("own", 0o660)])
def test_unix_socket_permissions(tmp_path, group, mode):
    path = tmp_path / "nbd.sock"
    with unix_socket(path, group and str(tmp_path.stat().st_gid)):
        assert stat.S_IMODE(path.stat().st_mode) == mode
        with pytest.raises(errors.AddressInUse), unix_socket(path, None):
            pass
        assert path.exists()
    assert not path.exists()


# Errors


async def test_invalid_requests_fail_without_disconnecting(connect, store):
    await (await store.block_device("vm")).snapshot("monday")
    await store.create_block_device("large", 64 * MiB)
    for name, number, request in [
        ("vm", nbd.ENOSPC, (WRITE, SIZE - 1, 2, b"12")),
        ("vm", nbd.ENOSPC, (ZERO, 2**64 - 1, 2)),
        ("vm", nbd.EINVAL, (READ, SIZE, 1)),
        ("vm", nbd.EINVAL, (TRIM, SIZE, 1)),
        ("vm", nbd.EINVAL, (STATUS, 0, 1)),
        ("vm", nbd.EINVAL, (99,)),
        ("vm", nbd.EINVAL, (WRITE, 0, 1, b"1", 1 << 9)),
        ("large", nbd.EINVAL, (READ, 0, 33 * MiB)),
        ("large", nbd.EINVAL, (WRITE, 0, 0, b"1" * 33 * MiB)),
        ("vm@monday", nbd.EPERM, (WRITE, 0, 1, b"1")),
        ("vm@monday", nbd.EPERM, (TRIM, 0, 1)),
    ]:
        client = await connect(name, is_structured=request[0] != TRIM)
        with refused(number):
            await client.ask(*request)
        assert await client.read(0, 1) == b"\0"
    assert client.flags & 2  # read-only
    await client.stream.send_all(bytes(28))
    with pytest.raises(EOFError):
        await client.respond()


async def test_invalid_options_fail_without_disconnecting(connect, store):
    await store.create_bucket("photos")
    client = await connect()
    for number, option in [
        (nbd.UNSUPPORTED, (11,)),
        (nbd.POLICY, (5,)),
        (nbd.INVALID, (3, b"?")),
        (nbd.INVALID, (7, b"\xff" * 6)),
        (nbd.INVALID, (9, nbd.length_prefixed("vm") + b"\xff" * 4)),
        (nbd.INVALID, (10, nbd.length_prefixed("vm") + bytes(4))),
        *(
            (nbd.UNKNOWN, (7, nbd.length_prefixed(name) + b"\0\0"))
            for name in ("", "none", "../ü", "photos", "vm@")
        ),
    ]:
        with refused(number):
            await client.option(*option)
    assert await client.option(3) == [nbd.length_prefixed("vm")]
    await client.stream.send_all(b"IHAVEOPT\0\0\0\1" + nbd.length_prefixed("vm"))  # NBD_OPT_EXPORT_NAME
    assert int.from_bytes((await client.take(10))[:8]) == SIZE
    assert await client.read(0, 1) == b"\0"


@pytest.mark.parametrize(
    ("error", "number"),
    [
        (errors.NoSpace("disk 1"), nbd.ENOSPC),
        (errors.PermissionDenied("The role is read."), nbd.EPERM),
        (errors.Corrupt("It", "here"), nbd.EIO),
    ],
)
async def test_store_errors_map_to_nbd_errors(connect, monkeypatch, error, number):
    async def fail(*_):
        raise error

    client = await connect("vm")
    monkeypatch.setattr(DeviceWriter, "write", fail)
    with refused(number):
        await client.write(0, b"1")
    await client.ask(TRIM, 0, MiB)


async def test_deleted_device_returns_eio(connect, tmp_path, store):
    client = await connect("vm")
    await client.write(0, b"1")
    await store.delete_block_device("vm", force=True)
    await store.create_block_device("vm", SIZE)
    with refused(nbd.EIO):
        await client.write(0, b"2")
    WriterTokenStore(tmp_path / "door").forget("vm")
    assert await (await connect("vm")).read(0, 1) == b"\0"


async def test_read_only_gateway_rejects_writes(store, tmp_path):
    async with nbd_gateway(store, tmp_path / "door", read_only=True) as connect:
        with refused(nbd.EPERM):
            await (await connect("vm")).write(0, b"1")


async def test_retried_write_cannot_overtake_later_write(connect, monkeypatch):
    """The client of the first write has disconnected and continued on another connection."""
    write, has_failed, is_back = DeviceWriter.write, trio.Event(), trio.Event()

    async def away(self, start, data):
        if data[0] == 1 and not is_back.is_set():
            has_failed.set()
            raise errors.Unavailable("The store is away.")
        await write(self, start, data)

    monkeypatch.setattr(DeviceWriter, "write", away)
    monkeypatch.setattr(retry, "PAUSE_SECONDS_MAX", 0.05)
    first, second = await connect("vm"), await connect("vm")
    await first.stream.send_all(first.request(WRITE, data=b"\1\1"))
    await has_failed.wait()
    await first.stream.aclose()
    await second.stream.send_all(second.request(WRITE, data=b"\2"))
    await second.write(MiB, b"\3")  # Other ranges are not blocked.
    is_back.set()
    await second.respond()
    assert await second.read(0, 2) == b"\2\1"


async def test_stalled_clients_do_not_block_others(connect, store, monkeypatch):
    await store.create_block_device("large", 64 * MiB)
    stalled = [await connect("large") for _ in range(4)]
    for client in stalled:  # Together they use the entire memory budget.
        await client.stream.send_all(client.request(WRITE, 0, 32 * MiB) + bytes(16 * MiB))
    client = await connect("vm")
    await client.write(0, b"1" * 4 * KiB)
    monkeypatch.setattr(server, "STALL_SECONDS", 0)
    assert await client.read(0, SIZE) == b"1" * 4 * KiB + bytes(SIZE - 4 * KiB)


@pytest.mark.parametrize("has_progress", [False, True])
async def test_stopping_gateway_waits_for_a_write_that_advances(store, tmp_path, monkeypatch, has_progress):
    write, has_begun = DeviceWriter.write, trio.Event()

    async def write_slowly(self, start, data):
        has_begun.set()
        await trio.sleep(0.5 if has_progress else NEVER_SECONDS)
        await write(self, start, data)

    monkeypatch.setattr(DeviceWriter, "write", write_slowly)
    monkeypatch.setattr(server, "STOP_SECONDS", 0.05)
    if has_progress:
        monkeypatch.setattr(VolumeSession, "seconds_since_write_progress", 0.0)
    monkeypatch.setattr(transmission, "FINISH_SECONDS", NEVER_SECONDS)
    with trio.fail_after(LIMIT_SECONDS):
        async with nbd_gateway(store, tmp_path / "gateway") as connect:
            client = await connect("vm")
            await client.stream.send_all(client.request(WRITE, data=b"\1"))
            await has_begun.wait()
    assert await (await store.block_device("vm")).read(0, 1) == bytes([has_progress])
