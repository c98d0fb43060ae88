"""Block devices retry after transient node failures and cache no stale state."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from blockstore import aio
from blockstore.client.session import VolumeSession
from blockstore.codec.messages import WriteMany
from blockstore.errors import Corrupt, Unavailable
from blockstore.ids import MiB
from blockstore.models.block import BLOCK_BYTES
from tests.support.store.variants import StoreVariant
from tests.support.waiting import LIMIT_SECONDS


@pytest.fixture(params=["aio", "blocking"])
def store_variant(request: pytest.FixtureRequest, tmp_path: Path) -> StoreVariant:
    return StoreVariant(request.param, {"location": tmp_path / "store"})


class ExtentReadFaults:
    """Fault injection that fails the next `n_failures` extent reads."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.n_failures = 0
        self.error: Exception = Unavailable("the disks are away")
        read, find = VolumeSession.read_extents, VolumeSession.try_extents

        async def read_or_fail(session: VolumeSession, *arguments: Any) -> Any:
            if self.n_failures:
                self.n_failures -= 1
                raise self.error
            return await read(session, *arguments)

        async def find_or_fail(session: VolumeSession, *arguments: Any) -> Any:
            return None if self.n_failures else await find(session, *arguments)

        monkeypatch.setattr(VolumeSession, "read_extents", read_or_fail)
        monkeypatch.setattr(VolumeSession, "try_extents", find_or_fail)


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> ExtentReadFaults:
    return ExtentReadFaults(monkeypatch)


async def test_read_retries_transient_failures(store: aio.Store, nodes: ExtentReadFaults) -> None:
    device = await store.create_block_device("vm", 4 * MiB)
    await device.write(0, b"x" * 3 * MiB)
    taken = await device.snapshot("s")
    for source in (device, taken, await store.block_device("vm")):
        for n_failures in (1, 3):
            assert await source.read(MiB, 5) == b"xxxxx"
            nodes.n_failures = n_failures
            assert await source.read(MiB - 5, 10) == b"x" * 10
            assert nodes.n_failures == 0


async def test_read_timeout_names_device(store: aio.Store, nodes: ExtentReadFaults) -> None:
    device = await store.create_block_device("vm", 4 * MiB)
    await device.write(0, b"x" * 3 * MiB)
    for source in (device, await device.snapshot("s"), await store.block_device("vm")):
        nodes.n_failures = 10**9
        with trio.fail_after(LIMIT_SECONDS):
            with pytest.raises(Unavailable, match=r"Timed out.*'vm'"):
                await source.read(0, 5, timeout=0.2)
        nodes.n_failures = 0
        assert await source.read(0, 5) == b"xxxxx"


async def test_corruption_is_not_retried(store: aio.Store, nodes: ExtentReadFaults) -> None:
    device = await store.create_block_device("vm", 4 * MiB)
    await device.write(0, b"x" * 3 * MiB)
    nodes.n_failures, nodes.error = 5, Corrupt("A fragment", "rot")
    with pytest.raises(Corrupt):
        await device.read(0, 5)
    assert nodes.n_failures == 4


@pytest.mark.parametrize("n_bytes", [5, BLOCK_BYTES, MiB, 2 * MiB + 5])
async def test_write_can_be_retried_after_lost_response(
    store: aio.Store, n_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write whose response was lost may or may not be applied, but the next write supersedes it."""
    device = await store.create_block_device("vm", 4 * MiB)
    await device.write(0, b"a" * n_bytes)
    assert await device.read(0, n_bytes) == b"a" * n_bytes
    ask, is_lost = VolumeSession.request, False

    async def ask_and_lose(session: VolumeSession, op: Any, *rest: Any) -> Any:
        nonlocal is_lost
        response = await ask(session, op, *rest)
        if isinstance(op, WriteMany) and is_lost:
            is_lost = False
            raise Unavailable("its answer was lost")
        return response

    monkeypatch.setattr(VolumeSession, "request", ask_and_lose)
    is_lost = True
    with pytest.raises(Unavailable, match="its answer was lost"):
        await device.write(0, b"b" * n_bytes)
    contents = await device.read(0, n_bytes)
    assert set(contents) <= set(b"ab")
    await device.flush()
    assert await device.read(0, n_bytes) == contents
    await device.write(0, b"c" * n_bytes)
    assert await device.read(0, n_bytes) == b"c" * n_bytes
    is_lost = True
    with pytest.raises(Unavailable):
        await device.resize(MiB)
    await device.resize(MiB)
    assert (device.size, (await store.block_device("vm")).size) == (MiB, MiB)
