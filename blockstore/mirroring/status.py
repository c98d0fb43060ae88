"""The status of one mirror as its job observes it, and when that status is worth storing.

This module is pure. The lag needs no clock of the peer: the job notes how far the source had changed at each
local time, and the copy is current as of the latest such time whose changes it has published.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from blockstore.codec.messages import MirrorReport, MirrorView, RoleState, SnapshotRecord
from blockstore.codec.snapshot_slots import SNAPSHOTS_WARNING
from blockstore.codec.wire.role_messages import DEMOTED, MIRROR, NOTHING_PUBLISHED, PRIMARY
from blockstore.mirroring.copying.cycle import CycleProgress
from blockstore.mirroring.copying.snapshots import find_reused
from blockstore.mirroring.volumes.pair import find_diverged

REPORT_SECONDS = 60.0
"""The interval between reports that differ only in times and counts."""

SIGHTINGS_MAX = 256


class MirrorMonitor:
    """Builds the reports of one mirror from the observations of its job. All times are Unix times."""

    def __init__(self, stored: MirrorReport | None) -> None:
        self.report = stored or MirrorReport(0.0)
        self._stored: MirrorReport | None = None  # A new job always stores its first report.
        self._era = 0, 0  # The lineage and generation of the sightings.
        self._sightings: list[tuple[float, int]] = []  # Times and the source's `changed`, oldest first.
        self._began_at, self._earlier_bytes = 0.0, 0

    def on_local_role(self, local: RoleState) -> None:
        """Note the local role, which is known even if the peer is unreachable."""
        self.report = replace(self.report, role=local.role, peer_role="")

    def on_roles(self, local: RoleState, peer: RoleState, asked_at: float) -> None:
        """Note both roles, which were requested at `asked_at` or later."""
        is_pair = local.lineage == peer.lineage
        self.report = replace(self.report, role=local.role, peer_role=peer.role if is_pair else "")
        copy, source = (local, peer) if local.role == MIRROR else (peer, local)
        if source.role not in (PRIMARY, DEMOTED):
            return
        if self._era != (source.lineage, source.generation):
            self._era, self._sightings = (source.lineage, source.generation), []
        if len(self._sightings) >= SIGHTINGS_MAX:
            del self._sightings[1::2]  # Fewer sightings can only overstate the lag.
        self._sightings.append((asked_at, source.changed))
        if copy.role != MIRROR or (copy.lineage, copy.generation) != self._era:
            return
        if copy.published > NOTHING_PUBLISHED:
            while self._sightings and self._sightings[0][1] <= copy.published:
                self.report = replace(self.report, equal_at=self._sightings.pop(0)[0])

    def on_peer_mirror(self, view: MirrorView | None) -> None:
        """Note the peer's record of the pair. A source shows the progress that the peer reports."""
        self.report = replace(self.report, is_one_way=view is None)
        if self.report.role != MIRROR:
            theirs = (view and view.report) or MirrorReport(0.0)
            self.report = replace(
                self.report, pending_bytes=theirs.pending_bytes, bytes_per_second=theirs.bytes_per_second
            )

    def on_snapshots(self, snapshots: Sequence[SnapshotRecord]) -> None:
        """Note which local snapshots hold diverged writes or have a reused name, and their number."""
        reused_name = next((name for name, _ in find_reused(snapshots)), "")
        self.report = replace(self.report, n_snapshots=len(snapshots), reused_name=reused_name)
        self.report = replace(self.report, diverged=find_diverged(snapshots))

    @property
    def has_snapshot_warning(self) -> bool:
        """Whether the report has a warning that ends when a user changes the snapshots."""
        report = self.report
        return bool(report.diverged or report.reused_name) or report.n_snapshots >= SNAPSHOTS_WARNING

    def on_cycle_begun(self, now: float) -> None:
        self._began_at, self._earlier_bytes = now, self.report.copied_bytes

    def on_progress(self, progress: CycleProgress, now: float) -> None:
        """Note the progress of the running cycle. Copied data shows that an earlier error is over."""
        self.report = replace(self.report, pending_bytes=progress.pending_bytes)
        if progress.copied_bytes and now > self._began_at:
            self.report = replace(
                self.report,
                copied_bytes=self._earlier_bytes + progress.copied_bytes,
                bytes_per_second=progress.copied_bytes / (now - self._began_at),
                error="",
            )

    def on_cycle_ended(self, error: str) -> None:
        """Note the result of a cycle. After an error, the listed bytes are still pending."""
        self.report = replace(self.report, error=error)
        if not error and self.report.role == MIRROR:
            self.report = replace(self.report, pending_bytes=0)

    def find_due_report(self, now: float) -> MirrorReport | None:
        """Return the report to store now, or None. The caller passes it to `on_stored` once it is stored."""
        stored = self._stored
        is_recent = stored is not None and 0 <= now - stored.time < REPORT_SECONDS
        if stored is not None and is_recent and _summarize(stored) == _summarize(self.report):
            return None
        return replace(self.report, time=now)

    def on_stored(self, report: MirrorReport) -> None:
        self._stored = report


def _summarize(report: MirrorReport) -> tuple[object, ...]:
    """Return the parts of a report whose change is stored immediately."""
    flags = map(bool, (report.error, report.equal_at, report.pending_bytes, report.copied_bytes))
    snapshots = report.reused_name, report.n_snapshots >= SNAPSHOTS_WARNING
    return (
        report.role,
        report.peer_role,
        report.is_one_way,
        report.diverged,
        snapshots,
        *flags,
    )
