"""The number of machines that can fail without losing data and without interrupting service.

The nodes of one machine fail together, so a margin in nodes says nothing about machines. Like the node
margins, these come from the fragments that exist (`safety.py`) and from the voters that are up. They are
exact for a cluster in a steady state, and lower bounds otherwise.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from blockstore.codec.messages import MachineMargins
from blockstore.control.health.checks import ClusterObservation
from blockstore.control.health.safety import DataSafety, shared_machines
from blockstore.control.state.views import Views
from blockstore.placement.class_needs import required_policies
from blockstore.placement.fault_tolerance import failures_survived


def has_machine_groups(views: Views) -> bool:
    """Return True if there are several machines, and some machine has several nodes.

    Otherwise, machines add nothing to a report about nodes.
    """
    return bool(shared_machines(views)) and len(views.machines()) > 1


def assess_machines(views: Views, observed: ClusterObservation, safety: DataSafety) -> MachineMargins | None:
    """Return the machine margins, or None if there is no data or its redundancy is unknown."""
    tolerance = safety.overall_tolerance()
    if tolerance is None or safety.is_empty(tolerance):
        return None
    margins = [tolerance.machine_margin]
    if observed.voters:
        margins.append(_quorum_margin(views, observed))
    for policy in required_policies(views.policies_in_use()):
        domains = safety.available_topology.of_class(policy.disk_class).domains(policy.domain).values()
        machines = [{views.machine_of(disk.node) for disk in disks} for disks in domains]
        margins.append(_write_margin(machines, policy.min_write))
    if observed.cut_since or observed.blocked_ports() or observed.unfit(views):
        margins.append(0)
    return MachineMargins(tolerance.machine_margin, min(margins))


def _quorum_margin(views: Views, observed: ClusterObservation) -> int:
    """Return how many machines can fail while a majority of the voters stays up."""
    machines = [views.machine_of(voter) if voter in observed.live else None for voter in observed.voters]
    return failures_survived(machines, (len(machines) - 1) // 2)


def _write_margin(domains: Sequence[Collection[str]], n_required: int) -> int:
    """Return how many machines can fail while `n_required` failure domains keep a disk.

    `domains` lists the machines of each failure domain.
    """
    spare = len(domains) - n_required
    if spare < 0:
        return -1
    sizes = sorted(map(len, domains))
    if sum(sizes) == len({machine for machines in domains for machine in machines}):
        return sum(sizes[: spare + 1]) - 1  # No machine is in two domains, so the smallest ones fail first.
    return failures_survived(map(min, domains), spare)  # A domain survives if one of its machines does.
