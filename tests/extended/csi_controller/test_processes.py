"""`blockstore csi controller` as a process, against a cluster with TLS."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.gateway.csi import messages
from blockstore.gateway.csi.errors import StatusCode
from tests.support.csi_client import CsiClient
from tests.support.csi_controller import Sidecars, fails_with, record_names, retried, tree_names
from tests.support.waiting import LIMIT_SECONDS


@pytest.fixture
def cluster(tmp_path: Path) -> Generator[LocalCluster]:
    with LocalCluster.create(tmp_path / "cluster", 3, security="tls") as running:
        yield running


@contextmanager
def controller_process(
    cluster: LocalCluster, credentials: Path | None = None, terminate=subprocess.Popen.terminate
) -> Generator[Sidecars]:
    with TemporaryDirectory(prefix="csi-") as directory:
        path = Path(directory) / "csi.sock"
        command = [sys.executable, "-m", "blockstore_cli.main", "csi", "controller", "--socket", str(path)]
        command += ["--store", cluster.location, "--credentials", str(credentials or cluster.credentials)]
        with subprocess.Popen(command) as process:
            try:
                with CsiClient(path) as client:
                    assert client.status(messages.PROBE) is None
                    yield Sidecars(client)
                terminate(process)
                assert process.wait(LIMIT_SECONDS) == 0
                assert not path.exists()
            finally:
                process.kill()


def test_controller_stops_if_another_thread_receives_the_signal(cluster):
    def terminate(process):
        for thread in sorted(set(map(int, os.listdir(f"/proc/{process.pid}/task"))) - {process.pid}):
            status = Path(f"/proc/{process.pid}/task/{thread}/status").read_text()
            if "SigBlk:\t0000000000000000" in status:
                assert ctypes.CDLL(None).tgkill(process.pid, thread, signal.SIGTERM) == 0
                return
        pytest.fail("All other threads block signals.")

    with controller_process(cluster, terminate=terminate) as sidecars:
        assert sidecars.volume_ids() == []


def test_two_controllers_agree_under_concurrent_calls[T](cluster: LocalCluster) -> None:
    with (
        blockstore.connect(cluster.location, credentials=cluster.credentials) as store,
        controller_process(cluster) as first,
        controller_process(cluster) as second,
        ThreadPoolExecutor(6) as threads,
    ):

        def everywhere(call: Callable[[Sidecars], T]) -> T:
            [result] = set(threads.map(lambda caller: retried(lambda: call(caller)), [first, second] * 3))
            return result

        volume = everywhere(lambda caller: caller.create("claim", policy="ec(2,1)").volume_id)
        store.file_tree(volume).write("/file", b"data")
        snapshot = everywhere(lambda caller: caller.snapshot("snapshot", volume).snapshot_id)
        cloned = everywhere(lambda caller: caller.create("cloned", volume=volume).volume_id)
        everywhere(lambda caller: caller.delete(volume))
        restored = everywhere(lambda caller: caller.create("restored", snapshot=snapshot).volume_id)
        everywhere(lambda caller: caller.delete_snapshot(snapshot))
        assert tree_names(store) == [cloned, restored]
        assert record_names(store) == ["volumes/cloned", "volumes/restored"]
        assert store.file_tree(cloned).read("/file") == store.file_tree(restored).read("/file") == b"data"


def test_role_that_cannot_set_quotas_leaves_no_unlimited_volume(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        store.create_credential("writer", "write", tmp_path / "writer.pem")
        with controller_process(cluster, tmp_path / "writer.pem") as sidecars:
            with fails_with(StatusCode.PERMISSION_DENIED):
                sidecars.create("claim")
            assert tree_names(store) == record_names(store) == []


def test_calls_are_unavailable_while_the_store_is_down(cluster: LocalCluster) -> None:
    with controller_process(cluster) as sidecars, ThreadPoolExecutor(5) as threads:
        volume = sidecars.create("claim").volume_id
        snapshot = sidecars.snapshot("snapshot", volume).snapshot_id
        for node in cluster.nodes:
            node.kill()
        calls = [
            threads.submit(sidecars.delete, volume),
            threads.submit(sidecars.delete, "missing"),
            threads.submit(sidecars.delete_snapshot, snapshot),
            threads.submit(sidecars.create, "other"),
            threads.submit(sidecars.snapshot_ids, snapshot_id=snapshot),
        ]
        for call in calls:
            with fails_with(StatusCode.UNAVAILABLE):
                call.result()
        assert sidecars.client.status(messages.PROBE) is None
        cluster.start()
        assert retried(sidecars.volume_ids) == [volume]
        assert retried(sidecars.snapshot_ids) == [snapshot]
