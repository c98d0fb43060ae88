"""MPI-IO and parallel HDF5 create and overwrite files that three ranks share through three mounts."""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from tests.support.waiting import LIMIT_SECONDS, wait_until
from tests.system.mpi.job import run_job
from tests.system.nbd.faults import heal

N_FILES = 20
ROW_LENGTHS = (125, 5_001, 701, 50_001, 1_501)
"""Values per rank. The files have 6 kB to 2.4 MB, and neighboring ranks always share a page."""

CREATE, OVERWRITE = 0, 1
FAILOVERS = {(6, CREATE), (13, OVERWRITE)}
"""The files and steps in which the owner is killed while the file is open and half written."""


def kill_owner(cluster: LocalCluster, store: blockstore.Store) -> None:
    """Restart the node that was killed before, and then kill the owner of the store's only volume."""

    def fetch_owner() -> list:
        [volume] = store.status(timeout=LIMIT_SECONDS).volumes
        return [node for node in cluster.nodes if node.node == volume.owner]

    heal(cluster)
    wait_until(fetch_owner, "an owner")[0].kill()


@pytest.mark.parametrize("library", ["mpi-io", "hdf5"])
@pytest.mark.parametrize("scenario", ["healthy", "failover"])
def test_every_creation_and_overwrite_is_correct(
    cluster: LocalCluster,
    store: blockstore.Store,
    tree: blockstore.FileTree,
    mounts: list[Path],
    library: str,
    scenario: str,
) -> None:
    directory = f"{library}-{scenario}"
    tree.mkdir(directory, timeout=LIMIT_SECONDS)
    last_digests: dict[str, str] = {}

    def fetch_digest(name: str) -> str:
        return hashlib.sha256(tree.read(name, timeout=LIMIT_SECONDS)).hexdigest()

    with run_job(mounts) as job:
        for number in range(N_FILES):
            # A new directory is leased to the mount that made it. The ranks take turns making one.
            has_directory = number % 2 == 0
            name = f"{directory}/{number}/file" if has_directory else f"{directory}/{number}"
            for step in (CREATE, OVERWRITE):
                fails_over = scenario == "failover" and (number, step) in FAILOVERS
                responses = job.request(
                    library=library,
                    name=name,
                    seed=2 * number + step,
                    row_length=ROW_LENGTHS[(number + step) % len(ROW_LENGTHS)],
                    mkdir_rank=number % len(mounts) if has_directory and step == CREATE else None,
                    pauses=fails_over,
                )
                if fails_over:
                    assert responses == ["paused"] * len(mounts)
                    kill_owner(cluster, store)
                    responses = job.request(resume=name)
                last_digests[name] = fetch_digest(name)
                assert responses == [last_digests[name]] * len(mounts), (name, step)
    assert {name: fetch_digest(name) for name in last_digests} == last_digests
    assert tree.check(timeout=LIMIT_SECONDS) == ([], 0)
