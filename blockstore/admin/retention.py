"""Asking all nodes what the snapshots and clones of their volumes keep."""

from __future__ import annotations

from collections.abc import Callable

from blockstore.admin.node_info import query_all_nodes
from blockstore.client.cluster import ClusterSession
from blockstore.codec.messages import Fact, FetchRetention, RetentionReport, Status
from blockstore.config import ATTEMPT_SECONDS
from blockstore.control.health.checks.space import DISK_OUT_OF_INODES
from blockstore.control.health.retention_advice import CHOICES_MAX, choose_largest, describe_choice
from blockstore.formatting import format_size

RETENTION_RETRY_SECONDS = 0.1


async def fetch_retention(
    cluster: ClusterSession, wall: Callable[[], float], deadline: float
) -> RetentionReport:
    """Combine the reports of all live nodes. Shortly before the deadline, return an incomplete one."""
    while True:
        responses, silent = await query_all_nodes(cluster, FetchRetention(), deadline, wall)
        is_measured = all(report.is_complete for report, _ in responses)
        if is_measured or cluster.caller.now() + ATTEMPT_SECONDS >= deadline:
            choices = (choice for report, _ in responses for choice in report.choices)
            return RetentionReport(choose_largest(choices, CHOICES_MAX), is_measured and not silent)
        await cluster.caller.sleep(RETENTION_RETRY_SECONDS)


def describe_retention(report: RetentionReport) -> tuple[list[tuple[str, str]], bool]:
    """Return the size and the description of each choice, and whether a later report may have more."""
    rows = [(format_size(choice.freed_bytes), describe_choice(choice)) for choice in report.choices]
    return rows, not report.is_complete


def list_inode_facts(status: Status) -> list[Fact]:
    return [fact for fact in status.facts if fact.code == DISK_OUT_OF_INODES.name]
