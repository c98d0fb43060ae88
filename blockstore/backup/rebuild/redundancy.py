"""Finding rebuilt volumes that have less redundancy than a new volume of the target store."""

from __future__ import annotations

from collections.abc import Sequence

from blockstore.codec.messages import NodeStatus
from blockstore.control.state.group_table import REPLICAS_BY_DEFAULT
from blockstore.placement.policy import Policy


def suggest_safer_policy(policy_text: str, nodes: Sequence[NodeStatus]) -> str | None:
    """Return a policy with the store's default redundancy, or None if `policy_text` has at least as much.

    The suggestion keeps the disk class, and lets the store choose the widest failure domain.
    """
    policy = Policy.parse(policy_text)
    disk_owners = [
        node.node
        for node in nodes
        if node.state in ("active", "paused")
        for disk, _, _, state in node.disks
        if state not in ("leaving", "lost", "gone")
        and dict(node.disk_classes).get(disk, "") == policy.disk_class
    ]
    n_nodes = len(set(disk_owners))
    n_copies = min(REPLICAS_BY_DEFAULT, n_nodes if len(nodes) > 1 else len(disk_owners))
    n_failures = 0 if policy.domain == "disk" and n_nodes > 1 else policy.m
    if n_failures >= n_copies - 1:
        return None
    return Policy(1, n_copies - 1, disk_class=policy.disk_class).text
