"""The rule that an unreachable data port forbids stopping other nodes (see `data_ports.py`).

Clients apply it too, so this module does not import the control plane's state.
"""

from __future__ import annotations

from collections.abc import Collection

from blockstore.ids import NodeId


def why_ports_forbid_stop(node: NodeId, blocked: Collection[NodeId]) -> str:
    """Return why `node` must keep running while the data ports of `blocked` are unreachable, or "".

    Spare copies do not make a stop safe: the volumes of the stopped node, or the leadership of the control
    plane, can pass to the unreachable node. That node itself may stop.
    """
    others = sorted(set(blocked) - {node})
    return f"the data port of {list_nodes(others)} is unreachable" if others else ""


def list_nodes(nodes: Collection[NodeId]) -> str:
    """Format node IDs as "node 1" or "nodes 1, 2"."""
    return f"node{'' if len(nodes) == 1 else 's'} {', '.join(map(str, nodes))}"
