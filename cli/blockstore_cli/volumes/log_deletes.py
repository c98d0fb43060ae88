"""`log-deletes`: the setting that adds a bucket's or file tree's deletions to the audit trail."""

from __future__ import annotations

import click

from blockstore_cli.output import print_result
from blockstore_cli.settings import StoreCommand, example, settings


def build_log_deletes(group: str, items: str) -> click.Command:
    """Build the command for the command group `group`, whose volumes contain `items`."""

    @click.command(
        "log-deletes",
        cls=StoreCommand,
        epilog=example(f"blockstore {group} log-deletes photos on"),
        help=(
            f"Show or set whether deleted {items} are logged.\n\nWhile logging is on, `cluster events --kind "
            f"object-deleted` shows who deleted which {items}, and deleting is slower. It is off by default."
        ),
    )
    @click.argument("name")
    @click.argument("state", type=click.Choice(["on", "off"], case_sensitive=False), required=False)
    def log_deletes(name: str, state: str | None) -> None:
        with settings().open() as store:
            if state is not None:
                store.set_delete_logging(name, state == "on")
            is_on = store.delete_logging(name)
        print_result(
            {"name": name, "log_deletes": is_on},
            f"Deletions in {name} are {'logged' if is_on else 'not logged'}.",
        )

    return log_deletes
