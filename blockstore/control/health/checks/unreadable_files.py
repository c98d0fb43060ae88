"""The health check for unreadable fragment files that a node has set aside."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.state.views import Views
from blockstore.formatting import format_count
from blockstore.ids import DiskId

FILES_UNREADABLE = HealthCode("files-unreadable", "disk", Concern.UPKEEP)


def check_unreadable_files(
    views: Views, disks: Iterable[tuple[DiskId, int, Sequence[str]]]
) -> Iterator[Finding]:
    """Yield a health finding for each disk, given the number of its files and the first of their names."""
    for disk, n_files, names in disks:
        more = f" and {n_files - len(names):,} more" if n_files > len(names) else ""
        yield FILES_UNREADABLE.finding(
            disk,
            severity="info",
            what=f"Disk {disk} of node {views.node_of_disk(disk)} keeps "
            f"{format_count(n_files, 'unreadable file')}: {', '.join(names)}{more}.",
            impact="The files take up space. No volume needed them when they were set aside.",
            recovery="The node neither uses nor deletes them.",
            action="Check the health of the disk. If no data is missing, delete the files.",
        )
