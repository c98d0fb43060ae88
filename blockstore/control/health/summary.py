"""The summary at the top of the cluster status: the state of the data, the worst finding and the next step.

An operator may read nothing else, so the summary includes muted checks and names the single most useful
action. The individual health checks give the details.

The nodes of one machine fail together, so a margin in nodes says nothing about machines. Like the node
margins, those in machines come from the fragments that exist (`safety.py`) and from the voters that are up.
They are exact for a cluster in a steady state, and lower bounds otherwise.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

import msgspec

from blockstore.codec.messages import MachineMargins
from blockstore.control.health.class_advice import find_lacking_class
from blockstore.control.health.findings import Concern, Finding
from blockstore.control.health.links import majority_survives
from blockstore.control.health.no_leader import RECOVERY_ADVICE
from blockstore.control.health.observation import (
    ClusterObservation,
    find_lost_volumes,
    repairs_of,
    volume_name,
)
from blockstore.control.health.outage import find_outage, format_ids, join_with_and
from blockstore.control.health.repair_obstacles import RepairObstacles
from blockstore.control.health.safety import DataSafety, shared_machines
from blockstore.control.state.views import Views
from blockstore.ids import VolumeId
from blockstore.placement.class_needs import add_disk_command, required_policies
from blockstore.placement.fault_tolerance import failures_survived

NAMES_MAX = 3
_DATA_CONCERNS = (Concern.REDUNDANCY, Concern.DISKS, Concern.NODES, Concern.READS, Concern.LOSS)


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


class FailureMargins(msgspec.Struct, frozen=True):
    """The number of further failures that the cluster tolerates, counted in `unit` (nodes or disks).

    `durability_margin` failures lose no data; it is None if there is no data or the margin is unknown.
    `availability_margin` failures interrupt neither reads nor writes.
    """

    unit: str
    durability_margin: int | None
    availability_margin: int
    is_fully_redundant: bool
    unknown: str  # names of the volumes whose redundancy is unknown, or ""
    lost: str  # names of the volumes with permanently lost data, or ""
    machines: MachineMargins | None = None
    has_machine_groups: bool = False  # the summary then counts machines
    unreadable: str = ""  # names of the volumes with data that cannot be read now

    @classmethod
    def of(cls, views: Views, observed: ClusterObservation, safety: DataSafety) -> FailureMargins:
        """Compute how many more failures the data survives, and how many it stays available for."""
        tolerance = safety.overall_tolerance()
        unit = "node" if len(views.nodes()) > 1 else "disk"
        unknown = format_volume_names(views, safety.unknown)
        lost = format_volume_names(views, safety.lost())
        if tolerance is None or safety.is_empty(tolerance):
            return cls(unit, None, 0, False, unknown, lost)
        kept = tolerance.nodes if unit == "node" else tolerance.disks
        served = min(kept, *safety.writable().values())
        if unit == "node" and observed.voters:
            n_voters = len(observed.voters)
            served = min(served, len(observed.voters & observed.live) - n_voters // 2 - 1)
            if observed.cut_since:
                served = min(served, majority_survives(observed.voters, observed.live, observed.cut_since))
        if observed.blocked_ports() or observed.unfit(views):
            served = min(served, 0)
        machines = assess_machines(views, observed, safety)
        has_groups, unreadable = has_machine_groups(views), format_volume_names(views, safety.unreadable())
        return cls(unit, kept, served, tolerance.is_whole, unknown, lost, machines, has_groups, unreadable)

    def describe_margin(self) -> str:
        """Return a sentence that says how many more failures the data survives."""
        if self.durability_margin == 0:
            return f"There is no redundancy: one {self.unit} failure can lose data."
        in_nodes = self._describe(self.unit, self.durability_margin or 0, self.availability_margin)
        if self.machines is None or not self.has_machine_groups:
            return in_nodes
        if self.machines.without_loss < 1:
            return f"{in_nodes} The failure of one machine can lose data."
        return self._describe("machine", self.machines.without_loss, self.machines.without_outage)

    def _describe(self, unit: str, kept: int, served: int) -> str:
        units = f"{'' if self.is_fully_redundant else 'more '}{unit}{'' if kept == 1 else 's'}"
        text = f"The data can survive the loss of {kept} {units}"
        if served >= kept:
            return f"{text}."
        if served > 0:
            return f"{text}, but losing more than {served} may interrupt service."
        return f"{text}, but the next failure may interrupt service."


def build_summary(
    views: Views,
    observed: ClusterObservation,
    outlook: FailureMargins,
    obstacles: RepairObstacles,
    findings: Sequence[Finding],
) -> str:
    """Return the summary: the state of the data, the worst finding, what to do, and the state of repair."""
    outage = find_outage(views, observed)
    lost = format_volume_names(views, find_lost_volumes(views, observed))
    if stopped := _describe_leader_loss(observed, lost or outlook.lost):
        if observed.needs_recovery():
            return _paragraph("The cluster is unavailable.", RECOVERY_ADVICE)
        if observed.address_advice:
            return _paragraph(stopped, observed.address_advice, "Otherwise, start the nodes that are down.")
        down = [node for node in outage.silent if node not in observed.waiting]
        return _paragraph(stopped, f"Start {format_ids('node', down)}." if down else "")
    is_repairing = not obstacles.blocked and any(repair.n_bytes for repair in repairs_of(observed))
    text = _describe_data(outlook, join_with_and(outage.phrases()), findings, is_repairing=is_repairing)
    if lost:
        says_no_more = {outlook.unknown, outlook.lost} - {""} == {lost} and not outage.has_failures
        text = _paragraph(f"All data in {lost} is lost.", "" if says_no_more else text)
    if obstacles.blocked:  # The remedy of an outage also unblocks the repair.
        repair = "" if outage.has_failures else _advise_on_blocked_repair(views, observed, obstacles)
    else:  # Unreadable chunks have no estimate.
        repair = (
            "" if outlook.lost or (outlook.durability_margin or 0) < 0 else _describe_repair_time(observed)
        )
    return _paragraph(text, describe_worst(findings), repair)


def describe_worst(findings: Iterable[Finding]) -> str:
    """Return the headline of the worst finding that has one, and likewise the remedy.

    A remedy always follows its own headline, so that it cannot be taken for that of another problem.
    """
    sentences, has_headline, has_remedy = list[str](), False, False
    for finding in sorted(findings, key=Finding.sort_key):
        remedy = "" if has_remedy else finding.remedy
        if remedy or not has_headline:
            sentences += (finding.headline, remedy)
            has_headline, has_remedy = has_headline or bool(finding.headline), has_remedy or bool(remedy)
    return _paragraph(*sentences)


def _describe_data(
    outlook: FailureMargins, out: str, findings: Sequence[Finding], *, is_repairing: bool
) -> str:
    """Describe the state of the data. `out` names the nodes and disks that are out of service."""
    margin = outlook.durability_margin
    outage = f"{out[0].upper()}{out[1:]}." if out else ""
    codes = [finding.code for finding in findings if finding.severity != "info"]
    has_problems = any(code.concern in _DATA_CONCERNS for code in codes)
    blocks_reads = any(code.blocks_reads for code in codes)
    if outlook.unknown:
        loss = outlook.lost and f"Some data in {outlook.lost} may be lost."
        return _paragraph(f"The redundancy of {outlook.unknown} is not known yet.", loss, outage)
    if margin is None:
        return f"There is no data yet. {outage}" if out else "There is no data yet, and every node is up."
    if margin < 0 and outlook.lost:
        rest = "" if out or blocks_reads else "The rest is readable."
        return _paragraph(f"Some data in {outlook.lost} is lost.", rest, outage)
    if margin < 0:
        where = outlook.unreadable and f" in {outlook.unreadable}"
        return _paragraph(
            f"Some data{where} cannot be read until the missing nodes or disks are back.", outage
        )
    if outlook.lost:  # The owner has not confirmed which of its chunks the damage affects.
        damage = f"Some data in {outlook.lost} may be lost, because a disk with its last copy is damaged."
        return _paragraph(damage, outage)
    if blocks_reads:
        state = _paragraph("Some data may be unavailable.", outage)
    elif margin == 0:
        state = f"All data is readable, but {out}." if out else "All data is readable."
    elif out and outlook.is_fully_redundant:
        state = f"All data is fully redundant, although {out}."
    elif out:
        state = f"All data is readable, but redundancy is reduced because {out}."
    elif has_problems and is_repairing and not outlook.is_fully_redundant:
        state = "All data is readable, and missing fragments are being rebuilt."
    elif has_problems:
        state = "All data is readable, but some health checks report problems."
    else:
        state = "All data is fully redundant."
    return f"{state} {outlook.describe_margin()}"


def _describe_leader_loss(observed: ClusterObservation, lost: str) -> str:
    """Describe the outage if there is no leader, or return "". Without one, all leases expire in seconds."""
    n_voters, n_up = len(observed.voters), len(observed.voters & observed.live)
    if observed.leader and (not n_voters or n_up > n_voters // 2):
        return ""
    data = f"Some data in {lost} may be lost, and" if lost else "No data is lost, but"
    if not n_voters or n_up > n_voters // 2:
        return f"{data} the cluster is unavailable until the control plane elects a leader."
    return (
        f"{data} the cluster is unavailable. The control plane has "
        f"{n_up} of its {n_voters} voters and needs {n_voters // 2 + 1} for a quorum."
    )


def _advise_on_blocked_repair(views: Views, observed: ClusterObservation, obstacles: RepairObstacles) -> str:
    if disk_class := find_lacking_class(views, observed.live, min(obstacles.blocked)):
        return f"Run `{add_disk_command(disk_class)}` so that repair can finish."
    unit = "node" if len(views.nodes()) > 1 else "disk"
    if obstacles.full_disks and not obstacles.shortages:
        disks = format_ids("disk", sorted(obstacles.full_disks)[:NAMES_MAX])
        return f"Add a {unit}, or free space on the full {disks}, so that repair can finish."
    return f"Add a {unit} so that repair can finish."


def _describe_repair_time(observed: ClusterObservation) -> str:
    """Return a sentence with the estimated remaining repair time, or "" if there is no estimate."""
    repairs = repairs_of(observed)
    n_bytes, rate = (
        sum(repair.n_bytes for repair in repairs),
        sum(repair.bytes_per_second for repair in repairs),
    )
    if not n_bytes or not rate:
        return ""
    seconds = n_bytes / rate
    about = f"{round(seconds / 60)} min" if seconds >= 90 else f"{max(1, round(seconds))} s"
    return f"Repair will finish in about {about}."


# --- formatting


def format_volume_names(views: Views, volumes: Collection[VolumeId]) -> str:
    """Format the first few volume names and the number of remaining ones. Return "" for no volumes."""
    if not volumes:
        return ""
    capitalized = (volume_name(views, volume) for volume in sorted(volumes)[:NAMES_MAX])
    labels = [name[0].lower() + name[1:] for name in capitalized]
    more = [f"{len(volumes) - NAMES_MAX} more"] if len(volumes) > NAMES_MAX else []
    return join_with_and(labels + more)


def _paragraph(*sentences: str) -> str:
    """Join the non-empty sentences with spaces."""
    return " ".join(filter(None, sentences))
