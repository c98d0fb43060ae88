"""The names under which keys for a prefix see snapshots."""

from __future__ import annotations

from datetime import UTC, datetime


def time_name(snapshots, name: str) -> str:
    [created] = [snapshot.created for snapshot in snapshots if snapshot.name == name]
    return datetime.fromtimestamp(created, UTC).strftime("%Y%m%dT%H%M%S.%fZ")
