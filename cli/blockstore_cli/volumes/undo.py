"""`blockstore undo`: bringing back what a command has deleted or replaced."""

from __future__ import annotations

from collections.abc import Sequence

import click

import blockstore
from blockstore.errors import InvalidRequest, UndoIncomplete
from blockstore.formatting import escape_name, format_count, format_size
from blockstore_cli.output import ProgressLine, confirm, format_table, print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings
from blockstore_cli.timestamps import format_timestamp, parse_one_time
from blockstore_cli.undoable import format_expiry, format_undo

type Volume = blockstore.Bucket | blockstore.FileTree


@click.command(
    cls=StoreCommand,
    epilog=example(
        "blockstore undo photos",
        "blockstore undo photos --list",
        "blockstore undo home --since '2 hours ago'",
    ),
)
@click.argument("name", metavar="VOLUME")
@click.argument("command", metavar="[ID]", required=False)
@click.option("--since", metavar="TIME", help="Undo all of your commands since this time.")
@click.option(
    "--even-deleted", is_flag=True, help="Also restore where a replacement or directory is gone now."
)
@click.option("--list", "lists", is_flag=True, help="List the last day's commands with their IDs.")
@click.option("--discard", is_flag=True, help="Make the command, or all commands, final and free the space.")
@click.option("--enable/--disable", default=None, help="Turn undo on or off for the volume's later commands.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def undo(
    name: str,
    command: str | None,
    since: str | None,
    even_deleted: bool,
    lists: bool,
    discard: bool,
    enable: bool | None,
    yes: bool,
) -> None:
    """Bring back what a command has deleted or replaced.

    `rm`, `mv`, `put`, `cp`, `fs rm`, `fs cp` and the web UI can be undone for a day, unless space runs short.
    Without an ID, this undoes your credential's last command in the bucket or file tree.

    A name that has changed since is left alone and listed, and the exit code is then 73. What the command
    added stays, except for the new names of objects that it renamed within the bucket.
    """
    n_modes = (since is not None) + lists + discard + (enable is not None)
    if n_modes > 1 or (command is not None and n_modes and not discard):
        raise click.UsageError("Pass only one of an ID, --since, --list, --discard, --enable and --disable.")
    with settings().open() as store:
        volume = open_undoable(store, name.removesuffix(":"))
        if lists:
            _print_commands(volume.undoable_commands())
        elif discard:
            _discard(volume, command, yes)
        elif enable is not None:
            volume.set_undo(enable)
            print_result(
                {"name": volume.name, "enabled": enable}, f"Undo is {'on' if enable else 'off'} in {name}."
            )
        else:
            _undo(volume, command, since, yes, even_deleted=even_deleted)


def open_undoable(store: blockstore.Store, name: str) -> Volume:
    kinds = {view.name: view.kind for view in (*store.file_trees(), *store.block_devices())}
    if kinds.get(name) == "block":
        error = InvalidRequest(f"{name!r} is a block device, whose writes cannot be undone.")
        raise error.with_remedy("`blockstore block rollback` returns it to a snapshot.")
    return store.file_tree(name) if name in kinds else store.bucket(name)


def _undo(volume: Volume, command: str | None, since: str | None, yes: bool, *, even_deleted: bool) -> None:
    time = None if since is None else parse_one_time(since)
    commands = volume.undo(command, since=time, dry_run=True).commands
    what = (
        f"`{escape_name(commands[0].text)}` of" if len(commands) == 1 else f"{len(commands):,} commands since"
    )
    confirm(f"Undo {what} {format_timestamp(commands[-1].time)}, which {_summarize(commands)}", yes)
    progress = ProgressLine("restored", sum(each.deleted + each.replaced for each in commands), 0)
    try:
        try:
            selected = commands[0].id if time is None else None
            result = volume.undo(
                selected,
                since=time,
                even_deleted=even_deleted,
                progress=lambda n_names: progress.advance(n_names, 0),
            )
        finally:
            progress.end()
    except KeyboardInterrupt:
        print_notice("Repeat the command to resume.")
        raise
    except UndoIncomplete as error:
        _print_result(volume, error.result)
        which = selected or "ID"  # Without an ID, the next undo would reverse the move.
        error.next_step = (
            f"Move away whatever is in the way, and run `{format_undo(volume.name)} {which} --even-deleted`."
            " To give up instead, pass --discard with the ID."
        )
        raise
    _print_result(volume, result)


def _summarize(commands: Sequence[blockstore.UndoableCommand]) -> str:
    counts = {
        "deleted": sum(each.deleted for each in commands),
        "replaced": sum(each.replaced for each in commands),
    }
    actions = " and ".join(f"{verb} {format_count(count, 'item')}" for verb, count in counts.items() if count)
    return f"{actions} ({format_size(sum(each.bytes for each in commands))})"


def _print_result(volume: Volume, result: blockstore.UndoResult) -> None:
    report = {
        "name": volume.name,
        "commands": [each.id for each in result.commands],
        "restored": result.restored,
        "conflicts": [{"name": name, "reason": reason} for name, reason in result.conflicts],
    }
    lines = [f"not restored: {escape_name(name)}: {reason}" for name, reason in result.conflicts]
    n_commands = len(result.commands)
    what = f"`{escape_name(result.commands[0].text)}`" if n_commands == 1 else f"{n_commands:,} commands"
    summary = f"Restored {format_count(result.restored, 'item')} in {volume.name}, from before {what}."
    print_result(report, "\n".join([*lines, summary]))


def _print_commands(commands: Sequence[blockstore.UndoableCommand]) -> None:
    if settings().json:
        for each in commands:
            print_result(each._asdict())
        return
    rows = [
        (
            each.id,
            format_timestamp(each.time),
            format_expiry(each.expires) if each.state == "kept" else each.state,
            f"{each.deleted + each.replaced:,}",
            format_size(each.bytes),
            each.user or "-",
            escape_name(each.text),
        )
        for each in commands
    ]
    table = format_table(
        ("ID", "TIME", "UNTIL", "ITEMS", "SIZE", "USER", "COMMAND"), rows, right="ITEMS,SIZE"
    )
    print_result(None, table or "No command can be undone.")


def _discard(volume: Volume, command: str | None, yes: bool) -> None:
    n_discarded = discard_after_asking(volume, command, yes)
    print_result(
        {"name": volume.name, "discarded": n_discarded}, f"Made {format_count(n_discarded, 'command')} final."
    )


def discard_after_asking(volume: Volume, command: str | None, yes: bool) -> int:
    """Discard one command or all, and return their number."""
    kept = [
        each for each in volume.undoable_commands() if each.state == "kept" and command in (None, each.id)
    ]
    if kept:
        question = (
            f"{format_count(len(kept), 'command')} in {volume.name} {_summarize(kept)}. Make that final"
        )
        confirm(question, yes)
    return volume.discard_undo(command)
