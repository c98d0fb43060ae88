"""The `blockstore erase` command, which removes a volume's deleted data from the store's files."""

from __future__ import annotations

from collections.abc import Iterator

import click
from msgspec.structs import asdict

import blockstore
from blockstore.errors import ErasureIncomplete
from blockstore.formatting import format_size
from blockstore_cli.output import ProgressLine, escape_lines, print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings
from blockstore_cli.volumes.undo import discard_after_asking, open_undoable

SHOWN_EVENTS_MAX = 20


@click.command(cls=StoreCommand, epilog=example("blockstore erase customers"))
@click.argument("volume")
@click.option("--yes", is_flag=True, help="Do not ask before discarding what `undo` keeps.")
def erase(volume: str, yes: bool) -> None:
    """Remove a volume's deleted data from the store's files.

    The command returns once no file holds anything that was deleted or overwritten in VOLUME, including
    names. VOLUME itself may have been deleted. Nothing readable is destroyed: if a snapshot, version, clone
    or offline disk still holds such data, the command names it and fails. Earlier commands can no longer
    be undone afterward.
    """
    line = ProgressLine("", 0, 0)

    def show_progress(stage: str, done_bytes: int, total_bytes: int) -> None:
        line.verb = f"{stage.capitalize()}. Percent rewritten:"
        line.n_bytes = total_bytes
        line.advance(100 * done_bytes // max(1, total_bytes) - line.items, done_bytes - line.bytes)

    with settings().open() as store:
        if any(view.name == volume for view in (*store.buckets(), *store.file_trees())):
            discard_after_asking(open_undoable(store, volume), None, yes)
        try:
            try:
                result = store.erase(volume, progress=show_progress)
            finally:
                line.end()
        except KeyboardInterrupt:
            print_notice("Repeat the command to resume.")
            raise
        except ErasureIncomplete as error:
            _print(error.result)
            raise
    _print(result)


def _print(result: blockstore.Erasure) -> None:
    report = {
        "name": result.name,
        "erased": not result.obstacles,
        "rewritten_bytes": result.rewritten_bytes,
        "obstacles": [asdict(each) for each in result.obstacles],
        "external": [asdict(each) for each in result.external],
        "events": [asdict(each) for each in result.events],
    }
    print_result(report, escape_lines("\n".join(_describe(result))))


def _describe(result: blockstore.Erasure) -> Iterator[str]:
    if result.obstacles:
        yield f"These still hold deleted data of {result.name}:"
        yield from (f"  {each.text}" for each in result.obstacles)
    else:
        yield f"Erased the deleted data of {result.name}, and rewrote {format_size(result.rewritten_bytes)}."
    if result.external:
        yield "These are out of reach:"
        yield from (f"  {each.text}" for each in result.external)
    if result.events:
        yield "These audit events name objects, and stay:"
        yield from (f"  {each.number}: {each.text}" for each in result.events[:SHOWN_EVENTS_MAX])
        if (n_others := len(result.events) - SHOWN_EVENTS_MAX) > 0:
            yield f"  --json lists {n_others:,} more."
