"""A cluster of three nodes with one tree, and three mounts of it that stand for three machines."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.support.mounts.fixtures import MountProcess, mount, namespace
from tests.support.processes.fixtures import cluster
from tests.support.waiting import LIMIT_SECONDS
from tests.system.mpi.job import PROGRAMS

__all__ = ["cluster", "mount", "namespace"]

N_RANKS = 3


@pytest.fixture(scope="session", autouse=True)
def _require_programs() -> None:
    if not (PROGRAMS / "mpiexec").exists():
        pytest.skip("needs MPICH, mpi4py and h5py, which `make mpi` installs")
    if not shutil.which("ip"):
        pytest.skip("needs ip")


@pytest.fixture(scope="module")
def store(cluster: LocalCluster) -> Iterator[blockstore.Store]:
    with blockstore.connect(
        cluster.location, credentials=cluster.credentials, timeout=LIMIT_SECONDS
    ) as opened:
        yield opened


@pytest.fixture(scope="module")
def tree(store: blockstore.Store) -> blockstore.FileTree:
    return store.create_file_tree("scratch", policy="replicated(3)", timeout=LIMIT_SECONDS)


@pytest.fixture(scope="module")
def mounts(
    cluster: LocalCluster, tree: blockstore.FileTree, mount: Callable[..., MountProcess]
) -> list[Path]:
    options = ("--credentials", str(cluster.credentials))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("BLOCKSTORE_REMOTE", "1")
        return [mount(cluster.location, tree.name, *options).directory for _ in range(N_RANKS)]
