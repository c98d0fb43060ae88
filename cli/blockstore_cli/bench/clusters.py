"""Temporary clusters whose client is remote or on the nodes' machine.

A remote client still runs on this machine. `BLOCKSTORE_REMOTE` gives it and each daemon a host ID of its own,
so all traffic between processes uses TCP and no process reads the files of another.
"""

from __future__ import annotations

import os
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

import blockstore
from blockstore.daemon.local_cluster import LocalCluster
from blockstore.daemon.setup import setup
from blockstore.daemon.setup.node_directory import REMOTE_VARIABLE, host_id
from blockstore.errors import Unavailable
from blockstore_cli.dev import SETTLE_SECONDS_MAX, wait_until_settled

ClientPlacement = Literal["remote", "same-machine"]


@contextmanager
def start_cluster(
    directory: Path, n_nodes: int, security: setup.Security, client: ClientPlacement = "remote"
) -> Generator[LocalCluster]:
    """Yield a new, settled cluster. Clients that connect inside the context have the given placement."""
    previous = os.environ.get(REMOTE_VARIABLE)
    os.environ[REMOTE_VARIABLE] = "1" if client == "remote" else "0"  # The daemons inherit it.
    try:
        with LocalCluster.create(directory, n_nodes, security=security) as cluster:
            wait_until_settled(cluster)
            if client == "remote":
                _wait_for_own_host_ids(cluster)
            yield cluster
    finally:
        if previous is None:
            del os.environ[REMOTE_VARIABLE]
        else:
            os.environ[REMOTE_VARIABLE] = previous


def _wait_for_own_host_ids(cluster: LocalCluster) -> None:
    """Wait until every daemon has replaced the host ID of this process, which created its node."""
    deadline = time.monotonic() + SETTLE_SECONDS_MAX
    with blockstore.connect(cluster.location, credentials=cluster.credentials) as store:
        while any(node.host_id and node.host_id == host_id() for node in store.nodes()):
            if time.monotonic() > deadline:
                raise Unavailable(f"The nodes did not report their hosts within {SETTLE_SECONDS_MAX:.0f} s.")
            time.sleep(0.05)
