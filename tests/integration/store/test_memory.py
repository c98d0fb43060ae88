"""Large reads hold only one copy of the data in memory."""

from __future__ import annotations

import random
import tracemalloc
from collections.abc import Callable

import pytest

import blockstore
from blockstore.client import session
from blockstore.client.reads import snapshot_reader
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.devices import reading
from blockstore.ids import MiB
from blockstore.objects import object_reader

SIZE = 24 * MiB
DATA = random.Random(3).randbytes(SIZE)


@pytest.fixture
def store(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> blockstore.Store:
    """A cluster client, so that node memory is not counted. Small pieces keep the test data small."""
    for module in (session, snapshot_reader):
        monkeypatch.setattr(module, "TRANSFER_PIECE_BYTES", MiB)
    monkeypatch.setattr(object_reader, "READ_BYTES_MAX", MiB)
    monkeypatch.setattr(object_reader, "READ_AHEAD_BYTES_MAX", MiB)
    monkeypatch.setattr(reading, "READ_PIECE_BYTES", MiB)
    return blockstore.connect(cluster.location, credentials=cluster.credentials)


def peak_memory(read: Callable[[], bytes]) -> int:
    """Return the peak memory allocated during the read."""
    tracemalloc.start()
    try:
        data = read()
        _, most = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert data == DATA
    return most


def test_a_large_object_is_in_memory_once(store: blockstore.Store) -> None:
    with store:
        bucket = store.create_bucket("memory")
        bucket.put("large", DATA)
        cached = bucket.snapshot("s").cached()

        def read_file() -> bytes:
            with bucket.open("large") as file:
                return file.read()

        def read_rest() -> bytes:
            with bucket.open("large") as file:
                file.read(10)
                file.seek(0)
                return file.read(SIZE)

        for read in (lambda: bucket.get("large"), lambda: cached.get("large"), read_file, read_rest):
            assert peak_memory(read) < 1.3 * SIZE


def test_a_long_range_of_a_device_is_in_memory_once(store: blockstore.Store) -> None:
    with store:
        device = store.create_block_device("memory-device", SIZE)
        device.write(0, DATA)
        assert peak_memory(lambda: device.read(0, SIZE)) < 1.3 * SIZE
