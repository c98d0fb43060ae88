"""Health checks for volumes and settings of a peer that this site lacks."""

from __future__ import annotations

from collections.abc import Iterator

from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.report_limits import limit_findings
from blockstore.control.state.views import Views

MIRROR_MISSING = HealthCode(
    "mirror-missing", "volume", Concern.BACKUPS, headline="Some volumes of a peer cannot be mirrored."
)
MIRROR_SETTINGS = HealthCode("mirror-settings", "volume", Concern.BACKUPS)


def check_sites(views: Views) -> Iterator[Finding]:
    """Yield a finding for each volume that cannot be mirrored, and each mirror with its own settings."""
    yield from limit_findings(_check_failures(views))
    yield from limit_findings(_check_settings(views))


def _check_failures(views: Views) -> Iterator[Finding]:
    for site in views.sites():
        for name, reason in site.failures:
            subject = f"Volume {name!r}" if name else "New volumes"
            yield MIRROR_MISSING.finding(
                name,
                severity="warning",
                what=f"{subject} of peer {site.peer!r} cannot be mirrored: {reason}",
                impact="Data that is not mirrored is lost if the peer's site is lost.",
                recovery="The daemons try again within a minute.",
                action="Run `blockstore mirror check`, which prints the next step.",
            )


def _check_settings(views: Views) -> Iterator[Finding]:
    for mirror in views.mirrors():
        record, volume = views.settings_base(mirror.volume), views.volume(mirror.volume)
        is_mirror = mirror.report is None or mirror.report.role == "mirror"
        if record and volume and is_mirror and record.base.differing:
            yield MIRROR_SETTINGS.finding(
                volume.name,
                severity="warning",
                what=f"These settings of volume {volume.name!r} differ from those at peer {mirror.peer!r}: "
                f"{', '.join(record.base.differing)}.",
                impact="After a promotion, the volume would behave differently than it does at the peer.",
                recovery="Settings that were made here are kept. The data and all other settings are still "
                "copied.",
                action=f"To take the peer's settings, run `blockstore mirror sync {volume.name} "
                "--reset-settings`.",
            )
