"""Garbage collection preserves background copies that are still in progress."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import msgspec
import pytest

from blockstore.codec.messages import Extent
from blockstore.ids import ChunkId, MiB
from blockstore.volume.chunks.table import DATA, OPEN, PACKED, ChunkEntry
from blockstore.volume.journal.owner import OwnerCore
from blockstore.volume.maintenance import flatten, packing, tasks
from blockstore.volume.maintenance.packing_driver import ValuePacker
from tests.support.node_harness import running
from tests.support.waiting import async_wait_until

VALUE = random.Random(1).randbytes(9 * MiB)
"""A value that takes three appends, each in its own chunk."""


@pytest.fixture
def copied(monkeypatch: pytest.MonkeyPatch) -> list[Extent]:
    """Record copied extents, and run garbage collection between appends."""
    copied: list[Extent] = []
    n_tidied = 0
    monkeypatch.setattr(tasks, "CLEANUP_SECONDS", 0.02)
    monkeypatch.setattr(tasks, "PACK_POLL_SECONDS", 0.02)
    monkeypatch.setattr(tasks, "CHECKPOINT_POLL_SECONDS", 0.02)
    for name in ("POLL_SECONDS", "TURN_POLL_SECONDS", "RETRY_SECONDS"):
        monkeypatch.setattr(flatten, name, 0.02)
    drop_dead, write, opening = OwnerCore.drop_dead, ValuePacker._write, OwnerCore.build_open_record

    def counted(self: OwnerCore, *args: Any, **options: Any) -> None:
        nonlocal n_tidied
        n_tidied += 1
        drop_dead(self, *args, **options)

    async def write_slowly(self: ValuePacker, data: bytes) -> tuple[Extent, ...]:
        extents = await write(self, data)
        copied.extend(extents)
        enough = n_tidied + 6  # of all volumes of the node
        await async_wait_until(lambda: n_tidied >= enough)
        return extents

    def open_small(self: OwnerCore, policy: Any, purpose: str, *args: Any, **options: Any) -> Any:
        record = opening(self, policy, purpose, *args, **options)
        return msgspec.structs.replace(record, capacity=4 * MiB) if purpose == PACKED else record

    monkeypatch.setattr(OwnerCore, "drop_dead", counted)
    monkeypatch.setattr(ValuePacker, "_write", write_slowly)
    monkeypatch.setattr(OwnerCore, "build_open_record", open_small)
    return copied


def chunks_of(volume: int, copied: list[Extent]) -> set[ChunkId]:
    """Filter by volume, because the node's internal volumes copy too."""
    return {extent.chunk for extent in copied if extent.chunk.volume == volume}


async def test_large_value_is_intact_after_flatten(tmp_path: Path, copied: list[Extent]) -> None:
    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("parent")
        await bucket.put("large", VALUE)
        await bucket.snapshot("s")
        clone = await bucket.clone("s", "clone")
        await clone.flatten()
        await async_wait_until(lambda: not harness.node.control.views.clones())
        assert len(chunks_of(clone._view.volume, copied)) == 3
        assert await clone.get("large") == VALUE


async def test_large_value_is_intact_after_chunk_evacuation(
    tmp_path: Path, copied: list[Extent], monkeypatch: pytest.MonkeyPatch
) -> None:
    def to_empty(self: OwnerCore, *_: Any, **__: Any) -> list[tuple[ChunkId, ChunkEntry]]:
        entries = self.state.chunks.entries()
        return [(chunk, entry) for chunk, entry in entries if entry.purpose == DATA and entry.length != OPEN]

    monkeypatch.setattr(packing, "GAIN_BYTES_MIN", 0)  # evacuate regardless of the gain
    async with running(tmp_path) as harness:
        bucket = await harness.store.create_bucket("x")
        await bucket.put("large", VALUE)
    monkeypatch.setattr(OwnerCore, "chunks_to_pack", to_empty)
    async with running(tmp_path) as harness:  # the takeover seals the first session's chunk
        bucket = await harness.store.bucket("x")
        while not int((await bucket.facts())["packed_bytes"]):
            assert await bucket.get("large") == VALUE
        assert len(chunks_of(bucket._view.volume, copied)) == 3
        assert await bucket.get("large") == VALUE
