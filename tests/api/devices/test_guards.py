"""Rollback, shrinking and delete refuse a block device that an NBD gateway has claimed."""

from __future__ import annotations

import pytest

from blockstore import aio
from blockstore.api import block_device
from blockstore.client.volume_sessions import VolumeSessions
from blockstore.devices import guards
from blockstore.devices.claims import DeviceClaim, claim_device, release_claim
from blockstore.devices.writing import DeviceWriter
from blockstore.errors import (
    NoSpace,
    PermissionDenied,
    PreconditionFailed,
    SnapshotHeld,
    TakenOver,
    Unavailable,
)
from blockstore.ids import MiB
from blockstore.runtime.loop.async_compat import new_event

TOKEN = b"gateway1"
IN_USE = aio.ClaimStatus(True, False, "host-7", "nbd.sock", 5.0)
FENCED = aio.ClaimStatus(False, True, "host-7", "nbd.sock", 5.0)


@pytest.fixture
async def store(tmp_path):
    async with aio.open(tmp_path / "store") as opened:
        yield opened


@pytest.fixture
async def device(store):
    """A read-only handle of an unclaimed device that differs from its snapshot."""
    writer = await store.create_block_device("vm", 2 * MiB)
    await writer.snapshot("empty")
    await writer.write(MiB, b"data")
    return await store.block_device("vm")


async def claim(device):
    """Claim the device as a gateway does, and return that gateway's writer."""

    async def agree(use):
        pass

    session = device._session
    state = await claim_device(session, TOKEN, DeviceClaim("host-7", "nbd.sock", 5.0), agree, new_event, 30)
    return DeviceWriter(session, state, 30)


async def change(store, operation, **options):
    if operation == "delete":
        return await store.delete_block_device("vm", **options)
    handle = await store.block_device("vm", writable=operation != "rollback")
    return await (
        handle.resize(MiB, **options) if operation == "shrink" else handle.rollback("empty", **options)
    )


async def fetch_forced(store):
    trail = await store.audit_trail()
    return [(event.volume, event.subject) for event in trail.events if event.code == "device-forced"]


def failing(error):
    async def fail(*args):
        raise error

    return fail


@pytest.mark.parametrize("operation", ["rollback", "writable rollback", "shrink", "delete"])
async def test_claimed_device_is_refused_until_forced(store, device, operation):
    gateway = await claim(device)
    assert await device.claim_status() == IN_USE
    for _ in range(2):
        with pytest.raises(PreconditionFailed, match="host-7"):
            await change(store, operation)
    assert await (await store.block_device("vm")).read(MiB, 4) == b"data"
    assert [snapshot.name for snapshot in await device.snapshots()] == ["empty"]
    if operation in ("rollback", "delete"):
        await gateway.write(0, memoryview(b"undisturbed"))
    assert await fetch_forced(store) == []
    await change(store, operation, force=True)
    assert await fetch_forced(store) == [("vm", "host-7")]
    if operation == "delete":
        assert await store.block_devices() == []
        return
    assert await device.claim_status() == FENCED
    assert await device.read(MiB, 4) == bytes(4)
    with pytest.raises(TakenOver):
        await gateway.write(0, memoryview(b"late"))


@pytest.mark.parametrize("operation", ["rollback", "writable rollback", "shrink"])
async def test_released_device_needs_no_force_and_gets_no_fence(store, device, operation):
    await claim(device)
    await release_claim(device._session, TOKEN, 30)
    await change(store, operation)
    assert await device.claim_status() == aio.ClaimStatus()


async def test_force_that_displaces_no_gateway_is_not_audited(store, device):
    await device.rollback("empty", force=True)
    await store.delete_block_device("vm", force=True)
    assert await fetch_forced(store) == []


async def test_growing_and_cloning_ignore_the_claim(store, device):
    await claim(device)
    await device.resize(3 * MiB)
    assert await device.claim_status() == IN_USE
    await device.snapshot("claimed")
    await (await device.clone("claimed", "copy")).resize(MiB)
    await (await store.block_device("vm", writable=True)).resize(4 * MiB)


async def test_displaced_handle_takes_no_safety_snapshot(store, device):
    handle = await store.block_device("vm", writable=True)
    await claim(device)
    with pytest.raises(TakenOver) as caught:
        await handle.rollback("empty", force=True)
    assert "host-7" in caught.value.next_step
    assert (len(await device.snapshots()), await device.claim_status()) == (1, IN_USE)


async def test_rollback_notices_a_claim_after_its_early_check(device, monkeypatch):
    async def has_changes(*args):
        return await claim(device)

    monkeypatch.setattr(block_device, "has_changes", has_changes)
    with pytest.raises(PreconditionFailed, match="host-7"):
        await device.rollback("empty")
    assert await device.claim_status() == IN_USE


async def test_delete_notices_a_claim_after_its_check(store, device, monkeypatch):
    put_record = guards._put_record

    async def claim_first(*args):
        await claim(device)
        await put_record(*args)

    monkeypatch.setattr(guards, "_put_record", claim_first)
    with pytest.raises(PreconditionFailed, match="host-7"):
        await store.delete_block_device("vm")
    assert await device.claim_status() == IN_USE


@pytest.mark.parametrize("error", [PermissionDenied("delete", "edit"), Unavailable("no answer")], ids=type)
async def test_failed_delete_stays_fenced_only_if_it_may_still_happen(store, device, monkeypatch, error):
    writer, seen = await store.block_device("vm", writable=True), []

    async def delete(*args):
        seen.append((await device.claim_status()).fenced)
        raise error

    monkeypatch.setattr(VolumeSessions, "delete", delete)
    with pytest.raises(type(error)):
        await store.delete_block_device("vm")
    assert seen == [True]
    assert (await device.claim_status()).fenced == isinstance(error, Unavailable)
    await writer.write(0, b"still the writer")


async def test_held_snapshot_stops_a_forced_delete_before_the_fence(store, device):
    await claim(device)
    await device.hold_snapshot("empty")
    with pytest.raises(SnapshotHeld):
        await store.delete_block_device("vm", force=True)
    with pytest.raises(PreconditionFailed):
        await store.delete_block_device("vm", even_held=True)
    assert await device.claim_status() == IN_USE


async def test_device_without_an_owner_is_deleted_only_with_even_held(store, device, monkeypatch):
    monkeypatch.setattr(guards, "fetch_use", failing(Unavailable("no owner")))
    with pytest.raises(Unavailable):
        await store.delete_block_device("vm")
    await store.delete_block_device("vm", even_held=True)
    assert await store.block_devices() == []


async def test_device_in_a_full_store_is_deleted(store, device, monkeypatch):
    monkeypatch.setattr(guards, "_put_record", failing(NoSpace("vm")))
    await store.delete_block_device("vm")
    assert await store.block_devices() == []
