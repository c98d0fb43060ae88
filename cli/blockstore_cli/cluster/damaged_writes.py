"""The command `node discard-damaged`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click
import trio

from blockstore.daemon.setup.damaged_writes_driver import LostTail, discard_damaged_writes
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.formatting import format_count, format_size
from blockstore_cli.output import confirm, print_result
from blockstore_cli.settings import LocalCommand, example


@click.command("discard-damaged", cls=LocalCommand, epilog=example("blockstore node discard-damaged ./store"))
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def discard_damaged(directory: Path, yes: bool) -> None:
    """Give up damaged last writes, so that their volumes open again.

    DIRECTORY belongs to a stopped node or a closed embedded store. Unless another disk has an intact copy,
    each affected volume returns to its state before the damaged write.
    """

    def ask(tails: Sequence[LostTail]) -> None:
        confirm(f"Permanently discard {_describe(tails)}", yes)

    tails = trio.run(discard_damaged_writes, NodeDirectory(directory), ask)
    discarded = [
        {"volume": tail.header.chunk.volume, "disk": tail.header.disk, "bytes": tail.lost_bytes}
        for tail in tails
    ]
    text = f"Discarded {_describe(tails)}." if tails else "No last write is damaged."
    print_result({"discarded": discarded}, text)


def _describe(tails: Sequence[LostTail]) -> str:
    locations = ", ".join(
        f"{format_size(tail.lost_bytes)} of volume {tail.header.chunk.volume} on disk {tail.header.disk}"
        for tail in tails
    )
    return f"{format_count(len(tails), 'damaged write')} ({locations})"
