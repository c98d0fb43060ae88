"""Health checks for clusters that run several nodes on a machine.

They report data and voters that depend on one machine although the cluster could avoid it. A cluster with one
node per machine, or with only one machine, gets no findings from them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.safety import DataSafety, shared_machines
from blockstore.control.state.group_table import n_domains, topology_of
from blockstore.control.state.views import Views
from blockstore.errors import kind_words
from blockstore.formatting import format_ranges
from blockstore.ids import NodeId
from blockstore.placement.class_needs import policy_parts
from blockstore.placement.policy import Policy

VOLUME_ON_ONE_MACHINE = HealthCode("volume-on-one-machine", "volume", Concern.REDUNDANCY)
VOTERS_ON_ONE_MACHINE = HealthCode(
    "voters-on-one-machine",
    "machine",
    Concern.QUORUM,
    headline="The control plane would lose its quorum if machine {} failed.",
)
MACHINE_UNNAMED = HealthCode("machine-unnamed", "node", Concern.REDUNDANCY)

MACHINES_FOR_QUORUM = 3
"""With fewer machines, the voters cannot be spread so that a majority survives the failure of any one."""

VOLUME_COMMANDS = {"bucket": "bucket", "block": "block", "tree": "fs"}
"""The command group for each kind of volume."""


def check_volume_spread(views: Views, safety: DataSafety) -> Iterator[Finding]:
    """Yield a finding for each volume that one machine's failure would make unreadable, if that is avoidable.

    Volumes that lack fragments, or whose policy already separates machines, are left to other checks.
    """
    if not shared_machines(views):
        return
    topology = topology_of(views)
    n_machines = n_domains(topology, "machine")
    safer: dict[str, Policy | None] = {}
    for text in views.policies_in_use():
        parts = policy_parts(Policy.parse(text))
        counts = [n_domains(topology.of_class(part.disk_class), "machine") for part in parts]
        policy = _safer_policy(parts[0], counts[0])
        safer[text] = policy if policy is not None and policy.journal_policy().n <= counts[-1] else None
    for volume in views.volumes():
        if not safer[volume.policy] or volume.kind not in VOLUME_COMMANDS:
            continue
        tolerance = safety.tolerance_of_volume(volume.volume)
        if tolerance is not None and tolerance.is_whole and tolerance.machine_margin == 0:
            yield VOLUME_ON_ONE_MACHINE.finding(
                volume.name,
                severity="warning",
                what=f"{kind_words(volume.kind).capitalize()} {volume.name!r} would not survive the failure "
                f"of one machine, although the cluster has {n_machines} machines.",
                impact=f"Storage policy {volume.policy} has put too many fragments of some chunk on one "
                "machine.",
                recovery="Fragments that must be on different nodes are spread over machines as evenly as "
                "possible, but the policy of an existing volume never changes automatically.",
                action=f"If this persists, run `blockstore {VOLUME_COMMANDS[volume.kind]} set-policy "
                f"{volume.name} '{safer[volume.policy]}'`."
                + (" This replaces the volume's durability target." if volume.target else ""),
            )


def _safer_policy(policy: Policy, n_machines: int) -> Policy | None:
    """Return a policy that separates machines and fits the cluster, or None if there is none to suggest."""
    if policy.m == 0 or policy.domain == "machine":
        return None
    if n_machines >= policy.n:
        return policy.with_domain("machine")
    return Policy(1, 2, "machine", policy.disk_class) if n_machines >= MACHINES_FOR_QUORUM else None


def check_voter_spread(views: Views, voters: Collection[NodeId]) -> Iterator[Finding]:
    """Yield a finding for each machine with so many voters that the others are not a majority."""
    machines = views.machines()
    if len(machines) < MACHINES_FOR_QUORUM:
        return
    for name, nodes in machines.items():
        own_voters = [node for node in nodes if node in voters]
        if len(own_voters) > 1 and 2 * len(own_voters) >= len(voters):
            yield VOTERS_ON_ONE_MACHINE.finding(
                name,
                severity="warning",
                what=f"Machine {name} has {len(own_voters)} of the {len(voters)} control plane voters (nodes "
                f"{format_ranges(own_voters)}), although the cluster has {len(machines)} machines.",
                impact="If this machine fails, the control plane loses its quorum and the cluster becomes "
                "unavailable. No data is lost.",
                recovery="The leader moves votes to running nodes on other machines.",
                action="If this persists, start the nodes that are down with `blockstore node start`. "
                "Correct a wrong machine name with `blockstore node set-machine NODE NAME`.",
            )


def check_machine_names(views: Views) -> Iterator[Finding]:
    """Yield a finding for each host with several nodes of which some have no machine name."""
    hosts: dict[str, list[NodeId]] = {}
    unnamed = {node.node for node in views.nodes() if not node.machine}
    for node in views.nodes():
        if node.host_id:
            hosts.setdefault(node.host_id, []).append(node.node)
    if len(hosts) < 2:
        return
    for nodes in hosts.values():
        if len(nodes) > 1 and (to_name := sorted(unnamed.intersection(nodes))):
            yield MACHINE_UNNAMED.finding(
                to_name[0],
                severity="info",
                what=f"Nodes {format_ranges(nodes)} run on the same host, but do not all have a machine "
                "name.",
                impact="Unnamed nodes count as separate machines, so this host can hold several fragments of "
                "a chunk, and the number of machines that can fail may be overstated.",
                recovery="Existing nodes are never named automatically.",
                action=f"Run `blockstore node set-machine NODE NAME` with one name for each of these nodes: "
                f"{format_ranges(to_name)}.",
            )


def find_dead_machines(views: Views, running: Collection[NodeId]) -> dict[str, tuple[NodeId, ...]]:
    """Return the machines with several nodes that have all run before and are all down."""
    started = {node.node for node in views.nodes() if node.incarnation}
    return {
        name: nodes
        for name, nodes in views.machines().items()
        if len(nodes) > 1 and all(node in started and node not in running for node in nodes)
    }
