"""Plans for draining, removing or replacing a node.

A plan is a pure function of `Store.status`. It estimates how much data moves, how long that takes and how
safe the data is meanwhile. Its digest covers its inputs: the nodes and disks, their usage in steps of 5%, and
the policies in use. Applying a plan recomputes it and changes nothing if the digest differs.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, get_args

from blockstore.codec.messages import NodeStatus, Status
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import DiskId
from blockstore.placement.assumptions import Assumptions
from blockstore.placement.class_needs import describe_domains, required_policies
from blockstore.placement.fit import count_fitting_bytes, find_live_bytes
from blockstore.placement.policy import Policy, describe_class

Action = Literal["drain", "remove", "replace"]
FULLNESS_STEPS = 20


@dataclass(frozen=True, slots=True)
class NodePlan:
    """The predicted effect of draining, removing or replacing a node."""

    action: Action
    node: int
    successor: int  # The replacement node for "replace", otherwise 0.
    n_bytes: int  # The bytes to move or rebuild.
    seconds: float
    n_nodes: int  # The number of nodes that receive the data.
    safety: str
    digest: str
    last_copies: tuple[str, ...] = ()  # The volumes that lose data if this offline node is removed.
    backups: tuple[str, ...] = ()  # The repositories whose scheduled backups run only on this node.


def plan_node(status: Status, action: Action, node: int, successor: int = 0) -> NodePlan:
    """Compute the plan for an action on a node.

    Raises:
        NotFound: The node or its successor does not exist.
        InvalidRequest: The action is impossible, for example because too few nodes or too little space
            remain.
    """
    by_id = {int(member.node): member for member in status.nodes}
    leaving = _find_node(by_id, node)
    remaining = [
        member for member in status.nodes if member.node != node and member.live and member.state == "active"
    ]
    if successor:
        if successor == node:
            raise InvalidRequest(f"Node {node} cannot replace itself.")
        if _find_node(by_id, successor) not in remaining:
            raise InvalidRequest(
                f"Node {successor} cannot be the replacement because it is not accepting data. If it is "
                "offline, start it. If it is paused or being drained, run `blockstore node keep "
                f"{successor}`."
            )
    live = find_live_bytes(status)
    receivers = _check_classes(status, leaving, remaining, live) if status.classes else remaining
    for text in sorted({volume.policy for volume in status.volumes}):
        policy = Policy.parse(text)
        domains = {_domain_of(member, policy) for member in remaining}
        if policy.domain != "disk" and len(domains) < policy.n:
            domains_text = f"{len(domains)} {policy.domain}{'' if len(domains) == 1 else 's'}"
            raise InvalidRequest(
                f"Without node {node}, the cluster would have {domains_text}, but storage policy {text} "
                f"needs {policy.n}. {_advise(leaving, 'Add a node with `blockstore cluster join` first.')}"
            )
    live_bytes = sum(live[disk] for disk, _, _, _ in leaving.disks)
    targets = [disk for member in remaining for disk in member.disks]
    free_bytes = sum(count_fitting_bytes(capacity, live[disk]) for disk, capacity, _, _ in targets)
    if live_bytes > free_bytes:
        raise InvalidRequest(
            f"Node {node} stores {live_bytes:,} bytes, but the other nodes have only {free_bytes:,} bytes "
            "free. Add disks or delete data first."
        )
    n_bytes = sum(used for _, _, used, _ in leaving.disks)  # Fragments move with their garbage.
    rate = status.repair_bytes_per_second or Assumptions().repair_bytes_per_second
    return NodePlan(
        action, node, successor, n_bytes, n_bytes / rate, len(receivers), _describe_safety(leaving),
        _compute_digest(status, action, node, successor), () if leaving.live else leaving.last_copies,
    )  # fmt: skip


def _check_classes(
    status: Status, leaving: NodeStatus, remaining: list[NodeStatus], live: Mapping[DiskId, int]
) -> list[NodeStatus]:
    """Check failure domains and space in each class that is needed, and return the nodes that receive data.

    Raises:
        InvalidRequest: Some class in which the node has disks cannot do without them.
    """
    policies = required_policies(sorted({volume.policy for volume in status.volumes}))
    needed = {"", *(policy.disk_class for policy in policies)}
    affected = sorted(name for name in needed if _disks_of_class(leaving, name))
    receivers: set[int] = set()
    advice = _advise(leaving, "Add such disks first.")
    for disk_class in affected:
        others = [
            (member, disk, count_fitting_bytes(capacity, live[disk]))
            for member in remaining
            for disk, capacity, _, state in _disks_of_class(member, disk_class)
            if state in ("active", "suspect")
        ]
        scope = describe_class(disk_class)
        if not others:
            raise InvalidRequest(
                f"Without node {leaving.node}, no usable disk {scope} would remain. {advice}"
            )
        for policy in (policy for policy in policies if policy.disk_class == disk_class):
            units = {
                disk if policy.domain == "disk" else _domain_of(member, policy) for member, disk, _ in others
            }
            if len(units) < policy.n:
                raise InvalidRequest(
                    f"Without node {leaving.node}, the cluster would have "
                    f"{describe_domains(policy, len(units), has_classes=True)}, but storage policy {policy} "
                    f"needs {policy.n}. {advice}"
                )
        n_bytes = sum(live[disk] for disk, _, _, _ in _disks_of_class(leaving, disk_class))
        if n_bytes > (free_bytes := sum(free for _, _, free in others)):
            raise InvalidRequest(
                f"Node {leaving.node} stores {n_bytes:,} bytes on disks {scope}, but the other disks {scope} "
                f"have only {free_bytes:,} bytes free. Add such disks or delete data first."
            )
        receivers.update(member.node for member, _, _ in others)
    return [member for member in remaining if member.node in receivers or not affected]


def _advise(leaving: NodeStatus, if_running: str) -> str:
    """Return what to do if the cluster cannot spare the node."""
    if leaving.live:
        return if_running
    return f"If the node is dead, replace it with `blockstore cluster join --replace {leaving.node}`."


def _disks_of_class(node: NodeStatus, disk_class: str) -> list[tuple[DiskId, int, int, str]]:
    classes = dict(node.disk_classes)
    return [disk for disk in node.disks if classes.get(disk[0], "") == disk_class]


def parse_digest(digest: str) -> tuple[Action, int, int]:
    """Return the action, node and successor that a plan digest encodes."""
    name, _, rest = digest.partition("-")
    numbers = rest.split("-")
    actions: dict[str, Action] = {action: action for action in get_args(Action)}
    if name in actions and len(numbers) == 3 and all(re.fullmatch(r"[0-9]{1,9}", n) for n in numbers[:2]):
        return actions[name], int(numbers[0]), int(numbers[1])
    raise InvalidRequest(f"{digest!r} is not a valid plan ID. Use `--dry-run` to create a plan.")


def _domain_of(node: NodeStatus, policy: Policy) -> object:
    """Return a value that identifies the node's zone, machine or the node itself, as the policy requires."""
    if policy.domain == "machine":
        return node.machine or node.node
    return node.zone if policy.domain == "zone" else node.node


def _find_node(by_id: dict[int, NodeStatus], node: int) -> NodeStatus:
    """Return the status of the node with this ID, or raise `NotFound`."""
    if node not in by_id:
        raise NotFound(f"node {node}", "node", str(node))
    return by_id[node]


def _describe_safety(node: NodeStatus) -> str:
    """Return a sentence on how taking the node out of the cluster affects its data."""
    if node.live:
        return "Redundancy is not reduced: data is copied to other nodes before it is removed from this node."
    if node.last_copies:
        return f"Data will be LOST. This node has the only copy of some data ({', '.join(node.last_copies)})."
    return (
        "The node is offline. Its data will be rebuilt from other nodes, starting with the data most at risk."
    )


def _compute_digest(status: Status, action: Action, node: int, successor: int) -> str:
    """Return a plan ID made of the action, its nodes and a hash of the topology and policies."""
    topology = [
        (
            member.node,
            member.live,
            member.state,
            member.zone,
            [_summarize_disk(*disk) for disk in member.disks],
        )
        for member in status.nodes
    ]
    policies = sorted({volume.policy for volume in status.volumes})
    classes = [labeled for member in status.nodes for labeled in member.disk_classes]
    inputs = repr((status.cluster, topology, policies, *classes)).encode()
    return f"{action}-{node}-{successor}-{hashlib.sha256(inputs).hexdigest()[:10]}"


def _summarize_disk(disk: int, capacity: int, used: int, _state: str) -> tuple[int, int, int]:
    """Return the disk's ID, capacity and coarse fullness, as input to the plan digest."""
    return disk, capacity, used * FULLNESS_STEPS // max(capacity, 1)
