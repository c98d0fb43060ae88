"""The option --version, and the text and JSON forms of object versions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

import blockstore
from blockstore.errors import InvalidRequest
from blockstore_cli.address import ObjectAddress
from blockstore_cli.timestamps import format_timestamp

without_locks_option = click.option(
    "--without-locks", is_flag=True, help="Omit Object Lock, retentions and legal holds from the history."
)
version_option = click.option(
    "--version", metavar="ID", help="Select this version of the object. `blockstore log` lists the IDs."
)
bypass_option = click.option(
    "--bypass-governance", is_flag=True, help="Override the version's GOVERNANCE retention. This is audited."
)


def check_version_target(addresses: Sequence[ObjectAddress], version: str | None) -> None:
    """Refuse --version unless the command names one object outside a snapshot."""
    if version is not None and (len(addresses) != 1 or addresses[0].snapshot or not addresses[0].name):
        raise InvalidRequest("--version needs exactly one BUCKET:NAME, without a snapshot.")


def format_locks(version: blockstore.VersionInfo) -> str:
    """Describe the retention and the legal hold, or return "" if there is neither."""
    retention = (
        [f"{version.mode} until {format_timestamp(version.retain_until or 0)}"] if version.mode else []
    )
    return ", ".join(retention + ["legal hold"] * version.legal_hold)


def version_fields(version: blockstore.VersionInfo) -> dict[str, Any]:
    """Return the JSON fields that a version has in addition to those of an object."""
    return {
        "version": version.id,
        "current": version.is_current,
        "delete_marker": version.info is None,
        "created": version.created,
        "mode": version.mode,
        "retain_until": version.retain_until,
        "legal_hold": version.legal_hold,
    }
