"""Chains of block device clones: contents, shared space, and deletion in any order."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
import trio

from blockstore import aio
from blockstore.errors import AlreadyExists, NotFound, TakenOver
from blockstore.ids import KiB, MiB
from blockstore.volume.maintenance import clones, flatten, tasks
from tests.api.named_errors import raises_for
from tests.support.store.variants import StoreVariant
from tests.support.waiting import LIMIT_SECONDS

DATA = random.Random(1).randbytes(MiB)


@pytest.fixture(params=["aio", "blocking"])
def store_variant(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> StoreVariant:
    """The API under test, with short intervals for background maintenance."""
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.02)
    monkeypatch.setattr(clones, "ANCHOR_CHECK_SECONDS", 0.02)
    for name in ("POLL_SECONDS", "TURN_POLL_SECONDS", "RETRY_SECONDS"):
        monkeypatch.setattr(flatten, name, 0.02)
    return StoreVariant(request.param, {"location": tmp_path / "store"})


async def test_clone_chain_reports_contents_and_ancestry(store: aio.Store) -> None:
    device = await store.create_block_device("a", 3 * MiB + 5, policy="replicated(1)")
    await device.write(MiB + 3, DATA)
    await device.write(3 * MiB, b"12345")
    await device.snapshot("s")
    images = [await device.read(0, device.size)]
    chain = [device]
    for number, name in enumerate("bc"):
        clone = await chain[-1].clone("s", name)
        assert (clone.name, clone.size, clone.policy) == (name, device.size, device.policy)
        assert await clone.snapshots() == []
        assert await clone.read(0, clone.size) == images[-1]
        await clone.write(MiB + 4 * KiB * number, name.encode() * 5 * KiB)
        await clone.discard(0, 5)
        await clone.snapshot("s")
        images.append(await clone.read(0, clone.size))
        chain.append(clone)
    await chain[0].write(0, b"later")
    for item, image in zip(chain, images, strict=True):
        assert await (await item.at("s")).read(0, item.size) == image
    views = {item.name: item.clone_of for item in await store.block_devices()}
    assert views == {"a": "", "b": "a@s", "c": "b@s"}
    shared = [await item.sharing() for item in chain]
    assert [item.clones for item in shared] == [("b", "c"), ("c",), ()]
    assert shared[0].shared_bytes >= MiB
    assert shared[0].copy_bytes >= 2 * MiB
    assert (shared[2].shared_bytes, shared[2].copy_bytes) == (0, 0)
    assert [(await item.facts())["clones"] for item in chain] == [1, 1, 0], "only direct clones count"
    for name in "ba":  # the middle one first
        await store.delete_block_device(name)
        assert await chain[2].read(0, device.size) == images[2]
    assert [item.name for item in await store.block_devices()] == ["c"]
    namesake = await store.create_block_device("b", MiB)
    assert (await namesake.sharing()).clones == (), "the base is a deleted volume with the same name"


async def test_flattening_preserves_data_and_snapshots(store: aio.Store) -> None:
    device = await store.create_block_device("a", 3 * MiB)
    await device.write(5, DATA)
    await device.snapshot("s")
    clone = await device.clone("s", "b")
    await clone.write(0, b"mine")
    await clone.snapshot("t")
    await clone.discard(0, 64 * KiB)
    current_image, snapshot_image = (
        await clone.read(0, clone.size),
        await (await clone.at("t")).read(0, clone.size),
    )
    assert (await device.flatten()).clone_of == ""
    assert (await clone.flatten()).is_flattening
    with trio.fail_after(LIMIT_SECONDS):
        while [entry.clone_of for entry in await store.block_devices()] != ["", ""]:
            await clone.write(2 * MiB, b"it is written meanwhile")
    assert await clone.read(0, 2 * MiB) == current_image[: 2 * MiB]
    assert await (await clone.at("t")).read(0, clone.size) == snapshot_image
    assert [entry.is_flattening for entry in await store.block_devices()] == [False, False]
    assert (await device.sharing()).clones == ()
    await store.delete_block_device("a")
    assert await (await clone.at("t")).read(0, clone.size) == snapshot_image
    assert await fetch_clone_stats(clone) == (0, 0, "")


async def fetch_clone_stats(device: aio.BlockDevice) -> tuple[object, ...]:
    stats = await device.facts()
    return stats["foreign_chunks"], stats["foreign_runs"], stats["flatten_waits_for"]


async def test_failed_clone_creates_no_volume(store: aio.Store) -> None:
    device = await store.create_block_device("a", MiB)
    await device.snapshot("s")
    await store.create_bucket("photos")
    with raises_for(NotFound, "snapshot", "t", match="block device 'a'"):
        await device.clone("t", "b")
    for name in ("a", "photos"):
        with pytest.raises(AlreadyExists, match=f"'{name}'"):
            await device.clone("s", name)
    assert [entry.name for entry in await store.block_devices()] == ["a"]
    clone = await device.clone("s", "b")
    writer = await store.block_device("b", writable=True)
    with pytest.raises(TakenOver, match="'b'"):
        await clone.write(0, b"x")
    await writer.write(0, b"x")
    await device.write(0, b"its writer is another")
