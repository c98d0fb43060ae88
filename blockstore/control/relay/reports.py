"""What a node knows about the disks of peers whose heartbeats it does not receive.

Every summary lists all disks that have a problem. Usage changes slowly, so a summary carries it for only
`BRIEFS_PER_SUMMARY` nodes, in rotation. A relayed report says nothing about volumes, whose fault tolerance
therefore counts as unknown. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain

from blockstore.codec.messages import ClusterSummary, DiskProblems, NodeBrief
from blockstore.control.health.safety import NodeReport
from blockstore.ids import DiskId, NodeId

BRIEFS_PER_SUMMARY = 8

NO_PROBLEMS = DiskProblems()


def problems_of(reports: Iterable[NodeReport]) -> DiskProblems:
    """Combine the disk problems of the reports."""
    affected = [
        report
        for report in reports
        if report.suspect
        or report.damaged
        or report.full
        or report.slow
        or report.restored_disks
        or report.short
    ]
    return DiskProblems(
        tuple(chain.from_iterable(report.suspect for report in affected)),
        tuple(chain.from_iterable(report.damaged for report in affected)),
        tuple(chain.from_iterable(report.full for report in affected)),
        tuple(chain.from_iterable(report.slow for report in affected)),
        tuple(chain.from_iterable(report.restored_disks for report in affected)),
        tuple(chain.from_iterable(report.discoveries for report in affected)),
        tuple(chain.from_iterable(report.short for report in affected)),
    )


def _as_report(problems: DiskProblems, is_included: Callable[[DiskId], bool]) -> NodeReport:
    return NodeReport(
        suspect=tuple(filter(is_included, problems.suspect)),
        damaged=tuple(entry for entry in problems.damaged if is_included(entry[0])),
        full=tuple(filter(is_included, problems.full)),
        slow=tuple(filter(is_included, problems.slow)),
        restored_disks=tuple(filter(is_included, problems.put_back)),
        discoveries=tuple(entry for entry in problems.discoveries if is_included(entry[0])),
        short=tuple(filter(is_included, problems.short)),
    )


class RelayedReports:
    """The disk problems, usage and release of each node, from summaries and witnesses."""

    def __init__(self) -> None:
        self.problems: dict[NodeId, NodeReport] = {}
        """Reports that list only disk problems, for the nodes that have any."""
        self.briefs: dict[NodeId, NodeBrief] = {}
        self.is_complete = False
        """True once a summary with the briefs of all nodes has arrived."""
        self._applied: object = None

    def on_summary(self, summary: ClusterSummary, node_of_disk: Mapping[DiskId, NodeId]) -> None:
        """Replace all problems with those of the summary, and update the nodes that it describes."""
        self.briefs.update((brief.node, brief) for brief in summary.briefs)
        self.is_complete |= summary.is_complete
        problems = summary.problems
        if self._applied == (problems, node_of_disk):
            return
        self._applied = problems, node_of_disk
        damaged = (disk for disk, _ in problems.damaged)
        disks = chain(
            problems.suspect, damaged, problems.full, problems.slow, problems.put_back, problems.short
        )
        by_node: dict[NodeId, set[DiskId]] = {}
        for disk in disks:
            if disk in node_of_disk:
                by_node.setdefault(node_of_disk[disk], set()).add(disk)
        self.problems = {node: _as_report(problems, own.__contains__) for node, own in by_node.items()}

    def on_sighting(self, node: NodeId, problems: DiskProblems) -> None:
        """Replace the problems of one node with those that it sent to a witness."""
        self._applied = None
        if problems == NO_PROBLEMS:
            self.problems.pop(node, None)
        else:
            self.problems[node] = _as_report(problems, lambda _: True)

    def report_of(self, node: NodeId) -> NodeReport:
        """Return the usage and problems of a node's disks."""
        report, brief = self.problems.get(node, NodeReport()), self.briefs.get(node)
        return report if brief is None else replace(report, used_bytes=brief.used_bytes)

    def next_briefs(
        self,
        nodes: Sequence[NodeId],
        reports: Mapping[NodeId, NodeReport],
        release_of: Callable[[NodeId], str],
        page: int | None,
    ) -> tuple[NodeBrief, ...]:
        """Return the briefs of one page of `nodes` and of new nodes, or of all nodes if `page` is None."""
        due = nodes
        if page is not None:
            first = page % -(-len(nodes) // BRIEFS_PER_SUMMARY) * BRIEFS_PER_SUMMARY
            new = sorted(reports.keys() - self.briefs.keys())[:BRIEFS_PER_SUMMARY]
            due = sorted({*nodes[first : first + BRIEFS_PER_SUMMARY], *new})
        for node in due:
            if (report := reports.get(node)) is not None:
                self.briefs[node] = NodeBrief(node, report.used_bytes, len(report.serving), release_of(node))
        return tuple(self.briefs[node] for node in due if node in self.briefs)
