"""Health checks and metrics for mirrors, from the reports that their copiers store."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from typing import Final

from blockstore.codec.files.control_record import MirrorRecord
from blockstore.codec.messages import MirrorReport
from blockstore.codec.snapshot_slots import SNAPSHOTS_MAX, SNAPSHOTS_WARNING
from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.report_limits import limit_findings
from blockstore.control.state.views import Views
from blockstore.formatting import format_duration
from blockstore.metrics import Metric, counter, gauge
from blockstore.schedules.clock_skew import is_in_future

MIRROR_TWO_PRIMARIES = HealthCode("mirror-two-primaries", "volume", Concern.WRITES)
MIRROR_FAILED = HealthCode(
    "mirror-failed", "volume", Concern.BACKUPS, headline="The mirror of {!r} has failed."
)
MIRROR_LATE = HealthCode("mirror-late", "volume", Concern.BACKUPS)
MIRROR_DIVERGED = HealthCode("mirror-diverged", "volume", Concern.BACKUPS)
MIRROR_ONE_WAY = HealthCode("mirror-one-way", "volume", Concern.BACKUPS)
MIRROR_SNAPSHOT_LIMIT = HealthCode("mirror-snapshot-limit", "volume", Concern.BACKUPS)
MIRROR_REUSED_NAME = HealthCode("mirror-reused-name", "volume", Concern.BACKUPS)

CONDITIONS: Final = (
    "two-primaries",
    "failed",
    "late",
    "diverged",
    "one-way",
    "snapshot-limit",
    "reused-name",
)
"""The problems that a mirror can have, the most urgent first."""

GRACE_SECONDS = 300.0
"""How far the lag may exceed two intervals. A healthy copier stores its report only once a minute."""

_NO_REPORT: Final = MirrorReport(0.0)


def find_lag(record: MirrorRecord, now: float) -> float | None:
    """Return the age of the last moment at which both sides were known to be equal, or None.

    A moment in the future comes from a wrong clock and proves nothing.
    """
    equal_at = (record.report or _NO_REPORT).equal_at
    return None if not equal_at or is_in_future(equal_at, now) else max(0.0, now - equal_at)


def find_conditions(record: MirrorRecord, now: float) -> list[str]:
    """Return the `CONDITIONS` that apply to a mirror, in their order."""
    report, lag = record.report or _NO_REPORT, find_lag(record, now)
    behind_seconds = now - record.since if lag is None else lag
    applies = (
        report.role == report.peer_role == "primary",
        bool(report.error),
        behind_seconds > 2 * record.interval_seconds + GRACE_SECONDS,
        bool(report.diverged),
        report.is_one_way,
        report.n_snapshots >= SNAPSHOTS_WARNING,
        bool(report.reused_name),
    )
    return [condition for condition, is_met in zip(CONDITIONS, applies, strict=True) if is_met]


def check_mirrors(views: Views, now: float) -> Iterator[Finding]:
    """Yield a finding for each problem of each mirror."""
    conditions = [(record, find_conditions(record, now)) for record in views.mirrors()]
    for reported in CONDITIONS:
        yield from limit_findings(
            _describe(volume.name, record, reported, now)
            for record, met in conditions
            if reported in met and (volume := views.volume(record.volume)) is not None
        )


def _describe(name: str, record: MirrorRecord, condition: str, now: float) -> Finding:
    report, peer = record.report or _NO_REPORT, record.peer
    at_stake = "Changes that have not been copied are lost if the primary site is lost."
    if condition == "two-primaries":
        return MIRROR_TWO_PRIMARIES.finding(
            name,
            severity="warning",
            what=f"Volume {name!r} is primary both here and at peer {peer!r}.",
            impact="Both sites accept writes, and their contents diverge.",
            recovery="The site with the older generation stops accepting writes once its copier reaches the "
            "other.",
            action="Check `blockstore mirror status` at both sites. If neither yields, run `blockstore "
            f"mirror demote {name}` at the site that should follow.",
        )
    if condition == "failed":
        return MIRROR_FAILED.finding(
            name,
            severity="warning",
            what=f"The last mirror cycle of volume {name!r} with peer {peer!r} failed: {report.error}",
            since=report.equal_at,
            impact=at_stake,
            recovery="The cycle is retried within a minute.",
            action=f"Fix the reported error, then run `blockstore mirror sync {name}` to check the fix.",
        )
    if condition == "late":
        lag = find_lag(record, now)
        state = "has no complete copy yet" if lag is None else f"is {format_duration(lag)} behind"
        return MIRROR_LATE.finding(
            name,
            severity="warning",
            what=f"The mirror of volume {name!r} with peer {peer!r} {state}.",
            since=report.equal_at or record.since,
            impact=at_stake,
            recovery="The daemons at the mirror's site keep copying. An embedded store does so only while it "
            "is open.",
            action="Check the pending bytes and the rate with `blockstore mirror status` at the mirror's "
            "site.",
        )
    if condition == "diverged":
        return MIRROR_DIVERGED.finding(
            name,
            severity="warning",
            what=f"Snapshot {report.diverged[0]!r} of volume {name!r} may hold writes that peer {peer!r} "
            "lacks.",
            impact="The peer was promoted by force or may have been restored, so such writes exist only "
            "here.",
            recovery="The snapshot has a hold, so nothing deletes it.",
            action=f"List them with `blockstore mirror lost-writes {name}`, and copy what you need to the "
            "primary. Then release the hold, and delete the snapshot and its `-base` snapshot.",
        )
    if condition == "snapshot-limit":
        return MIRROR_SNAPSHOT_LIMIT.finding(
            name,
            severity="warning",
            what=f"Volume {name!r}, which is mirrored with peer {peer!r}, has {report.n_snapshots:,} of at "
            f"most {SNAPSHOTS_MAX:,} snapshots.",
            impact="At the limit, a primary refuses new snapshots, and a mirror stops copying.",
            recovery="A mirror resumes when it has room, and then copies every snapshot.",
            action="Delete snapshots here, or repeat `blockstore mirror add` with "
            "`--delete-snapshots-after`.",
        )
    if condition == "reused-name":
        return MIRROR_REUSED_NAME.finding(
            name,
            severity="warning",
            what=f"Peer {peer!r} reused the snapshot name {report.reused_name!r} of volume {name!r}.",
            impact="A rollback to that name here restores the older data.",
            recovery="The newer snapshot was copied with a suffix, which `blockstore mirror status` shows.",
            action="Delete the older snapshot, or repeat `blockstore mirror add` with "
            "`--delete-snapshots-after`.",
        )
    return MIRROR_ONE_WAY.finding(
        name,
        severity="warning",
        what=f"Peer {peer!r} has no mirror record for volume {record.remote!r}.",
        impact="After a forced promotion here, the peer would keep accepting writes and would never follow.",
        recovery="This site's side of the mirror keeps running.",
        action=f"At the peer, add this cluster with `blockstore peer add` and run "
        f"`blockstore mirror add {record.remote}`. The warning then clears at the next cycle, or when you "
        f"run `blockstore mirror sync {name}` here.",
    )


def mirror_metrics(views: Views, now: float) -> Iterator[Metric]:
    """Yield the number of mirrors in each condition, and the lag and traffic of each mirror."""
    counts = Counter((find_conditions(record, now) or ["ok"])[0] for record in views.mirrors())
    for condition in ("ok", *CONDITIONS):
        meaning = "Number of mirrored volumes that are ok, or that have this as their most urgent problem."
        yield gauge("mirror_volumes", meaning, counts[condition], state=condition)
    for record in views.mirrors():
        if (volume := views.volume(record.volume)) is None:
            continue
        report, lag = record.report or _NO_REPORT, find_lag(record, now)
        labels = {"volume": volume.name, "peer": record.peer}
        meaning = "Age of the last moment at which both sites were known to be equal. NaN if there is none."
        yield gauge("mirror_lag_seconds", meaning, math.nan if lag is None else lag, **labels)
        meaning = "Bytes that the current transfer has listed but not yet copied."
        yield gauge("mirror_pending_bytes", meaning, report.pending_bytes, **labels)
        meaning = "Bytes copied to this site since the mirror was added."
        yield counter("mirror_bytes_total", meaning, report.copied_bytes, **labels)
