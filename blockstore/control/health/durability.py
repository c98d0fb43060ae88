"""The durability report for each storage policy and for each volume with a durability target.

The model (`placement/target.py`) describes the cluster as configured. The number of failures that the data
can survive now comes from the fragments that exist (`safety.py`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict

from blockstore.codec.files.control_record import VolumeRecord
from blockstore.codec.messages import Durability, FaultTolerance, Protection
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.health.safety import DataSafety
from blockstore.control.health.space_usage import assess_space
from blockstore.control.state.group_table import topology_of
from blockstore.control.state.views import Views
from blockstore.placement.assumptions import Assumptions
from blockstore.placement.durability import nines
from blockstore.placement.fault_tolerance import fault_tolerance_of, heal_without_largest
from blockstore.placement.fit import count_live_bytes
from blockstore.placement.groups import Group
from blockstore.placement.policy import Policy
from blockstore.placement.target import burst_loss, forecast
from blockstore.placement.topology import Topology


def assess_durability(views: Views, observed: ClusterObservation, assumptions: Assumptions) -> Durability:
    """Build the durability report, including whether losing the largest node can be healed."""
    topology, safety = topology_of(views), observed.safety(views)
    zones = Counter(node.zone for node in views.nodes())
    nodes_in_zone = max(zones.values(), default=1)
    by_policy: dict[str, list[VolumeRecord]] = {}
    for volume in views.volumes():
        by_policy.setdefault(volume.policy, []).append(volume)
    protections: list[Protection] = []
    for text, volumes in sorted(by_policy.items()):
        record = views.policy(text)
        groups = () if record is None else record.groups
        protections += _protections(text, volumes, groups, topology, safety, nodes_in_zone, assumptions)
    live = Topology(disk for disk in topology.disks if disk.node in observed.live)
    used = (usage for report in observed.reports.values() for usage in report.used_bytes)
    live_bytes = count_live_bytes(used, assess_space(views, observed))
    healing = heal_without_largest(live, live_bytes, [Policy.parse(text) for text in sorted(by_policy)])
    return Durability(
        tuple(protections), healing.is_possible, healing.sentence, tuple(asdict(assumptions).items())
    )


def _protections(
    text: str,
    volumes: list[VolumeRecord],
    groups: tuple[Group, ...],
    topology: Topology,
    safety: DataSafety,
    nodes_in_zone: int,
    assumptions: Assumptions,
) -> Iterator[Protection]:
    """Yield the report for a policy, then one for each of its volumes that has a durability target."""
    policy = Policy.parse(text)
    n_groups = len({frozenset(group) for group in groups})
    model = forecast(policy, topology, n_groups, assumptions)
    burst = burst_loss(policy, topology, n_groups)

    def protection(name: str, kind: str, target: int, now: FaultTolerance | None) -> Protection:
        if now is not None and safety.is_empty(now):  # no data yet: new chunks will have all fragments
            now = fault_tolerance_of(((group, policy.m) for group in groups), safety.locations)
        disks, nodes, zones = (0, 0, 0) if now is None else (now.disks, now.nodes, now.zones)
        return Protection(
            text, name, kind, target,
            nines(model.markov), nines(model.aligned), nines(model.markov_any), model.repair_days, burst,
            disks, nodes, zones, _largest_event(now, nodes_in_zone),
        )  # fmt: skip

    yield protection("", "", 0, safety.tolerance_of(volume.volume for volume in volumes))
    for volume in volumes:
        if volume.target:
            yield protection(volume.name, volume.kind, volume.target, safety.tolerance_of([volume.volume]))


def _largest_event(now: FaultTolerance | None, nodes_in_zone: int) -> str:
    """Describe the largest failure that the data survives. Single-node zones are described as nodes."""
    if now is None:
        return "unknown until a node serves the volume"
    if min(now.disks, now.nodes, now.zones) < 0:
        return "none: some data is currently unreadable"
    zone_margins = [("zone", now.zones)] if nodes_in_zone > 1 else []
    machine_margins = [("machine", now.machines)] if now.machines else []
    for domain, margin in (*zone_margins, *machine_margins, ("node", now.nodes), ("disk", now.disks)):
        if margin:
            return f"any {margin} {domain}{'' if margin == 1 else 's'}"
    return "none"
