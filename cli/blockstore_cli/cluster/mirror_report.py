"""The mirrors in the output of `cluster status`."""

from __future__ import annotations

from typing import Any

import blockstore
from blockstore.formatting import format_duration, format_size
from blockstore_cli.output import format_table


def mirrors_report(status: blockstore.Status) -> list[dict[str, Any]]:
    """Convert the mirrors of a status to dictionaries for JSON output."""
    return [
        {
            "name": mirror.name,
            "peer": mirror.peer,
            "remote": mirror.remote,
            "role": mirror.report.role if mirror.report else "",
            "lag_seconds": mirror.lag_seconds,
            "pending_bytes": mirror.report.pending_bytes if mirror.report else 0,
            "error": mirror.report.error if mirror.report else "",
        }
        for mirror in status.mirrors
    ]


def format_mirror_table(status: blockstore.Status) -> str:
    """Format one row per mirror. Errors appear among the health checks."""
    rows = [
        (
            entry["name"],
            entry["peer"],
            entry["role"] or "-",
            "-" if entry["lag_seconds"] is None else format_duration(entry["lag_seconds"]),
            format_size(entry["pending_bytes"]),
        )
        for entry in mirrors_report(status)
    ]
    return format_table(["MIRROR", "PEER", "ROLE", "LAG", "PENDING"], rows)
