"""Local reads: a client on the same machine reads the daemons' files directly."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from blockstore import connect
from blockstore.chunk.short_circuit import READS_BEFORE_LOCATE
from blockstore.client.session import VolumeSession
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.gateway.objects import local_download
from blockstore.ids import KiB, MiB
from tests.support.s3 import harness
from tests.support.waiting import LIMIT_SECONDS


def test_device_snapshot_is_readable_while_daemons_are_frozen(tmp_path: Path) -> None:
    content = os.urandom(2 * MiB)
    with (
        LocalCluster.create(tmp_path / "cluster", 3, security="tls") as cluster,
        connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        device = store.create_block_device("disk", 16 * MiB, policy="replicated(3)")
        device.write(0, content)
        snapshot = device.snapshot("then")
        for _ in range(4 * READS_BEFORE_LOCATE):  # Reads through a daemon warm the page cache.
            assert snapshot.read(0, MiB) == content[:MiB]
            assert snapshot.read(MiB, MiB) == content[MiB:]
        for node in cluster.nodes:
            node.freeze()
        try:
            for offset in range(0, 2 * MiB, 12 * KiB):
                length = min(5 * KiB, 2 * MiB - offset)
                assert snapshot.read(offset, length, timeout=30.0) == content[offset : offset + length]
        finally:
            for node in cluster.nodes:
                node.thaw()


def test_gateway_requests_no_data_for_large_downloads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = os.urandom(5 * MiB + 7)
    monkeypatch.setattr(local_download, "LOCATE_SECONDS", LIMIT_SECONDS)
    monkeypatch.setattr(local_download, "PREFETCH_SECONDS", LIMIT_SECONDS)
    with (
        LocalCluster.create(tmp_path / "cluster", 1, security="tls") as cluster,
        connect(cluster.location, credentials=cluster.credentials) as store,
    ):
        monkeypatch.setenv("BLOCKSTORE_CREDENTIALS", str(cluster.credentials))
        store.create_bucket("videos", policy="replicated(1)").put("large", content)
        key = store.create_access_key("viewer", "read")
        with harness.gateway(cluster.location) as port, closing(harness.client(port, key)) as s3:
            monkeypatch.delattr(VolumeSession, "fetch_version")
            assert s3.get_object(Bucket="videos", Key="large")["Body"].read() == content
            tail = s3.get_object(Bucket="videos", Key="large", Range="bytes=3000001-")
            assert tail["Body"].read() == content[3_000_001:]
