"""Health checks for failing disks, missing fragments, and storage policies that are not met."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import lru_cache

from blockstore.codec.messages import FaultTolerance, RepairFacts
from blockstore.control.health.checks.disks import advise_on_suspect_disk
from blockstore.control.health.checks.shared_machines import VOLUME_COMMANDS
from blockstore.control.health.class_advice import advise_on_class, find_lacking_class
from blockstore.control.health.findings import Concern, Finding, HealthCode, severity_at
from blockstore.control.health.observation import (
    ClusterObservation,
    repairs_of,
    report_of,
    volume_name,
    volume_subject,
)
from blockstore.control.health.outage import Outage, format_ids
from blockstore.control.health.repair_obstacles import RepairObstacles
from blockstore.control.health.safety import DataSafety
from blockstore.control.state.class_guard import has_classes
from blockstore.control.state.group_table import fits_zones, n_domains, topology_of
from blockstore.control.state.views import Views
from blockstore.errors import kind_words
from blockstore.formatting import format_count
from blockstore.ids import DiskId, MiB, VolumeId
from blockstore.placement.class_needs import describe_domains, policy_parts
from blockstore.placement.policy import Policy
from blockstore.placement.topology import Topology

DISK_SUSPECT = HealthCode("disk-suspect", "disk", Concern.DISKS, headline="")
FRAGMENTS_DAMAGED = HealthCode("fragments-damaged", "disk", Concern.REDUNDANCY, remedy="Check the disk.")
UNDER_PROTECTED = HealthCode("under-protected", "volume", Concern.REDUNDANCY, headline="", remedy="")
FRAGMENTS_DIFFER = HealthCode(
    "fragments-differ",
    "volume",
    Concern.REDUNDANCY,
    headline="Some data in {!r} has inconsistent fragments, and may not survive any failure.",
    remedy="Rewrite the volume with `set-policy`.",
)
KEPT_ONCE = HealthCode("kept-once", "policy", Concern.REDUNDANCY)
ZONES_UNUSED = HealthCode("zones-unused", "volume", Concern.REDUNDANCY)
TOO_FEW_TO_WRITE = HealthCode("too-few-to-write", "policy", Concern.WRITES)
NOT_AS_POLICY = HealthCode("not-as-policy", "volume", Concern.REDUNDANCY)

ADD_CAPACITY_ADVICE = "Bring the missing nodes or disks back, or add a node with `blockstore cluster join`."


ADD_SPACE_ADVICE = (
    "If disks are full, delete data or run `blockstore node add-disk`. Otherwise, bring the missing nodes or "
    "disks back, or add a node with `blockstore cluster join`."
)


_parse_policy = lru_cache(maxsize=256)(Policy.parse)


def check_suspect_disks(views: Views, outage: Outage, margin: int | None) -> Iterator[Finding]:
    """Yield a finding for each disk that returned an I/O error and is not missing."""
    failing = [DiskId(disk) for disk in outage.disks if disk not in outage.missing]
    code = replace(DISK_SUSPECT, remedy=f"Check {format_ids('disk', failing)}.")
    for disk in failing:
        yield code.finding(
            disk,
            severity=severity_at(margin),
            what=f"Disk {disk} returned an I/O error.",
            impact="The fragments on this disk are treated as missing." + describe_margin(margin),
            recovery="The failed write is not retried on this disk. New chunks avoid the disk until its node "
            "restarts.",
            action=advise_on_suspect_disk(views, disk),
        )


def check_damaged_disks(
    damaged: Mapping[DiskId, int], margin: int | None, obstacle: str
) -> Iterator[Finding]:
    """Yield a finding for each disk with damaged fragments. `obstacle` may prevent their repair."""
    recovery = "If enough fragments of a chunk are intact, reads use them and the damaged ones are rebuilt."
    for disk, n_fragments in sorted(item for item in damaged.items() if item[1]):
        yield FRAGMENTS_DAMAGED.finding(
            disk,
            severity=severity_at(margin),
            what=f"Disk {disk} has {n_fragments} damaged fragment{'' if n_fragments == 1 else 's'}.",
            impact="Damaged data is never returned. The affected chunks have reduced redundancy."
            + describe_margin(margin),
            recovery=f"{recovery} {obstacle}".rstrip(),
            action="Check the health of the disk, because more damage often follows.",
        )


def describe_margin(margin: int | None) -> str:
    """Return a sentence on how many more failures the data survives, or "" if unknown."""
    if margin is None:
        return ""
    if margin < 0:
        return " Some chunks have too few fragments left to be read."
    return f" The data can survive {margin or 'no'} more failure{'' if margin == 1 else 's'}."


def _survives(views: Views, safety: DataSafety, volume: VolumeId) -> int | None:
    """Return how many failure domains of its policy the volume can lose, or None if unknown."""
    record = views.volume(volume)
    tolerance = safety.tolerance_of_volume(volume)
    if record is None or tolerance is None:  # an owner may report a just-deleted volume
        return None
    return _margin(tolerance, _parse_policy(record.policy))


def _margin(tolerance: FaultTolerance, policy: Policy) -> int:
    """Return the tolerance in the failure domain of the policy."""
    if policy.domain == "node":
        return tolerance.nodes
    if policy.domain == "machine":
        return tolerance.machine_margin
    return tolerance.disks if policy.domain == "disk" else tolerance.zones


def check_redundancy(
    views: Views, observed: ClusterObservation, safety: DataSafety, obstacles: RepairObstacles
) -> Iterable[Finding]:
    """Yield a health finding for each volume with chunks that lack fragments, the worst first."""
    repairs = {facts.volume: facts for facts in repairs_of(observed)}
    degraded: list[tuple[VolumeId, int, int]] = []
    for node in sorted(observed.live):
        for volume, n_chunks, spare in report_of(observed, node).under_protected:
            if n_chunks:
                current = _survives(views, safety, volume)  # the owner may not know of the latest failures
                spare = spare if current is None else min(spare, current)
                degraded.append((volume, n_chunks, spare))
    for volume, n_chunks, spare in sorted(degraded, key=lambda entry: entry[2]):
        record = views.volume(volume)
        shortage = "" if record is None else obstacles.shortages.get(record.policy, "")
        progress, advice = _describe_repair(repairs.get(volume), shortage)
        if volume in obstacles.blocked:
            disk_class = find_lacking_class(views, observed.live, volume)
            advice = advise_on_class(disk_class) if disk_class else advice or ADD_SPACE_ADVICE
        elif obstacles.blocked:
            advice = "Repair is blocked for other volumes. Follow the advice for those."
        tolerance = safety.tolerance_of_volume(volume)
        if tolerance is not None and tolerance.is_lost:
            if volume not in repairs:
                continue  # Nothing can be repaired, and `data-lost` reports the chunks.
            advice = advice or "Some of these chunks may be beyond repair. Follow the advice for `data-lost`."
        risk = (
            f"The affected data can survive {max(spare, 0) or 'no'} more failure{'' if spare == 1 else 's'}."
        )
        if tolerance is not None and tolerance.disks < 0:
            risk = "Some chunks have too few fragments left to be read."
            if not tolerance.is_lost:
                waiting = "Those chunks cannot be repaired until enough of their fragments are back."
                progress = f"{waiting} {shortage}".rstrip()
                advice = "Bring the missing nodes or disks back. Do not remove or replace them."
        yield UNDER_PROTECTED.finding(
            volume_subject(views, volume),
            severity=severity_at(spare),
            what=f"{volume_name(views, volume)} has {n_chunks} chunk{'' if n_chunks == 1 else 's'} with "
            "fewer fragments than its storage policy requires.",
            impact=risk,
            recovery=progress,
            action=advice,
        )


def _describe_repair(facts: RepairFacts | None, shortage: str) -> tuple[str, str | None]:
    """Return the repair progress of a volume and advice. `shortage` says why repair is blocked, if it is."""
    if facts is None or not facts.fragments:
        return (
            (shortage, ADD_CAPACITY_ADVICE)
            if shortage
            else ("The affected chunks are sealed (closed to further writes) and then repaired.", None)
        )
    if facts.stuck >= facts.fragments or (shortage and not facts.bytes_per_second):
        return (
            f"Repair is blocked for {facts.fragments:,} fragment{'' if facts.fragments == 1 else 's'} "
            f"({facts.n_bytes / MiB:,.0f} MiB). "
            + (shortage or "No disk with free space is available in a separate failure domain."),
            ADD_CAPACITY_ADVICE if shortage else ADD_SPACE_ADVICE,
        )
    progress = (
        f"Repair is rebuilding {facts.fragments:,} fragment{'' if facts.fragments == 1 else 's'} "
        f"({facts.n_bytes / MiB:,.0f} MiB) at {facts.bytes_per_second / MiB:,.0f} MiB/s."
    )
    if shortage:
        return f"{progress} {shortage}", ADD_CAPACITY_ADVICE
    if not facts.stuck:
        return progress, None
    return (
        (
            f"{progress} For {facts.stuck:,} of them, no disk with free space is available in a separate "
            "failure domain."
        ),
        ADD_CAPACITY_ADVICE,
    )


def check_consistency(views: Views, observed: ClusterObservation) -> Iterator[Finding]:
    """Yield a finding for each volume with chunks in which the parity check cannot identify the fault."""
    for node in sorted(observed.live):
        for volume, n_chunks in report_of(observed, node).inconsistent:
            if (record := views.volume(volume)) is not None and record.owner == node:
                yield FRAGMENTS_DIFFER.finding(
                    record.name,
                    severity="warning",
                    what=f"{volume_name(views, volume)} has {format_count(n_chunks, 'chunk')} whose "
                    "fragments have valid checksums but disagree.",
                    impact="The data in these chunks may not survive the loss of a disk.",
                    recovery="The faulty fragment cannot be identified, so the cluster cannot repair it.",
                    action="While all disks are online, flatten the volume's clones and run `set-policy` "
                    "with another scheme, which rewrites the data. If reads fail, restore it from a backup.",
                )


def check_single_copy(views: Views, parity: Callable[[str], int]) -> Iterable[Finding]:
    """Yield a health finding for each storage policy in use that has no redundancy."""
    for text in views.policies_in_use():
        if parity(text) == 0:
            yield KEPT_ONCE.finding(
                text,
                severity="info",
                what=f"Storage policy {text} keeps only one copy of the data.",
                impact="If a disk fails, the data on it is lost.",
                recovery="The cluster makes no additional copies, so it cannot repair damage to this data.",
                action="Use a redundant storage policy for data that must survive a disk failure.",
            )


def check_writable(views: Views, safety: DataSafety) -> Iterable[Finding]:
    """Yield a health finding for each policy with too few failure domains up for writes."""
    for text, spare in safety.writable().items():
        if spare < 0:
            policy = Policy.parse(text)
            n_up = policy.min_write + spare
            needed = describe_domains(policy, policy.min_write, has_classes=has_classes(views))
            is_total = policy.is_replicated and not policy.disk_class
            journals = ", or whose journal has it" if is_total and has_classes(views) else ""
            tolerance = safety.overall_tolerance()
            is_readable = tolerance is not None and tolerance.disks >= 0 and not tolerance.is_lost
            reads = " Existing data can still be read." if is_readable else ""
            yield TOO_FEW_TO_WRITE.finding(
                text,
                severity="danger",
                what=f"Storage policy {text} needs at least {needed} for writes, but "
                f"only {n_up} {'is' if n_up == 1 else 'are'} up.",
                impact=("All writes fail" if is_total else "Writes of objects over 128 KiB fail")
                + f" in volumes with this policy{journals}.{reads}",
                recovery="Writes resume as soon as enough nodes or disks are back.",
                action=advise_on_class(policy.disk_class) if policy.disk_class else ADD_CAPACITY_ADVICE,
            )


def check_policy_compliance(views: Views, safety: DataSafety) -> Iterable[Finding]:
    """Yield a health finding for each volume that has all its data but less tolerance than its policy."""
    for volume in views.volumes():
        tolerance, policy = safety.tolerance_of_volume(volume.volume), _parse_policy(volume.policy)
        if tolerance is None or tolerance.is_lost:
            continue
        survives = _margin(tolerance, policy)
        if tolerance.is_whole and survives < policy.m:
            yield NOT_AS_POLICY.finding(
                volume.name,
                severity="warning",
                what=f"{volume_name(views, volume.volume)} should survive the loss of {policy.m} "
                f"{policy.domain}{'' if policy.m == 1 else 's'}, but some of its data can survive the loss "
                f"of {survives or 'none'}.",
                impact="That data was written under a different storage policy or with different failure "
                "domains.",
                recovery="The data is migrated in the background, except for chunks shared with clones.",
                action="If this persists, make the volume's clones independent with `blockstore bucket "
                "flatten` or `blockstore block flatten`.",
            )


def check_zones(views: Views) -> Iterator[Finding]:
    """Suggest `set-policy` for each volume that would be safer with the domain `zone`.

    Volumes with a durability target are skipped: their policy was chosen with zones in mind, and naming
    another one would discard the target.
    """
    topology = topology_of(views)
    volumes = [volume for volume in views.volumes() if not volume.target and volume.kind in VOLUME_COMMANDS]
    policies = {text: Policy.parse(text) for text in {volume.policy for volume in volumes}}
    improvable = {text for text, policy in policies.items() if _is_safer_in_zones(topology, policy)}
    for volume in volumes:
        if volume.policy in improvable:
            policy = policies[volume.policy]
            yield ZONES_UNUSED.finding(
                volume.name,
                severity="info",
                what=f"{kind_words(volume.kind).capitalize()} {volume.name!r} is spread over "
                f"{policy.domain}s, although there are enough zones.",
                impact="One zone can hold several fragments of the same chunk.",
                recovery="Adding zones does not change the policy of an existing volume.",
                action=f"To spread it over zones, run `blockstore {VOLUME_COMMANDS[volume.kind]} set-policy "
                f"{volume.name} '{policy.with_domain('zone')}'`.",
            )


def _is_safer_in_zones(topology: Topology, policy: Policy) -> bool:
    """Return True if the policy fits the zones and some zone contains several of its failure domains."""
    own = topology.of_class(policy.disk_class)
    fits = all(fits_zones(topology.of_class(part.disk_class), part) for part in policy_parts(policy)[1:])
    return fits and fits_zones(own, policy) and n_domains(own, policy.domain) > n_domains(own, "zone")
