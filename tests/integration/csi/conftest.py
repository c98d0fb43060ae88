from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.support.csi_node import CsiNode, running_node
from tests.support.mounts.fixtures import namespace
from tests.support.processes.fixtures import cluster

__all__ = ["cluster", "namespace"]

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def store(cluster: LocalCluster) -> Iterator[blockstore.Store]:
    with blockstore.open(cluster.location, credentials=cluster.credentials) as opened:
        yield opened


@pytest.fixture
def tree(store: blockstore.Store) -> blockstore.FileTree:
    return store.create_file_tree(f"tree-{next(NUMBERS)}")


@pytest.fixture
def node(namespace: None, cluster: LocalCluster) -> Iterator[CsiNode]:
    with running_node(["--store", cluster.location, "--credentials", str(cluster.credentials)]) as running:
        yield running
