"""Selection of nodes by their IDs or by the names of their machines."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from blockstore.codec.messages import NodeView
from blockstore.errors import InvalidRequest, NotFound


def select_nodes(nodes: Sequence[NodeView], targets: Iterable[int | str]) -> list[NodeView]:
    """Return the nodes that the targets name. A target is a node ID or the name of a machine.

    Raises:
        NotFound: A target names nothing.
        InvalidRequest: A string is both the ID of a node and the name of another node's machine.
    """
    selected: set[int] = set()
    for target in targets:
        by_id = {node.node for node in nodes if str(node.node) == str(target)}
        by_machine = {node.node for node in nodes if node.machine and node.machine == target}
        if by_id and by_machine and by_id != by_machine:
            raise InvalidRequest(
                f"{target} is both a node ID and the name of a machine. Rename that machine with "
                "`blockstore node set-machine`."
            )
        if not by_id and not by_machine:
            raise NotFound(f"node or machine {target!r}", "node", str(target))
        selected |= by_id | by_machine
    return [node for node in nodes if node.node in selected]
