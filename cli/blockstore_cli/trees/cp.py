"""`blockstore fs cp`: copying files and directories to and from a file tree."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

import click

import blockstore
from blockstore.api.internal import open_for_bulk
from blockstore.errors import AlreadyExists, InvalidRequest
from blockstore.formatting import escape_name, format_size
from blockstore.sync.buckets.reporting import SkippedEntry
from blockstore.sync.callbacks import Copied, OnProgress, OnSkipped
from blockstore.sync.trees.plan import CopyPlan
from blockstore.sync.trees.planning import CopyMode, Source, Target, read_source_status
from blockstore.sync.trees.upload import copy_stream
from blockstore.trees.bulk.blocking_tree import BulkTree
from blockstore_cli.address import is_object_address
from blockstore_cli.files.copy_messages import (
    CHANGE_SYMBOLS,
    force_delete_option,
    format_deletion_prompt,
    refuse_own_folder,
)
from blockstore_cli.files.filter_options import (
    FilteringCommand,
    filter_options,
    parse_filter_options,
)
from blockstore_cli.files.output_streams import open_output_stream
from blockstore_cli.files.protected_files import protect_own_files, report_spared
from blockstore_cli.files.skipped import describe_skipped, exit_if_skipped, report_skipped
from blockstore_cli.files.sources import is_contents_only
from blockstore_cli.output import ProgressLine, print_result
from blockstore_cli.settings import example, settings
from blockstore_cli.trees.copy_arguments import build_local_sources, open_tree_sources, plan_steps
from blockstore_cli.trees.overlaps import refuse_copy_into_itself, refuse_inner_mount
from blockstore_cli.trees.paths import (
    TreeCommand,
    TreePathArgument,
    open_tree,
    parse_tree_path,
    target_exists_error,
    write_file_to_stream,
)
from blockstore_cli.trees.reference_copy import find_reference_copy, locate_sources, open_sources
from blockstore_cli.undoable import Undoable, permanent_option


class TreeCopyCommand(FilteringCommand, TreeCommand):
    pass


@click.command(
    "cp",
    cls=TreeCopyCommand,
    epilog=example(
        "blockstore fs cp ./photos home:/photos",
        "blockstore fs cp --exclude '*.tmp' --exclude /cache/ ./work home:/work",
        "blockstore fs cp --delete ./photos home:/photos",
        "blockstore fs cp home@monday:/docs ./docs",
        "blockstore fs cp home:/experiments/1 home:/experiments/2",
        "pg_dump shop | blockstore fs cp - home:/dumps/shop.sql",
    ),
)
@click.argument("sources", metavar="SOURCE...", nargs=-1, required=True)
@click.argument("target")
@click.option(
    "-r", "--recursive", is_flag=True, help="Has no effect. Directories are always copied recursively."
)
@filter_options()
@click.option("--replace", is_flag=True, help="Overwrite existing files that differ from the source.")
@click.option(
    "--delete",
    is_flag=True,
    help="Delete files under TARGET that are not in SOURCE. Implies --replace.",
)
@click.option(
    "--dry-run", is_flag=True, help="Show what would be copied and deleted, without changing anything."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation before deleting.")
@click.option("--skip", is_flag=True, help="Skip files that cannot be copied, and exit successfully.")
@force_delete_option
@permanent_option
def cp(
    sources: tuple[str, ...],
    target: str,
    recursive: bool,
    include: tuple[str, ...],
    exclude: tuple[str, ...],
    exclude_from: tuple[str, ...],
    files_from: str | None,
    replace: bool,
    delete: bool,
    dry_run: bool,
    yes: bool,
    skip: bool,
    force: bool,
    permanent: bool,
) -> None:
    """Copy files and directories to, from or within a file tree.

    Links, modes, owners, times and extended attributes are preserved. Use `-` for standard input or output.

    If SOURCE is a directory, its contents are copied into TARGET. If SOURCE is a file and TARGET is a
    directory, the file is copied into that directory. With several sources, TARGET is a directory and each
    source keeps its name. To copy only the contents of one of these sources, add a trailing slash: `a` is
    copied to TARGET/a, but the files in `a/` are copied directly into TARGET.

    Unchanged files are skipped. When you copy a directory, existing files are overwritten only if you pass
    --replace or --delete. Without these options, a target file that differs from its source causes an error,
    and a local TARGET must not exist yet unless you are resuming an interrupted copy.

    Include and exclude patterns are checked in the order given, and the first match wins. --delete does not
    delete excluded files, and refuses several sources if one has a trailing slash.

    One source is copied to a new name in the same tree by reference, without moving data. Either side may be
    a local path inside a mount of that tree.
    """
    is_upload = is_object_address(target)
    is_within_tree = all(is_object_address(source) == is_upload for source in sources)
    if not is_within_tree and any(is_object_address(source) == is_upload for source in sources):
        raise InvalidRequest(
            "The sources must all be local paths or all be TREE:/PATH. If a local name contains a colon, "
            "write it as ./NAME."
        )
    mounted_sources = locate_sources(sources, target) if is_within_tree and not is_upload else []
    _refuse_combinations(sources, target, files_from, delete=delete, dry_run=dry_run)
    filters = parse_filter_options(include, exclude, exclude_from, files_from, sources)
    if files_from is not None and is_upload and (sources[0] == "-" or os.path.isfile(sources[0])):
        raise _files_from_error(sources[0])
    progress, skipped = ProgressLine("copied", 0, 0), list[SkippedEntry]()
    mode = CopyMode.of(replace=replace, delete=delete)

    def record_skipped(path: str, error: Exception) -> None:
        skipped.append(describe_skipped(path, error))

    blockstore.keep_freed_memory()
    protect_own_files()
    undo, volume = Undoable(*["--delete"] * delete, *sources, target, permanent=permanent or dry_run), None
    with undo, settings().open() as store, ExitStack() as stack:
        if mounted_sources and mode is not CopyMode.ADD:
            refuse_inner_mount(store, target)
        has_options = bool(include or exclude or exclude_from or files_from is not None or delete or dry_run)
        shortcut = None if has_options or len(sources) > 1 else find_reference_copy(store, sources[0], target)
        plan, copy = CopyPlan([]), None
        if shortcut is not None:
            copy = shortcut.run
        elif is_upload and is_within_tree:
            raise InvalidRequest(
                "A copy between two TREE:/PATH arguments needs one source in the target's tree or its "
                "snapshots, a target that does not exist in a directory that does, and no filters, --delete "
                "or --dry-run."
            ).with_remedy("Otherwise, mount the target's tree and name the target by its local path.")
        elif is_upload:
            tree_path = parse_tree_path(target)
            tree, volume = open_tree(store, tree_path), tree_path.tree
            if sources[0] == "-":
                copy = partial(_upload_standard_input, open_for_bulk(tree), tree_path)
            else:
                into = Target(tree_path.path, open_for_bulk(tree))
                plan = CopyPlan(plan_steps(build_local_sources(sources), into, filters, mode, record_skipped))
            if replace or delete or not all(map(os.path.isdir, sources)):  # Otherwise it only adds.
                stack.enter_context(undo.cover(tree))
        else:
            tree_paths = open_sources(store, sources, mounted_sources) or list(map(parse_tree_path, sources))
            if files_from is not None and not _is_directory(store, tree_paths[0]):
                raise _files_from_error(sources[0])
            if len(tree_paths) == 1 and not dry_run and _write_to_stream(store, tree_paths[0], target):
                return
            steps = plan_steps(
                open_tree_sources(store, tree_paths), Target(target), filters, mode, record_skipped
            )
            if mounted_sources:
                refuse_copy_into_itself(store, steps)
            plan = CopyPlan(steps)
        report_spared(plan.spared)
        if plan.extraneous:
            refuse_own_folder(sources, target, lambda name: not force and plan.deletes_folder(name))
        if dry_run:
            _print_plan(plan, record_skipped)
            report_skipped(skipped)
            exit_if_skipped(skipped, skip=skip)
            return
        if plan.extraneous:
            undo.confirm(format_deletion_prompt(plan.extraneous), yes, volume)
        with _advise_on_existing(target, mode):
            copied = (copy or plan.execute)(progress.advance, record_skipped)
    progress.end()
    report_skipped(skipped)
    _print_totals(copied, len(plan.extraneous), skipped, undo, delete=delete)
    exit_if_skipped(skipped, skip=skip)


def _refuse_combinations(
    sources: Sequence[str], target: str, files_from: str | None, *, delete: bool, dry_run: bool
) -> None:
    if dry_run and "-" in (*sources, target):
        raise InvalidRequest("--dry-run cannot be used with standard input or output.")
    if len(sources) > 1 and ("-" in (*sources, target) or files_from is not None):
        raise InvalidRequest(
            "Several sources cannot be combined with --files-from, standard input or standard output."
        )
    if (
        len(sources) > 1
        and delete
        and any(is_contents_only(argument.partition(":")[2] or argument) for argument in sources)
    ):
        raise InvalidRequest(
            "--delete cannot be used with several sources if one of them ends in a slash. Remove the "
            "trailing slashes, so that each source is copied under its own name."
        )


def _upload_standard_input(
    tree: BulkTree, tree_path: TreePathArgument, on_progress: OnProgress, on_skipped: OnSkipped
) -> Copied:
    """Copy standard input to a file that appears only when it is complete."""
    path = tree_path.path
    if path.endswith("/") or (tree.exists(path) and stat.S_ISDIR(tree.stat(path).st_mode)):
        raise InvalidRequest(f"{tree_path} is a directory. Add a file name to the target.")
    return Copied(1, copy_stream(tree, sys.stdin.buffer, path, partial(on_progress, 0)))


@contextmanager
def _advise_on_existing(target: str, mode: CopyMode) -> Generator[None]:
    try:
        yield
    except AlreadyExists:
        raise
    except FileExistsError as error:
        refusal = target_exists_error(str(error.filename or target))
        if mode is not CopyMode.ADD:
            refusal.next_step = "The copy needs a directory there. Remove it, or choose another target."
        raise refusal from error


def _print_totals(
    copied: Copied, n_deleted: int, skipped: Sequence[SkippedEntry], undo: Undoable, *, delete: bool
) -> None:
    report: dict[str, object] = {"names": copied.names, "bytes": copied.n_bytes}
    if delete:
        report["deleted"] = n_deleted
    if skipped:
        report["left_out"] = [{"name": argument.name, "reason": argument.reason} for argument in skipped]
    text = f"Copied {copied.names:,} item{'s' * (copied.names != 1)}, {format_size(copied.n_bytes)}"
    text += f"; deleted {n_deleted:,}" if n_deleted else ""
    text += f"; {len(skipped):,} skipped" if skipped else ""
    print_result(report | undo.report(), f"{text}.{undo.describe(has_destroyed=bool(n_deleted))}")


def _files_from_error(source: str) -> InvalidRequest:
    """Build the error for using --files-from with a source that is not a directory."""
    return InvalidRequest(
        f"--files-from requires a source directory, but {escape_name(source)} is not a directory."
    )


def _is_directory(store: blockstore.Store, tree_path: TreePathArgument) -> bool:
    return stat.S_ISDIR(open_tree(store, tree_path).stat(tree_path.path).st_mode)


def _print_plan(plan: CopyPlan, on_blocked: OnSkipped) -> None:
    """Print the changes and totals of a dry run."""
    n_names = n_bytes = 0
    for step in plan.list_changes(on_blocked):
        n_names += 1
        n_bytes += step.size
        print_result(
            {"change": step.kind, "name": step.name, "size": step.size},
            f"{CHANGE_SYMBOLS[step.kind]} {escape_name(step.name)}  {format_size(step.size)}",
        )
    for path in plan.extraneous:
        print_result(
            {"change": "removed", "name": path, "size": 0}, f"{CHANGE_SYMBOLS['removed']} {escape_name(path)}"
        )
    n_deleted = len(plan.extraneous)
    text = f"Would copy {n_names:,} item{'s' * (n_names != 1)}, {format_size(n_bytes)}"
    text += f"; would delete {n_deleted:,}" if n_deleted else ""
    print_result({"names": n_names, "bytes": n_bytes, "deleted": n_deleted}, f"{text}. Nothing was changed.")


def _write_to_stream(store: blockstore.Store, tree_path: TreePathArgument, target: str) -> bool:
    """Write the file to `target` and return True if that is a stream. Otherwise return False."""
    tree = open_tree(store, tree_path)
    source = Source(tree_path.path, tree_path.name, open_for_bulk(tree))
    is_directory = stat.S_ISDIR(read_source_status(source).st_mode)
    with open_output_stream(target) as stream:
        if stream is None:
            return False
        if is_directory:
            raise InvalidRequest(
                f"{tree_path} is a directory, but only a single file can be written to {target}."
            )
        write_file_to_stream(tree, tree_path.path, stream)
    return True
