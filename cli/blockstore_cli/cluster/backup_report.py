"""The outcomes of backup runs in `cluster status`."""

from __future__ import annotations

import blockstore
from blockstore.formatting import escape_name
from blockstore_cli.output import format_table
from blockstore_cli.timestamps import format_timestamp


def backups_report(status: blockstore.Status) -> list[dict[str, object]]:
    """Convert the outcomes to dictionaries for JSON output."""
    return [
        {
            "repository": outcome.repository, "volumes": outcome.volumes, "state": outcome.state,
            "error": outcome.error, "finished": outcome.finished, "succeeded": outcome.succeeded,
            "running": outcome.is_running,
        }
        for outcome in status.backup_outcomes
    ]  # fmt: skip


def format_backup_table(status: blockstore.Status) -> str:
    """Format one row per outcome. The health checks give the errors."""
    rows = [
        (
            escape_name(outcome.repository),
            escape_name(outcome.volumes) or "all",
            outcome.state + ", now running" * outcome.is_running,
            *(format_timestamp(time) if time else "-" for time in (outcome.finished, outcome.succeeded)),
        )
        for outcome in status.backup_outcomes
    ]
    return format_table(("REPOSITORY", "VOLUMES", "LAST RUN", "ENDED", "LAST SUCCESS"), rows)
