"""Values in several buffers are stored like their concatenation, in few appends and without a copy."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import pytest

from blockstore.chunk.gathered import GatheredValue
from blockstore.codec.checksum import crc32c
from blockstore.ids import KiB, MiB
from tests.unit.chunk.fake_nodes import FakeCluster, drive
from tests.unit.chunk.test_writer_driver import check_durable, writer_of


def random_parts(n_parts: int, part_bytes: int = MiB) -> list[bytes]:
    return [random.Random(seed).randbytes(part_bytes) for seed in range(n_parts)]


def gather(parts: Sequence[bytes]) -> GatheredValue:
    return GatheredValue([memoryview(part) for part in parts])


def record_payloads(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Return a list that receives the payload of every append."""
    payloads: list[Any] = []
    group_type = type(cluster.call_group())
    start = group_type.start

    def recording(group: Any, tag: Any, address: Any, message: Any, payload: Any, deadline: float) -> None:
        payloads.append(payload)
        start(group, tag, address, message, payload, deadline)

    monkeypatch.setattr(group_type, "start", recording)
    return payloads


def test_slices_match_the_concatenation() -> None:
    parts = random_parts(3, 4)
    value, whole = gather(parts), b"".join(parts)
    for start in range(14):
        for end in range(start, 14):
            assert value[start:end] == whole[start:end]


@pytest.mark.parametrize(("k", "m", "n_appends"), [(1, 2, 2 * 3), (4, 2, 2 * 6)])
def test_four_parts_share_an_append_without_a_copy(
    k: int, m: int, n_appends: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = FakeCluster(6, blocking=True)
    payloads, parts = record_payloads(cluster, monkeypatch), random_parts(8)
    extents = drive(writer_of(cluster, k, m).write(gather(parts), 60.0, MiB))
    assert [(extent.length, extent.crc) for extent in extents] == [(MiB, crc32c(part)) for part in parts]
    assert len(payloads) == n_appends
    sent = {id(memoryview(buffer).obj) for payload in payloads for buffer in payload}
    assert sent >= {id(part) for part in parts}
    for extent, part in zip(extents, parts, strict=True):
        disk = cluster.placements[extent.chunk].disks[max(extent.shard, 0)]
        assert cluster.nodes[disk].fragments[extent.chunk].data[extent.offset :][:MiB] == part


@pytest.mark.parametrize("capacity", [300 * KiB, MiB, 5 * MiB + 7, 64 * MiB])
@pytest.mark.parametrize("appends_left", [0, 1, 100])
def test_parts_survive_full_chunks_and_a_failing_disk(capacity: int, appends_left: int) -> None:
    cluster = FakeCluster(5, blocking=True)
    cluster.nodes[2].appends_left = appends_left
    parts = random_parts(7)
    extents = drive(writer_of(cluster, 1, 2, capacity).write(gather(parts), 60.0, MiB))
    check_durable(cluster, extents, b"".join(parts))
    position = 0
    for extent in extents:
        assert position % MiB + extent.length <= MiB
        position += extent.length


def test_shared_appends_fill_the_chunk() -> None:
    cluster = FakeCluster(3, blocking=True)
    drive(writer_of(cluster, 1, 2, 6 * MiB).write(gather(random_parts(7)), 60.0, MiB))
    assert list(cluster.finished.values()) == [6 * MiB]
