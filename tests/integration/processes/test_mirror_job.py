"""The copier that real daemons and an embedded store run, with kills and a change of leader."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.errors import FirstCopyIncomplete
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import wait_for, wait_until


def find_copiers(parent: int) -> list[int]:
    """Return the copiers that are children of a process."""
    children = []
    for path in Path(f"/proc/{parent}/task").glob("*/children"):
        with suppress(OSError):
            children += map(int, path.read_text().split())
    return [pid for pid in children if is_copier(pid)]


def is_copier(pid: int) -> bool:
    try:
        return b"mirror_job" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


def expect_copy(source: blockstore.Bucket, copy: blockstore.Bucket, name: str) -> None:
    source.put(name, name.encode())

    def is_copied() -> bool:
        with suppress(FirstCopyIncomplete):
            return name in [info.name for info in copy.list()]
        return False

    wait_until(is_copied)
    assert copy.get(name) == name.encode()


def connect(cluster: LocalCluster) -> blockstore.Store:
    wait_until_settled(cluster)
    return blockstore.connect(cluster.location, credentials=cluster.credentials)


@pytest.fixture
def berlin(tmp_path: Path):
    with LocalCluster.create(tmp_path / "berlin", 1) as cluster, connect(cluster) as store:
        store.create_credential("munich", "mirror", tmp_path / "munich.pem")
        yield store.create_bucket("photos"), cluster.location


def test_copying_survives_kills_of_the_copier_and_the_leader(tmp_path: Path, berlin) -> None:
    source, address = berlin
    with LocalCluster.create(tmp_path / "munich", 3) as cluster, connect(cluster) as store:
        store.add_peer("berlin", address, credentials=tmp_path / "munich.pem")
        store.add_mirror("photos", peer="berlin", every=1)
        copy = store.bucket("photos")
        expect_copy(source, copy, "first")
        wait_for(store.status, lambda status: "mirror-one-way" in {fact.code for fact in status.facts})

        def find_running() -> list:
            return [(node, pid) for node in cluster.nodes for pid in find_copiers(node.pid)]

        _, killed = wait_until(find_running)[0]
        with suppress(ProcessLookupError):
            os.kill(killed, signal.SIGKILL)
        expect_copy(source, copy, "second")

        leader, orphan = wait_until(find_running)[0]
        os.kill(leader.pid, signal.SIGKILL)
        leader.kill()
        wait_until(lambda: not is_copier(orphan))
        expect_copy(source, copy, "third")
        wait_for(store.status, lambda status: status.mirrors[0].lag_seconds is not None)
        assert not any("PRIVATE KEY" in node.log.read_text() for node in cluster.nodes)


def test_embedded_store_copies_while_open(tmp_path: Path, berlin, monkeypatch: pytest.MonkeyPatch) -> None:
    source, address = berlin
    monkeypatch.setattr("blockstore.daemon.embedded.BACKUP_DELAY_SECONDS", 0.0)
    with blockstore.open(tmp_path / "store") as store:
        store.add_peer("berlin", address, credentials=tmp_path / "munich.pem")
        store.add_mirror("photos", peer="berlin", every=1)
        expect_copy(source, store.bucket("photos"), "first")
        assert find_copiers(os.getpid())
    assert not find_copiers(os.getpid())
