"""`blockstore fs log`, `diff` and `restore`: commands for earlier versions of the files in a tree."""

from __future__ import annotations

import itertools
import os
import time
from collections import Counter
from contextlib import suppress

import click

import blockstore
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound
from blockstore.formatting import escape_name, format_size
from blockstore_cli.files.history import format_seen_in, format_undo_command
from blockstore_cli.output import ProgressLine, confirm, format_table, print_result
from blockstore_cli.settings import example, settings
from blockstore_cli.timestamps import format_timestamp
from blockstore_cli.trees.paths import (
    TreeCommand,
    TreePathArgument,
    parse_tree_path,
    parse_tree_snapshot,
    target_exists_error,
)

CHANGE_SYMBOLS = {"added": "+", "changed": "~", "removed": "-", "renamed": ">"}


@click.command("log", cls=TreeCommand, epilog=example("blockstore fs log home:/docs/a.txt"))
@click.argument("address", metavar="TREE:/PATH")
def log(address: str) -> None:
    """List the versions of a file or directory, newest first.

    Earlier versions come from snapshots. Use `blockstore fs restore` to restore one.
    """
    tree_path = parse_tree_path(address)
    if tree_path.snapshot:
        raise InvalidRequest(
            "This command searches all snapshots. Use the form TREE:/PATH without @SNAPSHOT."
        )
    with settings().open() as store:
        versions = store.file_tree(tree_path.tree).log(tree_path.path)
    rows = [
        (format_timestamp(version.stat.st_mtime), format_size(version.stat.st_size), format_seen_in(version))
        if version.stat
        else ("-", "absent", format_seen_in(version))
        for version in versions
    ]
    reports = [
        {
            "size": version.stat.st_size if version.stat else None,
            "mode": version.stat.st_mode if version.stat else None,
            "modified": version.stat.st_mtime if version.stat else None,
            "current": version.is_current,
            "snapshots": version.n_snapshots,
            "first_snapshot": version.first_snapshot,
            "last_snapshot": version.last_snapshot,
            "first_taken": version.first_taken,
        }
        for version in versions
    ]
    print_result(
        {"name": tree_path.path, "versions": reports},
        format_table(("MODIFIED", "SIZE", "SEEN IN"), rows, right="SIZE"),
    )


@click.command(
    "diff",
    hidden=True,
    cls=TreeCommand,
    epilog=example("blockstore fs diff home@monday", "blockstore fs diff home@monday:/docs home@friday"),
)
@click.argument("since", metavar="TREE@SNAPSHOT[:/PATH]")
@click.argument("until", metavar="[TREE@SNAPSHOT]", default="")
def diff(since: str, until: str) -> None:
    """List the changes in a file tree since a snapshot.

    Compares the snapshot with a second snapshot, or with the current state. Each path is marked as added (+),
    changed (~), removed (-) or renamed (>).
    """
    old = parse_tree_path(since if ":" in since else f"{since}:/")
    new = parse_tree_path(until if ":" in until else f"{until}:/") if until else None
    if not old.snapshot or (new and not new.snapshot):
        raise InvalidRequest(
            "`fs diff` needs a snapshot in each argument. Use the form TREE@SNAPSHOT, such as home@monday."
        )
    if new and (new.tree != old.tree or new.path not in ("/", old.path)):
        raise InvalidRequest(
            f"Cannot compare {old} with {new}. Both must refer to the same path in the same file tree."
        )
    with settings().open() as store:
        tree = store.file_tree(old.tree)
        end_point = parse_tree_snapshot(tree, new.snapshot) if new else None
        changes = tree.diff(parse_tree_snapshot(tree, old.snapshot), end_point, old.path)
    for change in changes:
        print_result(
            {
                "change": change.kind, "name": change.path, "was": change.was,
                "old": _size_of(change.old), "new": _size_of(change.new),
            },
            f"{CHANGE_SYMBOLS[change.kind]} {escape_name(change.path)}"
            f"{change.was and '  was '}{escape_name(change.was)}",
        )  # fmt: skip
    counts = Counter[str](change.kind for change in changes)
    print_result(
        {kind: counts[kind] for kind in CHANGE_SYMBOLS},
        ", ".join(f"{counts[kind]:,} {kind}" for kind in CHANGE_SYMBOLS) + ".",
    )


def _size_of(stat_result: os.stat_result | None) -> int | None:
    """Return the file size from a stat result, or None if there is no result."""
    return None if stat_result is None else stat_result.st_size


@click.command(
    "restore",
    cls=TreeCommand,
    epilog=example(
        "blockstore fs restore home@monday:/docs",
        "blockstore fs restore home@monday:/a home:/b",
        "blockstore fs restore --replace home:/docs --at yesterday",
    ),
)
@click.argument("source", metavar="TREE@SNAPSHOT:/PATH")
@click.argument("target", metavar="[TREE:/PATH]", default="")
@click.option(
    "--at",
    metavar="WHEN",
    default="",
    help=(
        "Snapshot to restore from, as an alternative to @SNAPSHOT. WHEN is a snapshot name or a date and "
        "time. A time selects the last snapshot taken up to then."
    ),
)
@click.option("--replace", is_flag=True, help="Replace the target if it exists.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation before replacing.")
def restore(source: str, target: str, at: str, replace: bool, yes: bool) -> None:
    """Restore a file or directory from a snapshot.

    No file data is copied. If the target exists, the command fails unless you pass --replace. With --replace,
    it first takes a snapshot of the current state and prints a command that undoes the restore.
    """
    source_path = parse_tree_path(source)
    if at and not source_path.snapshot:
        source_path = source_path._replace(snapshot=at)
    target_path = (
        parse_tree_path(target) if target else TreePathArgument(source_path.tree, "", source_path.path)
    )
    if not source_path.snapshot or target_path.snapshot or target_path.tree != source_path.tree:
        raise InvalidRequest(
            "The source must have the form TREE@SNAPSHOT:/PATH. If you give a target, it must be "
            "TREE:/PATH in the same tree."
        )
    restored = ProgressLine("restored", 0, 0)
    with settings().open() as store:
        tree = store.file_tree(source_path.tree)
        snapshot = tree.at(parse_tree_snapshot(tree, source_path.snapshot)).record
        assert snapshot is not None
        undo_snapshot = ""
        if replace and _lexists(tree, target_path.path):
            tree.at(snapshot.name).stat(source_path.path, follow_symlinks=False)
            confirm(f"Replace {target_path} with {source_path.path} from snapshot @{snapshot.name}", yes)
            undo_snapshot = _take_undo_snapshot(tree)
        try:
            n_names = tree.restore(
                source_path.path,
                snapshot.name,
                target_path.path,
                lambda n_names: restored.advance(n_names, 0),
                replace=bool(undo_snapshot),
            )
        except FileExistsError as error:
            raise target_exists_error(target_path.path) from error
    restored.end()
    report = {"name": str(target_path), "names": n_names, "snapshot": snapshot.name}
    text = (
        f"Restored {target_path} ({n_names:,} item{'s' * (n_names != 1)}) from snapshot @{snapshot.name}, "
        f"taken {format_timestamp(snapshot.created)}."
    )
    if undo_snapshot:
        undo = format_undo_command(
            ["fs", "restore", "--replace", str(target_path._replace(snapshot=undo_snapshot))]
        )
        report |= {"safety": undo_snapshot, "undo": undo}
        text += (
            f"\nThe previous state is saved as snapshot @{undo_snapshot}. To undo, run:\n  "
            f"{escape_name(undo)}"
        )
    print_result(report, text)


def _lexists(tree: blockstore.FileTree, path: str) -> bool:
    """Return True if the path exists in the tree, without following a final symlink."""
    try:
        tree.stat(path, follow_symlinks=False)
    except NotFound:
        raise
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def _take_undo_snapshot(tree: blockstore.FileTree) -> str:
    """Take a snapshot from which the restore can be undone, and return its name."""
    stem = time.strftime("before-restore-%Y%m%d-%H%M%S")
    for number in itertools.count(1):
        name = stem if number == 1 else f"{stem}-{number}"
        with suppress(AlreadyExists):
            tree.snapshot(name)
            return name
    raise AssertionError("there is always another number")
