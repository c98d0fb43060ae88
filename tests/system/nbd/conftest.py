"""A shared three-node cluster, and a shared NBD gateway for tests that do not kill it."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Iterator

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore_cli.dev import wait_until_settled
from tests.support.mounts.fixtures import namespace
from tests.system.nbd.faults import heal
from tests.system.nbd.gateways import NbdGatewayProcess

__all__ = ["namespace"]

NUMBERS = itertools.count(1)


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    lab = LocalCluster.create(tmp_path_factory.mktemp("nbd") / "lab", 3)
    try:
        with lab:
            wait_until_settled(lab)
            yield lab
    finally:
        for node in lab.nodes:
            shutil.rmtree(node.directory)  # the logs stay


@pytest.fixture(scope="package")
def store(cluster: LocalCluster) -> Iterator[blockstore.Store]:
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as opened:
        yield opened


@pytest.fixture(scope="module")
def door(cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NbdGatewayProcess]:
    with NbdGatewayProcess(cluster, tmp_path_factory.mktemp("door")) as started:
        yield started


@pytest.fixture
def own_gateway(
    cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[NbdGatewayProcess]:
    """A private gateway for a test that kills gateways or nodes. All nodes are restarted afterward."""
    try:
        with NbdGatewayProcess(cluster, tmp_path_factory.mktemp("door")) as started:
            yield started
    finally:
        heal(cluster)


@pytest.fixture
def doors(
    cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[NbdGatewayProcess, NbdGatewayProcess]]:
    """Two private gateways, as on two hosts, that may lose devices to other writers."""
    with (
        NbdGatewayProcess(cluster, tmp_path_factory.mktemp("door"), expects_takeover=True) as first,
        NbdGatewayProcess(cluster, tmp_path_factory.mktemp("door"), expects_takeover=True) as second,
    ):
        yield first, second


@pytest.fixture
def name() -> str:
    """An unused device name."""
    return f"vm{next(NUMBERS)}"
