"""Planning of rolling upgrades: which machine or node to upgrade next, or what blocks the upgrade.

Machines are upgraded one at a time while the cluster stays online. All nodes of a machine restart together,
so they must be safe to stop together. The control plane's leader goes last, because otherwise the control
plane would pause for two elections.

Three kinds of nodes share a machine and still go one at a time, with a warning. Owners count no fragments by
machine for unnamed nodes. With fewer than three machines,
one of them can never stop without an outage. And a storage policy may need some of a machine's nodes for
writes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from blockstore.admin.machine_groups import MachineGroup, all_machines
from blockstore.admin.stop_check import describe_stop_warning
from blockstore.codec.feature_level import LEVEL, RELEASE_MIN
from blockstore.codec.messages import NodeStatus, Status
from blockstore.control.health.checks.shared_machines import MACHINES_FOR_QUORUM
from blockstore.formatting import format_nodes
from blockstore.version import RELEASE, parse_release


@dataclass(frozen=True, slots=True)
class UpgradePlan:
    """The progress of a rolling upgrade and its next step."""

    release: str  # The release that all nodes should run.
    old: tuple[int, ...]  # The nodes with an older release or a lower feature level.
    next: int  # The node to upgrade next, or 0 if the upgrade is finished or blocked.
    obstacles: tuple[str, ...]  # What blocks the upgrade. Each message includes a remedy.
    level: int = LEVEL  # The feature level that all nodes should support.
    next_nodes: tuple[int, ...] = ()  # All nodes that may restart together in the next step, with `next`.
    next_machine: str = ""  # Their machine, if they are all of its nodes.
    warnings: tuple[str, ...] = ()  # What the operator must observe in the next step.


@dataclass(frozen=True, slots=True)
class _Step:
    """Nodes that restart together."""

    nodes: tuple[int, ...]
    machine: str  # Empty unless these are all nodes of a named machine.
    neighbors: tuple[int, ...]  # All nodes known to be on their machine, including `nodes`.
    may_stop: bool
    why_not_stop: str
    stop_warning: str = ""


def plan_upgrade(
    status: Status,
    releases: Mapping[int, str],
    own_release: str = RELEASE,
    levels: Mapping[int, int] | None = None,
    hosts: Mapping[int, str] | None = None,
) -> UpgradePlan:
    """Compare the nodes with each other and with this client, and choose the next nodes to upgrade.

    Args:
        status: The status of the cluster.
        releases: The release of each node that responded.
        own_release: The release of this client.
        levels: The feature level of each node that responded. Builds of one release can differ in level.
        hosts: The `host_id` of each node, which shows whether unnamed nodes share a machine.
    """
    levels = levels or {}
    newest = max((own_release, *releases.values()), key=parse_release)
    level = max((LEVEL, *levels.values()))
    old = [
        node
        for node in status.nodes
        if releases.get(node.node, newest) != newest or levels.get(node.node, level) < level
    ]
    unreachable = [node for node in status.nodes if node.node not in releases]
    obstacles = [text for machine in all_machines(status) for text in _describe_outage(machine, releases)]
    old_ids = tuple(node.node for node in old)
    steps = _list_steps(status, old_ids, hosts or {})
    ready = [step for step in steps if step.may_stop]
    if not ready:
        obstacles += map(_describe_unsafe, steps)
    if not old and not unreachable and status.level is not None and status.level < level:
        obstacles.append(
            f"All nodes are upgraded, but the cluster has not yet moved from feature level {status.level} "
            f"to {level}. Check again shortly. If the level does not change, run `blockstore cluster "
            "status`."
        )
    if obstacles or not ready:
        return UpgradePlan(newest, old_ids, 0, tuple(obstacles), level)
    step = min(
        ready,
        key=lambda step: (status.leader in step.neighbors, step.neighbors, status.leader in step.nodes),
    )
    next_node = next(node for node in step.nodes if node in old_ids)
    return UpgradePlan(newest, old_ids, next_node, (), level, step.nodes, step.machine, _warn(step))


def _list_steps(status: Status, old: Sequence[int], hosts: Mapping[int, str]) -> list[_Step]:
    """Return the restarts that remain: one for each machine where possible, and otherwise for each node."""
    machines = all_machines(status)
    verdicts = {machine.name: machine for machine in status.machines if not machine.stops_only_writes}
    steps: list[_Step] = []
    for machine in machines:
        if not (outdated := [node for node in machine.nodes if node.node in old]):
            continue
        verdict = verdicts.get(machine.name) if len(machine.nodes) > 1 else None
        if verdict is not None and (verdict.may_stop or len(machines) >= MACHINES_FOR_QUORUM):
            steps.append(
                _Step(machine.ids, machine.name, machine.ids, verdict.may_stop, verdict.why_not_stop)
            )
            continue
        neighbors = _find_neighbors(status, machine, hosts)
        name = machine.name if len(neighbors) == 1 else ""
        steps += (
            _Step((node.node,), name, neighbors, node.may_stop, node.why_not_stop, node.stop_warning)
            for node in outdated
        )
    return steps


def _find_neighbors(status: Status, machine: MachineGroup, hosts: Mapping[int, str]) -> tuple[int, ...]:
    """Return the nodes of a machine, and those on the same host unless both have machine names."""
    own_hosts = {hosts.get(node, "") for node in machine.ids} - {""}
    return tuple(
        node.node
        for node in status.nodes
        if node.node in machine.ids
        or (hosts.get(node.node) in own_hosts and not (machine.name and node.machine))
    )


def _warn(step: _Step) -> tuple[str, ...]:
    """Return warnings if the step interrupts writes, or leaves other nodes of the same machine running."""
    outage = (describe_stop_warning(step.nodes[0], step.stop_warning),) if step.stop_warning else ()
    if step.neighbors == step.nodes:
        return outage
    return (
        *outage,
        f"One machine runs {format_nodes(step.neighbors)}, and stopping them together may interrupt "
        f"service. Restart only {format_nodes(step.nodes)}, not all units that match `blockstore-node*`.",
    )


def _describe_unsafe(step: _Step) -> str:
    """Return a message that says why the step's nodes must keep running and what to do about it."""
    reason = f"cannot be stopped safely now: {step.why_not_stop}. Check again when this is resolved"
    if len(step.nodes) == 1:
        return f"Node {step.nodes[0]} {reason}."
    return (
        f"Machine {step.machine} {reason}, or restart its nodes one at a time, each when `blockstore node "
        "may-stop` allows it."
    )


def _describe_outage(machine: MachineGroup, releases: Mapping[int, str]) -> list[str]:
    """Return a message for each unreachable node of the machine, or one for all if none responds."""
    unreachable = [node for node in machine.nodes if node.node not in releases]
    if 1 < len(unreachable) == len(machine.nodes) and all(node.incarnation for node in unreachable):
        return [
            f"Machine {machine.name} ({format_nodes(machine.ids)}) does not respond. Start its nodes with "
            f"release {RELEASE_MIN} or later, or remove them."
        ]
    return [_describe_unreachable(node) for node in unreachable]


def _describe_unreachable(node: NodeStatus) -> str:
    """Return a message that says why the node is unreachable and what to do about it."""
    subject = f"Node {node.node} ({node.address.removeprefix('tcp://')})"
    if not node.incarnation:
        return (
            f"{subject} has never been started. Start it, or remove it with `blockstore node remove "
            f"{node.node}`."
        )
    return f"{subject} does not respond. Start it with release {RELEASE_MIN} or later, or remove it."
