"""`blockstore fs log`, `diff` and `restore`: commands for earlier versions of the files in a tree."""

from __future__ import annotations

import itertools
import os
import stat
import time
from collections import Counter
from contextlib import suppress
from functools import partial

import click

import blockstore
from blockstore.api.internal import snapshot_record_of
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound
from blockstore.formatting import escape_name
from blockstore_cli.files.change_output import format_undo_command
from blockstore_cli.files.history import (
    format_seen_in,
    missing_option,
    print_log,
    report_missing_restore,
    seen_in_to_json,
)
from blockstore_cli.output import ProgressLine, confirm, format_table, print_result
from blockstore_cli.settings import example, settings
from blockstore_cli.timestamps import format_timestamp
from blockstore_cli.trees.missing_entries import count_missing
from blockstore_cli.trees.paths import (
    TreeCommand,
    TreePathArgument,
    format_entry_size,
    parse_tree_path,
    parse_tree_snapshot,
    target_exists_error,
)

CHANGE_SYMBOLS = {"added": "+", "changed": "~", "removed": "-", "renamed": ">"}


@click.command("log", cls=TreeCommand, epilog=example("blockstore fs log home:/docs/a.txt"))
@click.argument("address", metavar="TREE:/PATH")
def log(address: str) -> None:
    """List the versions of a file or directory, newest first.

    Earlier versions come from snapshots. Use `blockstore fs restore` to restore one. If the path or an entry
    of the directory was deleted, the command names the newest snapshot that has deleted data and the
    snapshot with the most, and prints the commands that restore it.
    """
    tree_path = parse_tree_path(address)
    if tree_path.snapshot:
        raise InvalidRequest(
            "This command searches all snapshots. Use the form TREE:/PATH without @SNAPSHOT."
        )
    with settings().open() as store:
        tree = store.file_tree(tree_path.tree)
        versions = tree.log(tree_path.path)
        compared, counts = ProgressLine("compared", len(versions), 0), []
        for version in versions:
            counts.append(count_missing(tree, tree_path.path, version, versions[0].stat))
            compared.advance(1, 0)
    compared.end()
    is_directory = any(version.stat and stat.S_ISDIR(version.stat.st_mode) for version in versions)
    rows = [
        (format_timestamp(version.stat.st_mtime), format_entry_size(version.stat), format_seen_in(version))
        if version.stat
        else ("-", "absent", format_seen_in(version))
        for version in versions
    ]
    reports = [
        {
            "size": version.stat.st_size if version.stat else None,
            "mode": version.stat.st_mode if version.stat else None,
            "modified": version.stat.st_mtime if version.stat else None,
            **seen_in_to_json(version),
            **(missing.to_json() if is_directory else {}),
        }
        for version, missing in zip(versions, counts, strict=True)
    ]
    print_log(
        {"name": tree_path.path, "versions": reports},
        format_table(("MODIFIED", "SIZE", "SEEN IN"), rows, right="SIZE"),
        counts if is_directory else counts[:2],  # Of a deleted file, the last version is the one to restore.
        ["fs", "restore", "--missing", str(tree_path)],
    )


@click.command(
    "diff",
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
@missing_option
@click.option("-r", "--recursive", is_flag=True, hidden=True, expose_value=False)  # As for a bucket.
@click.option("--dry-run", is_flag=True, help="Show what would be restored, without changing anything.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation before replacing.")
def restore(
    source: str, target: str, at: str, replace: bool, missing: bool, dry_run: bool, yes: bool
) -> None:
    """Restore a file or directory from a snapshot.

    No file data is copied. If the target exists, the command fails unless you pass --replace. With --replace,
    it first takes a snapshot of the current state and prints a command that undoes the restore.

    With --missing, the command adds what the target lacks, and lists the paths that it did not restore.
    """
    if missing and replace:
        raise InvalidRequest("--missing never replaces anything. Pass either --missing or --replace.")
    source_path = parse_tree_path(source)
    if at and source_path.snapshot not in ("", at):
        raise InvalidRequest(f"Pass either @{source_path.snapshot} or --at, but not both.")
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
        snapshot = snapshot_record_of(tree.at(parse_tree_snapshot(tree, source_path.snapshot)))
        assert snapshot is not None
        arguments = source_path.path, snapshot.name, target_path.path, partial(restored.advance, n_bytes=0)
        if missing:
            result = tree.restore_missing(*arguments, dry_run=dry_run)
            restored.end()
            report_missing_restore(result, "item", dry_run=dry_run)
            return
        undo_snapshot = ""
        replaces = replace and _lexists(tree, target_path.path)
        if replaces and not dry_run:
            tree.at(snapshot.name).stat(source_path.path, follow_symlinks=False)
            confirm(f"Replace {target_path} with {source_path.path} from snapshot @{snapshot.name}", yes)
            undo_snapshot = _take_undo_snapshot(tree)
        try:
            n_names = tree.restore(*arguments, replace=replaces, dry_run=dry_run)
        except FileExistsError as error:
            raise target_exists_error(target_path.path) from error
    restored.end()
    report = {"name": str(target_path), "names": n_names, "snapshot": snapshot.name}
    text = (
        f"{'Would restore' if dry_run else 'Restored'} {target_path} "
        f"({n_names:,} item{'s' * (n_names != 1)}) from snapshot @{snapshot.name}, "
        f"taken {format_timestamp(snapshot.created)}."
    )
    if dry_run:
        report["replaces"] = replaces
        text += " This would replace the target and everything in it." * replaces + " Nothing was changed."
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
    except FileNotFoundError, NotADirectoryError:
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
