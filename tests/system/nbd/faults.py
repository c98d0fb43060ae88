"""Fault injection: kill and restart nodes and NBD gateways."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import blockstore
from blockstore.daemon.local_cluster import LocalCluster, LocalNode
from blockstore.errors import Unavailable
from blockstore_cli.dev import wait_until_settled
from tests.support.waiting import wait_until
from tests.system.nbd.gateways import NbdGatewayProcess
from tests.system.nbd.programs import LIMIT_SECONDS

VICTIMS = ("owner", "door", "other node", "door")


def owner_of(cluster: LocalCluster, store: blockstore.Store, name: str) -> LocalNode:
    def fetch_owner() -> list[LocalNode]:
        [owner] = (view.owner for view in store.block_devices(timeout=LIMIT_SECONDS) if view.name == name)
        return [node for node in cluster.nodes if node.node == owner]

    return wait_until(fetch_owner, f"an owner of {name}")[0]


def heal(cluster: LocalCluster) -> None:
    """Restart all nodes and wait until the cluster tolerates another failure."""
    for node in cluster.nodes:
        node.thaw()
        node.spawn()
    for node in cluster.nodes:
        node.wait_ready(LIMIT_SECONDS)
    until = time.monotonic() + LIMIT_SECONDS
    while True:
        try:
            return wait_until_settled(cluster)
        except Unavailable:
            if time.monotonic() > until:
                raise


@contextmanager
def killed(victim: str, door: NbdGatewayProcess, cluster: LocalCluster, owner: LocalNode) -> Iterator[None]:
    """Kill one of `VICTIMS`. A gateway restarts immediately, a node at the end of the block."""
    if victim == "door":
        door.kill()
        door.start()
        yield
        return
    following = cluster.nodes[(cluster.nodes.index(owner) + 1) % len(cluster.nodes)]
    (owner if victim == "owner" else following).kill()
    yield
    heal(cluster)
