"""Cluster time: the latest time that a majority of the clocks has reached.

A minority of clocks that are ahead cannot advance it. Nodes on one machine share a clock, so the majority is
required both of the nodes and of the machines. A clock that was not read counts as infinitely far behind.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

from blockstore.ids import NodeId


def find_cluster_time(machines: Mapping[NodeId, str], clocks: Mapping[NodeId, float]) -> float | None:
    """Return the cluster time, or None if too few clocks were read.

    Args:
        machines: The machine name of every member, or "" for a node that is a machine of its own.
        clocks: The Unix time that each responding node reported.
    """
    by_node: list[float] = []
    by_machine: dict[str | NodeId, float] = {}
    for node, machine in machines.items():
        reading = clocks.get(node, -math.inf)
        by_node.append(reading if math.isfinite(reading) else -math.inf)
        by_machine[machine or node] = max(by_node[-1], by_machine.get(machine or node, -math.inf))
    time = min(_reached_by_majority(by_node), _reached_by_majority(by_machine.values()))
    return time if math.isfinite(time) else None


def _reached_by_majority(readings: Collection[float]) -> float:
    return sorted(readings, reverse=True)[len(readings) // 2] if readings else -math.inf
