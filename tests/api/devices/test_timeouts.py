"""The `timeout` of a block device method applies to every request that the method sends."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from blockstore import aio
from blockstore.client.cluster import ClusterSession
from blockstore.client.owner_session import OwnerSession
from blockstore.ids import KiB, MiB
from tests.support.store.variants import StoreVariant

SECONDS = 5_000.0
"""Longer than any default timeout."""


@pytest.fixture(params=["aio", "blocking"])
def store_variant(request: pytest.FixtureRequest, tmp_path: Path) -> StoreVariant:
    return StoreVariant(request.param, {"location": tmp_path / "store"})


async def ranges(device: aio.BlockDevice, **limit: float) -> None:
    assert [change.offset async for change in device.diff("s", **limit)]


DeviceCall = Callable[..., Awaitable[Any]]
WRITER_CALLS: dict[str, DeviceCall] = {
    "read": lambda device, **limit: device.read(5, 2 * MiB, **limit),
    "next_data": lambda device, **limit: device.next_data(5, **limit),
    "write": lambda device, **limit: device.write(5, b"x", **limit),
    "write blocks": lambda device, **limit: device.write(0, b"x" * 8 * KiB, **limit),
    "write a span": lambda device, **limit: device.write(0, b"x" * MiB, **limit),
    "write much": lambda device, **limit: device.write(5, b"x" * 3 * MiB, **limit),
    "write_zeroes": lambda device, **limit: device.write_zeroes(5, 2 * MiB, **limit),
    "discard": lambda device, **limit: device.discard(5, 2 * MiB, **limit),
    "grow": lambda device, **limit: device.resize(5 * MiB, **limit),
    "shrink": lambda device, **limit: device.resize(5, **limit),
}
COMMON_CALLS: dict[str, DeviceCall] = {
    "snapshot": lambda device, **limit: device.snapshot("t", **limit),
    "snapshot that exists": lambda device, **limit: device.snapshot("s", exist_ok=True, **limit),
    "snapshots": lambda device, **limit: device.snapshots(**limit),
    "at": lambda device, **limit: device.at("s", **limit),
    "delete_snapshot": lambda device, **limit: device.delete_snapshot("s", **limit),
    "diff": ranges,
    "clone": lambda device, **limit: device.clone("s", "clone", **limit),
    "flatten": lambda device, **limit: device.flatten(**limit),
    "sharing": lambda device, **limit: device.sharing(**limit),
    "facts": lambda device, **limit: device.facts(**limit),
}
READER_CALLS: dict[str, DeviceCall] = {name: WRITER_CALLS[name] for name in ("read", "next_data", "grow")}


async def test_every_request_uses_callers_timeout(store: aio.Store, monkeypatch: pytest.MonkeyPatch) -> None:
    call, control = OwnerSession.call, ClusterSession.control
    timeouts: list[float] = []

    async def note_call(session: OwnerSession, op: Any, payload: Any, deadline: float) -> Any:
        timeouts.append(float(deadline) - session.cluster.caller.now())
        return await call(session, op, payload, deadline)

    async def note_control(session: ClusterSession, message: Any, deadline: float, *rest: Any) -> Any:
        timeouts.append(float(deadline) - session.caller.now())
        return await control(session, message, deadline, *rest)

    monkeypatch.setattr(OwnerSession, "call", note_call)
    monkeypatch.setattr(ClusterSession, "control", note_control)
    device = await store.create_block_device("vm", 4 * MiB)
    taken = await device.snapshot("s")
    await device.write(7, b"x")
    uses: list[tuple[str, DeviceCall, Any]] = [
        *((f"writer: {name}", use, device) for name, use in WRITER_CALLS.items()),
        *((f"reader: {name}", use, device) for name, use in READER_CALLS.items()),
        *((f"snapshot: {name}", WRITER_CALLS[name], taken) for name in ("read", "next_data")),
        *((name, use, device) for name, use in COMMON_CALLS.items() if name != "delete_snapshot"),
        ("delete_snapshot", COMMON_CALLS["delete_snapshot"], device),
    ]
    for name, use, source in uses:
        if name.startswith("reader"):
            await device.resize(4 * MiB)
            source = await store.block_device("vm")
        timeouts.clear()
        await use(source, timeout=SECONDS)
        assert timeouts, name
        assert SECONDS - 60 < min(timeouts) <= max(timeouts) <= SECONDS, name
