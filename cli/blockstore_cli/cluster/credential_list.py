"""`blockstore credential list`."""

from __future__ import annotations

import click

from blockstore import CredentialView
from blockstore_cli.cluster.access_key import describe_scope, report_scope
from blockstore_cli.output import format_table, print_result
from blockstore_cli.settings import StoreCommand, example, settings
from blockstore_cli.timestamps import format_timestamp


@click.command("list", cls=StoreCommand, epilog=example("blockstore credential list"))
def list_credentials() -> None:
    """List credentials and access keys with their roles, volumes and last use."""
    with settings().open() as store:
        credentials = store.credentials()
    report = [
        {
            "name": entry.name, "role": entry.role, "fingerprint": entry.fingerprint,
            "revoked": entry.revoked, "s3": entry.is_access_key, **report_scope(entry), "state": entry.state,
            "node": entry.node or None, "overlap_ends": entry.overlap_ends or None,
            "volumes": list(entry.volumes), "secrets": entry.secrets or None,
            "created": entry.created or None, "last_used": entry.last_used or None,
        }
        for entry in credentials
    ]  # fmt: skip
    rows = [
        (
            entry.name, entry.role, _format_state(entry), _format_last_use(entry), entry.fingerprint[:16],
            _format_kind(entry), ",".join(entry.volumes or describe_scope(entry)) or "(all)",
        )
        for entry in credentials
    ]  # fmt: skip
    header = ("NAME", "ROLE", "STATE", "LAST USED", "FINGERPRINT", "KIND", "VOLUMES")
    print_result({"credentials": report}, format_table(header, rows))


def _format_state(view: CredentialView) -> str:
    """Format a credential's state, with its expiry time or the node that used it."""
    if view.state == "used":
        return f"used by node {view.node}"
    state = (
        f"valid until {format_timestamp(view.ends)}" if view.state == "valid" and view.ends else view.state
    )
    return state + (f", previous until {format_timestamp(view.overlap_ends)}" if view.overlap_ends else "")


def _format_last_use(view: CredentialView) -> str:
    if view.last_used:
        return format_timestamp(view.last_used)
    return "never" if view.created else "not recorded"


def _format_kind(view: CredentialView) -> str:
    if view.is_access_key:
        return "access key"
    return "certificate (reads secrets)" if view.secrets in ("gateway", "inherited") else "certificate"
