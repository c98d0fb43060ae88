"""Health checks and metrics for archives, from the stored results of their checks."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator
from typing import Final

from blockstore.codec.files.control_record import ArchiveCheckRecord
from blockstore.codec.messages import ArchiveView
from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.report_limits import limit_findings
from blockstore.control.state.views import Views
from blockstore.metrics import Metric, gauge
from blockstore.schedules.clock_skew import is_in_future

ARCHIVE_MISSING = HealthCode(
    "archive-missing",
    "volume",
    Concern.LOSS,
    headline="The archive of {!r} is missing.",
    remedy="Mount its repository, or restore its files.",
    blocks_reads=True,
)
ARCHIVE_DAMAGED = HealthCode(
    "archive-damaged",
    "volume",
    Concern.LOSS,
    headline="The archive of {!r} is damaged.",
    remedy="Restore its files from a copy.",
    blocks_reads=True,
)
ARCHIVE_UNCHECKED = HealthCode(
    "archive-unchecked",
    "volume",
    Concern.BACKUPS,
    headline="The archive of {!r} is unchecked.",
    remedy="Run `blockstore archive check`.",
)

VALID_SECONDS = 8 * 86_400.0
"""How long a successful check counts. A weekly manual check is enough, so no key needs to be stored."""

FAILURES: Final = ("unreachable", "denied")
"""Outcomes that are reported even if a recent check has succeeded."""
OBSTACLES: Final = (*FAILURES, "no-key", "no-credentials", "not-on-node")

_REASONS: Final = {
    "unreachable": "the repository could not be read",
    "denied": "access to the repository was denied",
    "no-key": "the store has no key with which to find its data files",
    "no-credentials": "the store has no S3 credentials for it",
    "not-on-node": "the leader does not have that directory, which is gone or on another machine",
    "never-checked": "this store has never checked it",
    "overdue": "its check is overdue",
}
CONDITIONS: Final = ("missing", "damaged", *_REASONS)


def find_watched(views: Views) -> list[ArchiveView]:
    """Return the complete archives that may be the only copy of their volume."""
    return [
        archive
        for archive in views.archives()
        if archive.state in ("archived", "recalling")
        or (archive.state == "recalled" and views.volume(archive.recalled_volume) is None)
    ]


def find_last_check(views: Views, archive: ArchiveView) -> ArchiveCheckRecord:
    """Return what is known about an archive. Its creation counts as a check, because it read everything."""
    record = views.archive_check(archive.name)
    if record is not None and record.backup_name == archive.backup_name:
        return record
    return ArchiveCheckRecord(archive.backup_name, 0.0 if archive.is_attached else archive.created)


def find_condition(last: ArchiveCheckRecord, now: float) -> str:
    """Return one of `CONDITIONS`, or "ok"."""
    if last.missing or last.damage:
        return "missing" if last.missing else "damaged"
    is_recent = last.verified and now - last.verified < VALID_SECONDS and not is_in_future(last.verified, now)
    if is_recent and last.outcome not in FAILURES:
        return "ok"
    if last.outcome in OBSTACLES:
        return last.outcome
    return "overdue" if last.verified else "never-checked"


def check_archive_health(views: Views, now: float) -> Iterator[Finding]:
    """Yield a finding for each archive that is missing, damaged or unchecked."""
    checks = [(archive, find_last_check(views, archive)) for archive in find_watched(views)]
    for conditions in (("missing",), ("damaged",), _REASONS):
        yield from limit_findings(
            _describe(archive, last, condition)
            for archive, last in checks
            if (condition := find_condition(last, now)) in conditions
        )


def _describe(archive: ArchiveView, last: ArchiveCheckRecord, condition: str) -> Finding:
    subject = f"The archive of {archive.name!r} in {archive.repository!r}"
    check = f"blockstore archive check {archive.name}{' --read-data' * last.needs_reading}"
    if condition in ("missing", "damaged"):
        return (ARCHIVE_MISSING if condition == "missing" else ARCHIVE_DAMAGED).finding(
            archive.name,
            severity="danger",
            what=f"{subject} is {condition}. {last.missing or last.damage}",
            impact="The archive may be the only copy of the volume, and a recall may fail.",
            recovery="The store cannot repair an archive.",
            action=f"Mount the repository or restore its files from a copy, then run `{check}`. If it has "
            "moved, add `--repository LOCATION`. To give up the archive, run "
            f"`blockstore archive forget {archive.name} --keep-data`.",
        )
    hint = "with its AWS variables set" if "://" in archive.repository else "(in a cluster, with `--node N`)"
    return ARCHIVE_UNCHECKED.finding(
        archive.name,
        severity="warning",
        what=f"{subject} is unchecked because {_REASONS[condition]}. {last.detail}".rstrip(),
        impact="The archive may be the only copy of the volume, and its loss could go unnoticed.",
        recovery="The store tries at least daily. An embedded store does so only while it is open.",
        action=f"Run `{check}` now and every week. To store a key for daily checks instead, run "
        f"`blockstore archive watch {shlex.quote(archive.repository)}` {hint}.",
    )


def archive_metrics(views: Views, now: float) -> Iterator[Metric]:
    """Yield the number of archives in each condition."""
    counts = Counter(find_condition(find_last_check(views, archive), now) for archive in find_watched(views))
    for condition in ("ok", *CONDITIONS):
        meaning = "Number of archives that are ok, missing, damaged, or unchecked for this reason."
        yield gauge("archives", meaning, counts[condition], state=condition)
