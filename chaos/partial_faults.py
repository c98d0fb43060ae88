"""Faults that leave a daemon running, but unable to serve."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager

import trio

from blockstore.ids import NodeId
from chaos.cluster import ChaosCluster, host_of
from chaos.network import DATA_PORT_FILTERS, length_filters
from chaos.schedule import FaultKind

PACKET_BYTES_MAX = 1_400
EVICTED = "node-evicted"
"""The code of both the finding and the event."""


@asynccontextmanager
async def partial_fault(site: ChaosCluster, kind: FaultKind, node: NodeId) -> AsyncGenerator[None]:
    """Hold the fault during the block, and heal it even after an error or a cancellation."""
    with ExitStack() as stack:
        await trio.to_thread.run_sync(lambda: stack.enter_context(_select(site, kind, node)))
        yield


def _select(site: ChaosCluster, kind: FaultKind, node: NodeId) -> AbstractContextManager[None]:
    assert site.lab is not None, "these faults require simulated hosts"
    match kind:
        case "hang":
            return site.disks[node].frozen()
        case "unmount":
            return site.disks[node].unmounted()
        case "mtu":
            return site.lab.dropping(host_of(node), length_filters(PACKET_BYTES_MAX))
        case "port":
            return site.lab.dropping(host_of(node), DATA_PORT_FILTERS)
        case _:
            raise ValueError(f"{kind} is not a partial fault")
