"""The web UI's home page, which shows the store's health and contents."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from blockstore.admin.diagnosis import format_advice
from blockstore.admin.machine_groups import MachineGroup, machine_groups
from blockstore.codec.messages import (
    BackupOutcome,
    BackupScheduleView,
    Fact,
    MirrorView,
    NodeStatus,
    ScheduleView,
    Status,
    VolumeView,
)
from blockstore.errors import InvalidRequest
from blockstore.formatting import format_duration, format_nodes, format_size
from blockstore.gateway.web.layout import WebPage
from blockstore.gateway.web.urls import WebPath
from blockstore.gateway.web.viewer import Viewer
from blockstore.schedules.slots import parse_schedule

Tone = Literal["good", "warning", "danger", "plain"]

UNKNOWN: Final = "–"

DUE_SECONDS: Final = 60
"""The grace period before a scheduled snapshot is shown as overdue."""

_SEVERITIES: Final[tuple[tuple[Tone, str], ...]] = (
    ("good", "Healthy"),
    ("warning", "Degraded"),
    ("danger", "At risk"),
)
_HEALTH_TONES: Final[dict[str, Tone]] = {"warning": "warning", "danger": "danger"}
_FREQUENCIES: Final = {
    "daily": "daily",
    "weekly": "every Monday",
    "monthly": "on the first day of every month",
    "yearly": "every January 1",
}


@dataclass(frozen=True, slots=True)
class OverviewStats:
    """The statistics that a volume's owner reported."""

    n_snapshots: int
    last_scheduled: float
    """The time of the last scheduled snapshot, or 0 if there is none."""
    amount: int | None
    """The object count of a bucket, or the size of a block device in bytes."""
    size_bytes: int | None = None
    """The data of a bucket, including its snapshots and excluding redundancy."""


@dataclass(frozen=True, slots=True)
class Overview:
    status: Status
    schedules: Sequence[ScheduleView]
    backups: Sequence[BackupScheduleView]
    stats: Mapping[str, OverviewStats]
    """Statistics by volume name. Volumes whose owners did not respond in time are missing."""
    public: Mapping[str, str] = field(default_factory=dict)
    """The access label of each bucket by name. A private bucket's label is empty."""


@dataclass(frozen=True, slots=True)
class BucketList:
    """The volumes of a restricted key. `stats` and `public` are as in `Overview`."""

    buckets: Sequence[VolumeView]
    stats: Mapping[str, OverviewStats]
    public: Mapping[str, str]
    trees: Sequence[VolumeView] = ()


@dataclass(frozen=True, slots=True)
class Badge:
    """A short status label and its color."""

    text: str
    tone: Tone = "plain"


@dataclass(frozen=True, slots=True)
class HealthCheckRow:
    """A health check that has something to report."""

    badge: Badge
    summary: str
    details: str
    since: float


@dataclass(frozen=True, slots=True)
class VolumeRow:
    """A bucket, file tree or block device. A block device has no `web_path` to link to."""

    volume: VolumeView
    web_path: WebPath | None
    backed_up: float | None
    amount: str
    snapshot_count: str
    size: str
    public: str


@dataclass(frozen=True, slots=True)
class DiskRow:
    """The state and usage of a disk. An active disk has no badge."""

    id: int
    badge: Badge | None
    used: int
    capacity: int
    disk_class: str = ""
    reclaimable: int = 0

    @property
    def usage(self) -> float:
        """The fraction of the capacity that is used and not reclaimable, or 0 if the capacity is zero."""
        return (self.used - self.reclaimable) / self.capacity if self.capacity else 0


@dataclass(frozen=True, slots=True)
class NodeRow:
    """A node, or a machine with several nodes, and its disks."""

    title: str
    badges: Sequence[Badge]
    location: str
    disks: Sequence[DiskRow]


@dataclass(frozen=True, slots=True)
class JobTiming:
    """The times at which a scheduled job runs."""

    frequency: str
    zone: str
    next_run: float


@dataclass(frozen=True, slots=True)
class JobRow:
    """A snapshot schedule or a backup, with the result of its last run."""

    name: str
    badge: Badge
    last_run: float | None
    retention: str | None = None
    """None for a backup that has no schedule."""
    timing: JobTiming | None = None
    """None if there is no schedule, or if this machine does not know its time zone."""
    error: str = ""


@dataclass(frozen=True, slots=True)
class MirrorRow:
    """A mirrored volume, with its role here and the state of its copy."""

    name: str
    badges: Sequence[Badge]
    details: str
    error: str


_BACKUP_BADGES = {
    "none": Badge("not run yet"),
    "succeeded": Badge("succeeded", "good"),
    "failed": Badge("failed", "danger"),
    "interrupted": Badge("interrupted", "danger"),
    "unlocked": Badge("not locked", "warning"),
    "overdue": Badge("overdue", "warning"),
}


def overview_page(overview: Overview, now: float) -> WebPage:
    """Return the home page for a key that opens the whole store."""
    status = overview.status
    backed_up = {backup.name: backup.taken for backup in status.backups}
    volumes = [
        _volume_row(
            volume,
            overview.stats.get(volume.name),
            backed_up.get(volume.name),
            overview.public.get(volume.name, ""),
        )
        for volume in sorted(status.volumes, key=lambda volume: volume.name)
    ]
    tone, verdict = _SEVERITIES[min(status.severity, len(_SEVERITIES) - 1)]
    context = {
        "now": now,
        "health": Badge(verdict, tone),
        "summary": status.sentence,
        "health_checks": [_health_check_row(fact, now) for fact in status.facts],
        "buckets": [row for row in volumes if row.volume.kind == "bucket"],
        "trees": [row for row in volumes if row.volume.kind == "tree"],
        "devices": [row for row in volumes if row.volume.kind == "block"],
        "nodes": _node_rows(status),
        "classes": status.classes,
        "space": status.space,
        "schedules": _schedule_rows(overview, now),
        "backups": _backup_rows(overview, now),
        "mirrors": [_mirror_row(mirror, status) for mirror in status.mirrors],
    }
    return WebPage("Overview", "overview.html", context)


def buckets_page(listed: BucketList, viewer: Viewer) -> WebPage:
    """Return the home page for a key that is limited to some buckets or file trees."""
    rows = [
        _volume_row(view, listed.stats.get(view.name), None, listed.public.get(view.name, ""))
        for view in listed.buckets
    ]
    missing = set(viewer.key.buckets) - {view.name for view in listed.buckets}
    can_create = viewer.may_edit and any(viewer.covers(name) for name in missing)
    context = {
        "buckets": rows,
        "can_create": can_create,
        "has_buckets": not set(viewer.key.buckets) <= set(viewer.key.trees),
        "trees": [WebPath(view.name, is_tree=True) for view in listed.trees],
    }
    return WebPage("Buckets" if context["has_buckets"] else "File trees", "buckets.html", context)


def _health_check_row(check: Fact, now: float) -> HealthCheckRow:
    """Build the table row for a health check, with its severity and advice."""
    if check.muted_until > now:
        badge = Badge("muted")
    else:
        badge = Badge(check.severity, _HEALTH_TONES.get(check.severity, "plain"))
    details = " ".join(filter(None, (check.meaning, check.doing, format_advice(check))))
    return HealthCheckRow(badge, check.what, details, check.since)


def _volume_row(
    volume: VolumeView, figures: OverviewStats | None, backed_up: float | None, public: str
) -> VolumeRow:
    """Build the table row for a volume, with its size or object and snapshot counts."""
    web_path = None if volume.kind == "block" else WebPath(volume.name, is_tree=volume.kind == "tree")
    amount = "" if volume.kind == "tree" else UNKNOWN
    if figures is not None and figures.amount is not None:
        amount = format_size(figures.amount) if volume.kind == "block" else f"{figures.amount:,}"
    snapshot_count = UNKNOWN if figures is None else f"{figures.n_snapshots:,}"
    size = UNKNOWN if figures is None or figures.size_bytes is None else format_size(figures.size_bytes)
    return VolumeRow(volume, web_path, backed_up, amount, snapshot_count, size, public)


def _node_rows(status: Status) -> list[NodeRow]:
    """Build one row per machine if machines group the nodes, and otherwise one per node."""
    groups = machine_groups(status) or [MachineGroup("", (node,)) for node in status.nodes]
    return [
        _machine_row(group, status) if group.name else _node_row(group.nodes[0], status) for group in groups
    ]


def _machine_row(machine: MachineGroup, status: Status) -> NodeRow:
    """Build the table row for a machine, with the disks of all its nodes."""
    badges = [Badge("online", "good")] if machine.is_live else [Badge(machine.describe_liveness(), "danger")]
    badges += [Badge(text, "warning") for text in machine.describe_drains()]
    if status.leader in machine.ids:
        badges.append(Badge("leader"))
    location = " · ".join((format_nodes(machine.ids), *machine.zones))
    disks = [disk for node in machine.nodes for disk in _node_row(node, status).disks]
    return NodeRow(f"Machine {machine.name}", badges, location, disks)


def _node_row(node: NodeStatus, status: Status) -> NodeRow:
    """Build the table row for a node, with its badges, location and disks."""
    badges = [Badge("online", "good") if node.live else Badge("offline", "danger")]
    if node.state != "active":
        badges.append(Badge(node.state, "warning"))
    if node.node == status.leader and len(status.nodes) > 1:
        badges.append(Badge("leader"))
    address = "" if node.address.endswith(":0") else node.address  # An embedded store has no port.
    location = " · ".join(filter(None, (address, "/".join(node.zone))))
    classes = dict(node.disk_classes)
    reclaimable = {usage.disk: usage.reclaimable_bytes for usage in status.space}
    disks = [
        DiskRow(disk, _disk_badge(state), used, capacity, classes.get(disk, ""), reclaimable.get(disk, 0))
        for disk, capacity, used, state in node.disks
    ]
    return NodeRow(f"Node {node.node}", badges, location, disks)


def _disk_badge(state: str) -> Badge | None:
    """Return the badge for a disk state, or None for an active disk."""
    if state == "active":
        return None
    return Badge(state, "danger" if state in ("lost", "suspect", "missing") else "warning")


def _mirror_row(mirror: MirrorView, status: Status) -> MirrorRow:
    """Build the row for a mirror, with a badge for its role and for each of its health checks."""
    report = mirror.report
    badges = [Badge(report.role)] if report is not None and report.role else []
    badges += [
        Badge(check.code.removeprefix("mirror-").replace("-", " "), "warning")
        for check in status.facts
        if check.code.startswith("mirror-") and check.subject == mirror.name
    ]
    lag = "no complete copy yet" if mirror.lag_seconds is None else format_duration(mirror.lag_seconds)
    details = f"Paired with {mirror.remote} at {mirror.peer}. Lag: {lag}."
    if report is not None and report.pending_bytes:
        rate = format_size(int(report.bytes_per_second))
        details += f" Pending: {format_size(report.pending_bytes)}, at {rate}/s."
    return MirrorRow(mirror.name, badges, details, "" if report is None else report.error)


def _schedule_rows(overview: Overview, now: float) -> list[JobRow]:
    """Build one table row per snapshot schedule."""
    missed = {check.subject: check.what for check in overview.status.facts if check.code == "snapshot-missed"}
    rows = []
    for schedule in overview.schedules:
        badge, last_run = _last_snapshot(schedule, overview.stats.get(schedule.name), now)
        error = missed.get(schedule.name, "")
        rows.append(JobRow(schedule.name, badge, last_run, schedule.keep, _timing(schedule, now), error))
    return rows


def _last_snapshot(
    schedule: ScheduleView, figures: OverviewStats | None, now: float
) -> tuple[Badge, float | None]:
    """Return the status of a schedule and the time of its last snapshot, if that is known."""
    if figures is None:
        return Badge("unknown"), None
    if not figures.last_scheduled:
        return Badge("none taken yet"), None
    try:
        due = parse_schedule(schedule.keep, schedule.zone, schedule.minute).slot(now - DUE_SECONDS)
    except InvalidRequest:  # This machine does not know the time zone.
        due = 0.0
    is_overdue = figures.last_scheduled < due
    badge = Badge("overdue, last taken", "warning") if is_overdue else Badge("taken", "good")
    return badge, figures.last_scheduled


def _backup_rows(overview: Overview, now: float) -> list[JobRow]:
    """Build a table row for each recorded outcome, and for each other repository that has backups."""
    schedules = {schedule.place.rstrip("/"): schedule for schedule in overview.backups}
    outcomes = list(overview.status.backup_outcomes)
    # Clients with a scope and earlier releases record no outcome, so their runs may have been incomplete.
    oldest_first = sorted(overview.status.backups, key=lambda backup: backup.taken)
    others = {backup.place.rstrip("/"): (backup.taken, "") for backup in oldest_first}
    others |= {place: (schedule.finished, schedule.error) for place, schedule in schedules.items()}
    for repository in sorted(others.keys() - {outcome.repository for outcome in outcomes}):
        finished, error = others[repository]
        state = "failed" if error else "unknown" if finished else "none"
        outcomes.append(BackupOutcome(repository, "", state, error, finished, 0.0, False))
    return [
        _backup_row(outcome, None if outcome.volumes else schedules.get(outcome.repository), now)
        for outcome in outcomes
    ]


def _backup_row(outcome: BackupOutcome, schedule: BackupScheduleView | None, now: float) -> JobRow:
    name = f"{outcome.repository} ({outcome.volumes})" if outcome.volumes else outcome.repository
    badge = _BACKUP_BADGES.get(outcome.state, Badge("last written"))
    if outcome.is_running:
        text = f"running, last {badge.text}" if outcome.finished else "running"
        badge = Badge(text) if outcome.state == "succeeded" else Badge(text, badge.tone)
    elif outcome.state == "overdue" and outcome.finished:
        badge = Badge("overdue, last run", badge.tone)
    retention, timing = (schedule.keep, _timing(schedule, now)) if schedule else (None, None)
    return JobRow(name, badge, outcome.finished or None, retention, timing, outcome.error)


def _timing(view: ScheduleView | BackupScheduleView, now: float) -> JobTiming | None:
    """Describe a schedule's frequency and next run, or return None if it is unparsable."""
    try:
        schedule = parse_schedule(view.keep, view.zone, view.minute)
    except InvalidRequest:  # This machine does not know the time zone.
        return None
    hour, minute = divmod(view.minute, 60)
    if schedule.unit == "hourly":
        frequency = f"hourly at minute {minute}"
    else:
        frequency = f"{_FREQUENCIES[schedule.unit]} at {hour:02}:{minute:02}"
    return JobTiming(frequency, view.zone, schedule.next_slot(now))
