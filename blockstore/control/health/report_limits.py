"""Limits on the per-volume lists in heartbeats and in the status, which must each fit in one message.

A failure can affect thousands of volumes in the same way. Only the worst are then listed individually. The
fault tolerance of every volume is always reported, so the limits never affect a safety decision.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice

from blockstore.codec.messages import RepairFacts
from blockstore.control.health.findings import Finding
from blockstore.control.health.safety import NodeReport
from blockstore.ids import DiskId, VolumeId

FINDINGS_MAX = 100
"""Volumes that one health check lists individually. One further finding stands for all others."""

REPORTED_VOLUMES_MAX = FINDINGS_MAX + 1
"""Entries in each per-volume list of a heartbeat: enough for a check to notice that there are more."""


def limit_findings(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield the first `FINDINGS_MAX` findings of one check, and one without a subject if there are more.

    `findings` must begin with the most severe ones. The rest are never built.
    """
    remaining = iter(findings)
    yield from islice(remaining, FINDINGS_MAX)
    for finding in islice(remaining, 1):
        what = f"{finding.what} Any further volumes with this problem are not listed."
        yield replace(finding, what=what, subject="")


def limit_report(report: NodeReport) -> NodeReport:
    """Return the report with its lists of degraded volumes, repairs and missed snapshots shortened."""
    if len(report.under_protected) > REPORTED_VOLUMES_MAX:
        worst_first = sorted(report.under_protected, key=lambda entry: entry[2])
        report = replace(report, under_protected=tuple(worst_first[:REPORTED_VOLUMES_MAX]))
    if len(report.missed) > REPORTED_VOLUMES_MAX:
        report = replace(report, missed=report.missed[:REPORTED_VOLUMES_MAX])
    if len(report.damaged_volumes) > REPORTED_VOLUMES_MAX:
        report = replace(report, damaged_volumes=report.damaged_volumes[:REPORTED_VOLUMES_MAX])
    if len(report.lost_volumes) > REPORTED_VOLUMES_MAX:
        report = replace(report, lost_volumes=report.lost_volumes[:REPORTED_VOLUMES_MAX])
    if len(report.waiting_volumes) > REPORTED_VOLUMES_MAX:
        report = replace(report, waiting_volumes=report.waiting_volumes[:REPORTED_VOLUMES_MAX])
    if len(report.inconsistent) > REPORTED_VOLUMES_MAX:
        report = replace(report, inconsistent=report.inconsistent[:REPORTED_VOLUMES_MAX])
    if len(report.stalled_feeds) > REPORTED_VOLUMES_MAX:
        report = replace(report, stalled_feeds=report.stalled_feeds[:REPORTED_VOLUMES_MAX])
    if len(report.near_quota) > REPORTED_VOLUMES_MAX:
        fullest_first = sorted(report.near_quota, key=lambda entry: -max(entry[1:]))
        report = replace(report, near_quota=tuple(fullest_first[:REPORTED_VOLUMES_MAX]))
    if len(report.repairs) > REPORTED_VOLUMES_MAX:
        listed = {volume for volume, _, _ in report.under_protected}
        repairs = sorted(report.repairs, key=lambda repair: repair.volume not in listed)
        others = _sum_repairs(repairs[REPORTED_VOLUMES_MAX:])
        report = replace(report, repairs=(*repairs[:REPORTED_VOLUMES_MAX], others))
    return report


def _sum_repairs(repairs: Sequence[RepairFacts]) -> RepairFacts:
    """Combine repairs into one entry for volume 0, so that totals and estimates stay correct."""
    leaving: Counter[DiskId] = Counter()
    for repair in repairs:
        for disk, n_fragments in repair.leaving:
            leaving[disk] += n_fragments
    return RepairFacts(
        VolumeId(0),
        sum(repair.fragments for repair in repairs),
        sum(repair.n_bytes for repair in repairs),
        sum(repair.stuck for repair in repairs),
        sum(repair.bytes_per_second for repair in repairs),
        tuple(sorted(leaving.items())),
        any(repair.can_rebalance for repair in repairs),
    )
