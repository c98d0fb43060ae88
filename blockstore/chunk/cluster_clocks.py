"""Reading the nodes' clocks, from which `schedules/cluster_time.py` derives the cluster time."""

from __future__ import annotations

from collections.abc import Mapping

from blockstore.codec.messages import FetchVitals, Vitals
from blockstore.errors import BlockStoreError
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import Address, Caller
from blockstore.schedules.cluster_time import find_cluster_time

STRAGGLER_SECONDS = 1.0
"""How long to wait for further clocks once a majority has been read. They can outvote one that is behind."""


async def fetch_majority_time(
    caller: Caller,
    machines: Mapping[NodeId, str],
    addresses: Mapping[NodeId, Address],
    clocks: dict[NodeId, float],
    deadline: float,
) -> float | None:
    """Add the times of the nodes at `addresses` to `clocks`. Return the cluster time, if it is known.

    `machines` has the machine name of every member.
    """
    flight = caller.call_group()
    try:
        for node, address in addresses.items():
            flight.start(node, address, FetchVitals(), (), deadline)
        for _ in addresses:
            completed = await flight.next(deadline)
            if completed is None:
                break
            outcome = completed[1]
            if isinstance(outcome, BlockStoreError):
                continue
            outcome.payload.release()
            if isinstance(outcome.message, Vitals):
                clocks[outcome.message.node] = outcome.message.wall
            if find_cluster_time(machines, clocks) is not None:
                deadline = min(deadline, caller.now() + STRAGGLER_SECONDS)
    finally:
        flight.abandon()
    return find_cluster_time(machines, clocks)
