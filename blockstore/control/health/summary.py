"""The summary at the top of the cluster status: durability, availability and the next step.

An operator may read nothing else, so the summary includes muted checks and names the single most useful
action. The individual health checks give the details.

The nodes of one machine fail together, so a margin in nodes says nothing about machines. Like the node
margins, those in machines come from the fragments that exist (`safety.py`) and from the voters that are up.
They are exact for a cluster in a steady state, and lower bounds otherwise.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from blockstore.codec.messages import Fact, MachineMargins
from blockstore.control.health.checks.cluster import (
    ClusterObservation,
    find_lost_volumes,
    repairs_of,
    report_of,
    suspect_disks,
    volume_name,
)
from blockstore.control.health.checks.disks import is_near_reserve, missing_disks
from blockstore.control.health.checks.shared_machines import find_dead_machines
from blockstore.control.health.class_advice import find_lacking_class
from blockstore.control.health.impairments import CAUSES, evicted_nodes
from blockstore.control.health.links import majority_survives
from blockstore.control.health.no_leader import RECOVERY_ADVICE
from blockstore.control.health.safety import DataSafety, shared_machines
from blockstore.control.state.views import Views
from blockstore.ids import NodeId, VolumeId
from blockstore.placement.class_needs import add_disk_command, required_policies
from blockstore.placement.fault_tolerance import failures_survived

NAMES_MAX = 3
SEVERITIES = {"info": 0, "warning": 1, "danger": 2}

_NON_DATA_CHECKS = {
    "class-full": ("Disk class {} is full, so writes may fail.", "Add disks to it or delete data."),
    "class-nearly-full": ("Disk class {} is nearly full.", "Add disks to it or delete data."),
    "disk-full": ("Disk {} is full, so writes may fail.", "Add disks or delete data."),
    "disk-nearly-full": ("Disk {} is nearly full.", "Add disks or delete data."),
    "quota-near": ("The quota of {} is nearly or fully used.", "Delete data or raise the quota."),
    "disk-slow": ("Disk {} is slow.", "Check the disk."),
    "clock-wrong": ("The clock of node {} is wrong.", "Synchronize it."),
    "no-voter-to-spare": ("The control plane would lose its quorum if another voter failed.", ""),
    "voters-on-one-machine": ("The control plane would lose its quorum if machine {} failed.", ""),
    "node-impaired": (
        "Node {} sends heartbeats, but may be unable to serve.",
        "Check its disks and network.",
    ),
    "link-cut": ("Nodes {} cannot reach each other.", "Check the network between them."),
    "port-unreachable": ("The data port of node {} is unreachable.", "Check the firewall."),
    "node-leaving": ("Node {} is being drained.", ""),
    "disk-leaving": ("Disk {} is being removed.", ""),
}
"""The problem text and advice for health checks that do not affect the redundancy of stored data."""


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


@dataclass(frozen=True, slots=True)
class FailureMargins:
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

    @classmethod
    def of(cls, views: Views, observed: ClusterObservation, safety: DataSafety) -> FailureMargins:
        """Compute how many more failures the data survives, and how many it stays available for."""
        tolerance = safety.overall_tolerance()
        unit = "node" if len(views.nodes()) > 1 else "disk"
        unknown = format_volume_names(views, safety.unknown)
        if tolerance is None or safety.is_empty(tolerance):
            return cls(unit, None, 0, False, unknown, "")
        kept = tolerance.nodes if unit == "node" else tolerance.disks
        served = min(kept, *safety.writable().values())
        if unit == "node" and observed.voters:
            n_voters = len(observed.voters)
            served = min(served, len(observed.voters & observed.live) - n_voters // 2 - 1)
            if observed.cut_since:
                served = min(served, majority_survives(observed.voters, observed.live, observed.cut_since))
        if observed.blocked_ports() or observed.unfit(views):
            served = min(served, 0)
        lost, machines = format_volume_names(views, safety.lost()), assess_machines(views, observed, safety)
        return cls(unit, kept, served, tolerance.is_whole, unknown, lost, machines, has_machine_groups(views))

    def describe_margin(self) -> str:
        """Return a sentence that says how many more failures the data survives."""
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
    views: Views, observed: ClusterObservation, outlook: FailureMargins, facts: Sequence[Fact]
) -> str:
    """Return the summary: the state of the data, what is down, what to do, and how long repair will take."""
    outage = _find_outage(views, observed)
    if stopped := _describe_leader_loss(observed):
        if observed.needs_recovery():
            return _paragraph("The cluster is unavailable.", RECOVERY_ADVICE)
        if observed.address_advice:
            return _paragraph(stopped, observed.address_advice, "Otherwise, start the nodes that are down.")
        down = [node for node in outage.silent if node not in observed.waiting]
        return _paragraph(stopped, f"Start {_format_ids('node', down)}." if down else "")
    remedy = _remedy(views, observed, outage, outlook)
    beside = [fact for fact in facts if fact.code in _NON_DATA_CHECKS]
    has_problems = any(SEVERITIES[fact.severity] for fact in facts if fact.code not in _NON_DATA_CHECKS)
    is_repairing = any(repair.n_bytes and repair.stuck < repair.fragments for repair in repairs_of(observed))
    text = _describe_data(outlook, _join_with_and(outage.phrases()), has_problems, is_repairing)
    if lost := format_volume_names(views, find_lost_volumes(views, observed)):
        says_no_more = lost == (outlook.unknown or outlook.lost) and not outage.has_failures
        text = _paragraph(f"All data in {lost} is lost.", "" if says_no_more else text)
    if outlook.lost and any(fact.code == "fragments-damaged" for fact in facts):
        text = _paragraph(text, "If files were deleted, copy the data out before any restart.")
    for code in ("archive-damaged", "archive-missing", "writes-lost", "volume-waiting", "volume-damaged"):
        if first := next((fact for fact in facts if fact.code == code), None):
            text = _paragraph(first.what, text)
    if beside and not outage.has_failures:
        problem, remedy = _NON_DATA_CHECKS[beside[0].code]
        problem = problem.format(_subject(beside[0]))
        if beside[0].code == "disk-nearly-full":
            problem = _describe_exhausted_disk(views, observed, beside) or problem
        text = _paragraph(text, problem)
    return _paragraph(text, remedy, _describe_repair_time(observed))


def _describe_exhausted_disk(views: Views, observed: ClusterObservation, facts: Sequence[Fact]) -> str:
    """Return a sentence about the first reported disk that may already refuse writes, or ""."""
    reported = {fact.subject for fact in facts if fact.code in ("disk-full", "disk-nearly-full")}
    for node in sorted(observed.live):
        for disk, used in report_of(observed, node).used_bytes:
            if str(disk) in reported and (record := views.disk(disk)) and is_near_reserve(record, used):
                return f"Disk {disk} has almost no usable space left, so writes may already fail."
    return ""


def _subject(fact: Fact) -> str:
    """Return a finding's subject for use in a sentence, writing a link as "1 and 2"."""
    return fact.subject.replace("-", " and ") if fact.code == "link-cut" else fact.subject


def _describe_data(outlook: FailureMargins, out: str, has_problems: bool, is_repairing: bool) -> str:
    """Describe the state of the data.

    `has_problems` is True if a health check concerns the data, and `is_repairing` if a repair is in progress.
    """
    margin, unit = outlook.durability_margin, outlook.unit
    outage = f"{out[0].upper()}{out[1:]}." if out else ""
    if outlook.unknown:
        return _paragraph(f"The redundancy of {outlook.unknown} is not known yet.", outage)
    if margin is None:
        return f"There is no data yet. {outage}" if out else "There is no data yet, and every node is up."
    if margin < 0 and outlook.lost:
        return _paragraph(f"Some data in {outlook.lost} is lost. The rest is readable.", outage)
    if margin < 0:
        return _paragraph("Some data cannot be read until the missing nodes or disks are back.", outage)
    if outlook.lost:  # The owner has not confirmed which of its chunks the damage affects.
        damage = f"Some data in {outlook.lost} may be lost, because a disk with its last copy is damaged."
        return _paragraph(damage, outage)
    if margin == 0:
        readable = f"All data is readable, but {out}." if out else "All data is readable."
        return f"{readable} There is no redundancy: one {unit} failure can lose data."
    if out and outlook.is_fully_redundant:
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


def _describe_leader_loss(observed: ClusterObservation) -> str:
    """Describe the outage if there is no leader, or return "". Without one, all leases expire in seconds."""
    n_voters, n_up = len(observed.voters), len(observed.voters & observed.live)
    if observed.leader and (not n_voters or n_up > n_voters // 2):
        return ""
    if not n_voters or n_up > n_voters // 2:
        return "No data is lost, but the cluster is unavailable until the control plane elects a leader."
    return (
        "No data is lost, but the cluster is unavailable. The control plane has "
        f"{n_up} of its {n_voters} voters and needs {n_voters // 2 + 1} for a quorum."
    )


# --- outages and remedies


@dataclass(frozen=True, slots=True)
class _Outage:
    silent: tuple[int, ...]  # nodes that are down
    unused: tuple[int, ...]  # nodes that never started
    disks: tuple[int, ...]
    missing: tuple[int, ...]  # the disks among `disks` that are missing
    machines: tuple[str, ...]  # machines with several nodes, all of which are down
    single: tuple[int, ...]  # the nodes in `silent` that are on none of these machines
    evicted: tuple[int, ...]  # live nodes that cannot serve

    def name_silent(self) -> str:
        """Name the machines and the further nodes that are down."""
        groups = (("machine", self.machines), ("node", self.single))
        return " and ".join(_format_ids(noun, members) for noun, members in groups if members)

    @property
    def has_failures(self) -> bool:
        """Whether any node is down, evicted or was never started, or any disk is failing."""
        return bool(self.silent or self.unused or self.disks or self.evicted)

    def phrases(self) -> list[str]:
        """Return one phrase each for nodes that are down, nodes never started and failing disks."""
        phrases = [f"{self.name_silent()} {_is((*self.machines, *self.single))} down"] if self.silent else []
        phrases += [f"{_format_ids('node', self.unused)} never started"] if self.unused else []
        phrases += (
            [f"{_format_ids('node', self.evicted)} {_is(self.evicted)} evicted"] if self.evicted else []
        )
        failing = [disk for disk in self.disks if disk not in self.missing]
        for disks, state in ((self.missing, "missing"), (failing, "failing")):
            phrases += [f"{_format_ids('disk', disks)} {_is(disks)} {state}"] if disks else []
        return phrases


def _find_outage(views: Views, observed: ClusterObservation) -> _Outage:
    """Collect the nodes that are down or were never started, and the suspect disks."""
    offline = [node for node in views.nodes() if node.node not in observed.live]
    machines = find_dead_machines(views, observed.live.union(observed.waiting))
    return _Outage(
        tuple(node.node for node in offline if node.incarnation),
        tuple(node.node for node in offline if not node.incarnation),
        tuple(sorted(suspect_disks(observed))),
        tuple(sorted(suspect_disks(observed) & missing_disks(views))),
        tuple(sorted(machines)),
        tuple(node.node for node in offline if node.incarnation and node.machine not in machines),
        tuple(sorted(observed.live.intersection(evicted_nodes(views)))),
    )


def _remedy(views: Views, observed: ClusterObservation, out: _Outage, outlook: FailureMargins) -> str:
    """Return the most useful action for the outage, or "" if the cluster recovers by itself."""
    if out.silent:
        is_spared = outlook.is_fully_redundant and not out.unused and not out.disks
        return f"{'Restart or remove' if is_spared else 'Restart'} {out.name_silent()}."
    if out.missing:
        return f"Mount or remove {_format_ids('disk', out.missing)}."
    if out.disks:
        return f"Check {_format_ids('disk', out.disks)}."
    if out.evicted:
        first = NodeId(out.evicted[0])
        return f"Check node {first}: {CAUSES[evicted_nodes(views)[first]]}."
    if out.unused:
        return f"Start or remove {_format_ids('node', out.unused)}."
    stuck = next((repair for repair in repairs_of(observed) if repair.stuck), None)
    if stuck is None:
        return ""
    if disk_class := find_lacking_class(views, observed.live, stuck.volume):
        return f"Run `{add_disk_command(disk_class)}` so that repair can finish."
    return "Add a node so that repair can finish."


def _describe_repair_time(observed: ClusterObservation) -> str:
    """Return a sentence with the estimated remaining repair time, or "" if there is no estimate."""
    repairs = repairs_of(observed)
    n_bytes, rate = (
        sum(repair.n_bytes for repair in repairs),
        sum(repair.bytes_per_second for repair in repairs),
    )
    if not n_bytes or not rate or any(repair.stuck for repair in repairs):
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
    return _join_with_and(labels + more)


def _join_with_and(words: Sequence[str]) -> str:
    *first, last = words or [""]
    return f"{', '.join(first)} and {last}" if first else last


def _format_ids(noun: str, ids: Iterable[int | str]) -> str:
    """Format IDs after a singular or plural noun, such as "nodes 1, 2 and 3"."""
    numbers = [str(number) for number in ids]
    return f"{noun}{'' if len(numbers) == 1 else 's'} {_join_with_and(numbers)}"


def _is(ids: Sequence[int | str]) -> str:
    """Return "is" for exactly one ID and "are" otherwise."""
    return "is" if len(ids) == 1 else "are"


def _paragraph(*sentences: str) -> str:
    """Join the non-empty sentences with spaces."""
    return " ".join(filter(None, sentences))
