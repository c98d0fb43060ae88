"""Claims on block devices: who uses a device, releases, forced operations and `nbd forget`."""

from __future__ import annotations

import errno

import pytest
import trio

from blockstore import aio, errors
from blockstore.devices import claims
from blockstore.devices.writing import DeviceWriter
from blockstore.gateway.nbd.presence import forget_when_idle
from blockstore.gateway.nbd.writer_tokens import WriterTokenStore
from tests.support.nbd.harness import FLUSH, TRIM, WRITE, NbdRejected, nbd_gateway

CLAIM = claims.DeviceClaim("host-1", "nbd.sock", 5.0)


@pytest.fixture
async def store(tmp_path):
    async with aio.open(tmp_path / "store") as opened:
        await opened.create_block_device("vm", 4096)
        yield opened


@pytest.fixture
async def session(store):
    return (await store.block_device("vm"))._session


@pytest.fixture
async def a(store, tmp_path):
    async with nbd_gateway(store, tmp_path / "a") as connect:
        yield connect


@pytest.fixture
async def b(store, tmp_path):
    async with nbd_gateway(store, tmp_path / "b") as connect:
        yield connect


async def start_guest(connect):
    guest = await connect("vm")
    await guest.write(0, b"1")
    return guest


async def assert_refused(connect):
    with pytest.raises(NbdRejected, match="nbd forget"):
        await connect("vm")


async def force(session):
    await claims.take_over_unclaimed(session, trio.Event, 30, force=True)


def forget(directory, sleep=lambda _: None):
    return forget_when_idle(WriterTokenStore(directory), "vm", lambda _: None, sleep)


async def test_claim_blocks_takeover_but_not_in_a_clone(store):
    async def agree(use):
        pass

    device = await store.create_block_device("disk", 4096)
    session = device._session
    writer = await claims.claim_device(session, b"12345678", CLAIM, agree, trio.Event, 30)
    assert writer.sequence == (await claims.fetch_use(session, 30)).sequence
    await store.snapshot_block_devices(["disk"], "one")
    assert (await claims.fetch_use((await device.clone("one", "copy"))._session, 30)).record is None
    with pytest.raises(errors.PreconditionFailed, match="host-1"):
        await claims.take_over_unclaimed(session, trio.Event, 30, force=False)
    await DeviceWriter(session, writer, 30).write(0, memoryview(b"1"))
    await claims.take_over_unclaimed(session, trio.Event, 30, force=True)
    await store.block_device("disk", writable=True)
    use = await claims.release_claim(session, writer.token, 30)
    assert (use.claim, use.fence) == (None, writer.token)
    await claims.lift_fence(session, writer.token, 30)
    assert (await claims.fetch_use(session, 30)).fence is None


async def test_last_clean_disconnect_releases(a, b, session):
    for connect in (a, b, a):
        reader = await connect("vm")
        assert await claims.fetch_claim(session, 30) is None
        await (await start_guest(connect)).disconnect()
        assert (await claims.fetch_claim(session, 30)).server.endswith("nbd.sock")
        await reader.disconnect()
    assert await claims.fetch_claim(session, 30) is None


async def test_broken_connection_keeps_claim_until_guest_returns(a, session):
    await (await start_guest(a)).break_off()
    await (await a("vm")).disconnect()
    assert await claims.fetch_claim(session, 30)
    await (await start_guest(a)).disconnect()
    assert await claims.fetch_claim(session, 30) is None


async def test_claim_survives_restart_and_probe(store, session, tmp_path):
    async with nbd_gateway(store, tmp_path / "a") as a:
        await start_guest(a)
    claim = await claims.fetch_claim(session, 30)
    async with nbd_gateway(store, tmp_path / "a") as a:
        await (await a("vm")).disconnect()
    assert await claims.fetch_claim(session, 30) == claim is not None


async def test_live_migration_works_both_ways(a, b, session):
    source = await start_guest(a)
    for connect in (b, a, b):
        destination = await start_guest(connect)
        claim = await claims.fetch_claim(session, 30)
        await source.ask(FLUSH)
        await source.disconnect()
        assert await claims.fetch_claim(session, 30) == claim is not None
        await destination.write(0, b"2")
        source = destination


async def test_return_needs_forget_if_guest_did_not_write_after_restart(store, b, session, tmp_path):
    async with nbd_gateway(store, tmp_path / "a") as a:
        await start_guest(a)
    async with nbd_gateway(store, tmp_path / "a") as a:
        reader = await a("vm")  # Either the guest, or a probe while the guest is still running.
        destination = await start_guest(b)
        claim = await claims.fetch_claim(session, 30)
        await reader.disconnect()
        await assert_refused(a)
        assert forget(tmp_path / "a")
        returned = await a("vm")
        assert await claims.fetch_claim(session, 30) == claim is not None
        await destination.write(0, b"2")
        await returned.write(0, b"3")


async def test_displaced_guest_cannot_resume_by_reconnecting(a, b):
    guest = await start_guest(a)
    await start_guest(b)
    with pytest.raises(NbdRejected):
        await guest.write(0, b"2")
    await guest.disconnect()
    await assert_refused(a)


async def test_every_gateway_refuses_after_force_until_forget(a, b, session, tmp_path):
    guest, reader = await start_guest(a), await b("vm")
    await force(session)
    with pytest.raises(errors.PreconditionFailed, match="is connected"):
        forget(tmp_path / "a")
    with pytest.raises(NbdRejected):
        await reader.write(0, b"2")
    await guest.disconnect()
    await assert_refused(a)
    await assert_refused(b)
    assert forget(tmp_path / "a")
    await (await start_guest(a)).disconnect()
    await start_guest(b)


async def test_forget_refuses_while_client_retries(a, session, tmp_path):
    await (await start_guest(a)).break_off()
    await force(session)
    seconds = []

    def retry_after_16_seconds(duration):
        seconds.append(duration)
        if sum(seconds) == 17:
            trio.from_thread.run(assert_refused, a)

    with pytest.raises(errors.PreconditionFailed, match="trying to connect"):
        await trio.to_thread.run_sync(forget, tmp_path / "a", retry_after_16_seconds)
    await assert_refused(a)


@pytest.mark.parametrize("is_forced", [False, True])
async def test_forget_on_stopped_gateway_does_not_lift_fence(store, session, b, tmp_path, is_forced):
    async with nbd_gateway(store, tmp_path / "a") as a:
        await start_guest(a)
    await (force(session) if is_forced else store.block_device("vm", writable=True))
    assert not forget(tmp_path / "a")
    if is_forced:  # The device can be recovered through another gateway, as if the first host were dead.
        await assert_refused(b)
        assert forget(tmp_path / "b")
        await b("vm")
    async with nbd_gateway(store, tmp_path / "a") as a:
        if is_forced:
            await assert_refused(a)
            assert forget(tmp_path / "a")
        await start_guest(a)


async def test_guest_of_deleted_device_cannot_write_to_its_successor(a, store, session, tmp_path):
    await (await start_guest(a)).break_off()
    await force(session)
    await store.delete_block_device("vm")
    await store.create_block_device("vm", 4096)
    await assert_refused(a)
    assert forget(tmp_path / "a")
    await start_guest(a)


async def test_forget_releases_claim_of_crashed_guest(a, session, tmp_path):
    await (await start_guest(a)).break_off()
    assert forget(tmp_path / "a")
    await a("vm")
    assert await claims.fetch_claim(session, 30) is None
    await start_guest(a)


@pytest.mark.parametrize("has_new_writer", [False, True])
async def test_connection_from_before_a_rollback_cannot_write(a, store, session, has_new_writer):
    await store.snapshot_block_devices(["vm"], "empty")
    await (await start_guest(a)).disconnect()
    stale = await a("vm")
    device = await store.block_device("vm")
    await device.rollback("empty")
    if has_new_writer:
        await start_guest(a)
    for command, data in ((WRITE, b"2"), (TRIM, b"")):
        with pytest.raises(NbdRejected) as refusal:
            await stale.ask(command, 0, 1, data)
        assert refusal.value.args[0] == errno.EPERM
    assert await device.read(0, 1) == (b"1" if has_new_writer else b"\0")
    assert bool(await claims.fetch_claim(session, 30)) == has_new_writer
    await start_guest(a)


async def test_other_writers_and_snapshots_do_not_stop_a_reader_from_writing(a, b, store):
    destination = await b("vm")
    await (await start_guest(a)).disconnect()
    await (await store.block_device("vm", writable=True)).write(0, b"2")
    await store.snapshot_block_devices(["vm"], "before-rollback")
    await destination.write(0, b"3")


async def test_refusal_names_the_fence(a, b, session):
    await start_guest(a)
    await force(session)
    with pytest.raises(NbdRejected, match="is fenced"):
        await b("vm")
