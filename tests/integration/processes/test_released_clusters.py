"""Clusters written by released commits can be started, read and written."""

from __future__ import annotations

import socket
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, find_free_ports
from tests.regression.released.contents import check
from tests.regression.released.test_released import read_manifest, unpack, write_more
from tests.support.paths import ROOT
from tests.support.waiting import LIMIT_SECONDS, wait_until

RELEASES_DIRECTORY = ROOT / "tests" / "regression" / "released"
GATE_RELEASES = ("7dafc12", "f5adc197")
"""The lowest and the previous feature level. `test_older_clusters.py` in `extended` runs the others."""


@pytest.mark.parametrize("commit", GATE_RELEASES)
def test_a_cluster_of_a_release_is_started_read_and_written(commit: str, tmp_path: Path) -> None:
    check_cluster(RELEASES_DIRECTORY / commit, tmp_path)


def check_cluster(release: Path, tmp_path: Path) -> None:
    cluster = LocalCluster.open(unpack(release / "cluster.tar.xz", tmp_path / "lab"))
    with its_ports(cluster), cluster:
        for times in range(2):
            cluster.start()
            with blockstore.connect(cluster.location, timeout=LIMIT_SECONDS) as store:
                check(store, read_manifest(release / "cluster.json"))
                write_more(store, times)
            cluster.stop()


@contextmanager
def its_ports(cluster: LocalCluster) -> Generator[None]:
    """Reserve the cluster's ports, which are fixed on its disks.

    The port below them serves as a lock between test runs.
    """
    first = int(cluster.nodes[0].address.rpartition(":")[2])
    with socket.socket() as lock_socket:

        def is_ours() -> bool:
            with suppress(OSError):
                lock_socket.bind(("127.0.0.1", first - 1))
            return (
                lock_socket.getsockname()[1] == first - 1
                and find_free_ports(len(cluster.nodes), first) == first
            )

        wait_until(is_ours)
        yield
