"""`blockstore cp`: copying files and objects to, from and between buckets."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import click

from blockstore import ObjectInfo
from blockstore.errors import InvalidRequest
from blockstore.formatting import escape_name, format_size
from blockstore.sync.buckets.adapter import BucketPlan, Connect, execute_sync, plan_sync
from blockstore.sync.buckets.directions import SyncDirection
from blockstore.sync.buckets.object_transfer import copy_object
from blockstore.sync.buckets.reporting import SkippedEntry
from blockstore_cli.address import (
    ObjectAddress,
    is_object_address,
    object_basename,
    parse_object_address,
    resolve_destination,
)
from blockstore_cli.files import skipped, transfers
from blockstore_cli.files.copy_messages import (
    CHANGE_SYMBOLS,
    force_delete_option,
    format_deletion_prompt,
    refuse_own_folder,
    uncopyable_files_error,
)
from blockstore_cli.files.filter_options import FilteringCommand, filter_options, parse_filter_options
from blockstore_cli.files.objects import exact_option, get, print_stored, put
from blockstore_cli.files.protected_files import protect_own_files
from blockstore_cli.files.sources import build_direction, build_multi_source_direction
from blockstore_cli.output import ProgressLine, print_result
from blockstore_cli.settings import example, settings
from blockstore_cli.trees.dispatch import ObjectCommand
from blockstore_cli.undoable import Undoable, permanent_option


class ObjectCopyCommand(FilteringCommand, ObjectCommand):
    pass


@click.command(
    cls=ObjectCopyCommand,
    epilog=example(
        "blockstore cp report.pdf docs:2026/",
        "blockstore cp -r ./pictures photos:2026",
        "blockstore cp -r --exclude '*.tmp' --exclude /cache/ ./work docs:work",
        "blockstore cp -r --delete --dry-run photos:2026 ./copy",
        "find . -type f -newer last -print0 | blockstore cp -r --files-from - . docs:work",
    ),
)
@click.argument("sources", metavar="SOURCE...", nargs=-1, required=True)
@click.argument("target")
@click.option("-r", "--recursive", is_flag=True, help="Copy a directory, or all objects under BUCKET:PREFIX.")
@filter_options("Requires -r.")
@click.option("--skip", is_flag=True, help="Skip files that cannot be copied, and exit successfully.")
@click.option(
    "--checksum", is_flag=True, help="Also compare unchanged files, to repair damaged copies. Requires -r."
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Show what would be copied and deleted, without changing anything. Requires -r.",
)
@click.option(
    "--delete",
    is_flag=True,
    help="Delete files and objects under TARGET that are not in SOURCE. Requires -r.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation before deleting.")
@force_delete_option
@permanent_option
@exact_option
def cp(
    sources: tuple[str, ...],
    target: str,
    recursive: bool,
    include: tuple[str, ...],
    exclude: tuple[str, ...],
    exclude_from: tuple[str, ...],
    files_from: str | None,
    skip: bool,
    checksum: bool,
    dry_run: bool,
    delete: bool,
    yes: bool,
    force: bool,
    permanent: bool,
    exact: bool,
) -> None:
    """Copy files to, from or between buckets.

    SOURCE may be in a snapshot. With -r, unchanged files are skipped, so you can rerun an interrupted copy.
    Downloads never write outside TARGET, even if an object name contains `..`.

    With several sources, TARGET is a folder and each source keeps its name. To copy only the contents of a
    source directory with -r, add a trailing slash: `a` is copied to TARGET/a, but the files in `a/` are
    copied directly into TARGET.

    Include and exclude patterns are checked in the order given, and the first match wins. --delete does not
    delete excluded files.
    """
    for source in sources:
        if not is_object_address(source) and not is_object_address(target):
            raise InvalidRequest(
                f"{source!r} and {target!r} are both local paths, but the source or the target must be "
                "a bucket. To name a bucket, add a colon, as in photos: or photos:NAME."
            )
    protect_own_files()
    if exact and (recursive or len(sources) > 1):
        raise InvalidRequest(
            "--exact applies to a single object. It cannot be used with -r or with several sources."
        )
    if not recursive:
        _reject_recursive_options(
            {
                "checksum": checksum, "dry-run": dry_run, "delete": delete, "include": include,
                "exclude": exclude, "exclude-from": exclude_from, "files-from": files_from,
            }
        )  # fmt: skip
    if len(sources) > 1:
        if "-" in sources:
            raise InvalidRequest(
                "Standard input cannot be combined with other sources. To copy a file named '-', write ./- "
                "instead."
            )
        if files_from is not None:
            raise InvalidRequest("--files-from requires exactly one source directory.")
        rules = parse_filter_options(include, exclude, exclude_from, None, sources).rules
        direction = build_multi_source_direction(sources, target, rules, recursive=recursive, delete=delete)
    elif recursive:
        filters = parse_filter_options(include, exclude, exclude_from, files_from, sources)
        direction = build_direction(sources[0], target, filters, delete=delete)
    else:
        _copy_single(sources[0], target, exact, permanent)
        return
    options = ["-r"] * recursive + ["--delete"] * delete
    with Undoable(*options, *sources, target, permanent=permanent or dry_run) as undo:
        bucket = parse_object_address(target).bucket if is_object_address(target) else None
        connect = partial(transfers.open_buckets, settings(), undo, bucket)
        plan = transfers.run(
            partial(plan_sync, direction, connect, ProgressLine, by_checksum=checksum, delete=delete)
        )
        _check_skipped(plan, skip)
        if plan.extraneous:
            refuse_own_folder(sources, target, lambda name: not force and name in plan.vanishing)
        if dry_run:
            _print_plan(direction, plan, undo)
        else:
            if plan.extraneous:
                names = [direction.target_name(entry.name) for entry in plan.extraneous]
                undo.confirm(format_deletion_prompt(names), yes, bucket)
            _execute(direction, connect, plan, undo)
    skipped.exit_if_skipped(plan.left_out, skip=skip)


def _reject_recursive_options(options: Mapping[str, object]) -> None:
    """Raise InvalidRequest if any of these options, which require -r, was given."""
    for option, value in options.items():
        if value not in (None, False, ()):
            raise InvalidRequest(f"--{option} requires -r.")


def _copy_single(source: str, target: str, exact: bool, permanent: bool) -> None:
    """Copy one file or object by uploading, downloading or copying between buckets."""
    context = click.get_current_context()
    if is_object_address(source) and is_object_address(target):
        copy_between_buckets(parse_object_address(source, name_needed=True), target, exact, permanent)
    elif is_object_address(source):
        context.invoke(get, source=source, target=target, start=0, end=None)
    else:
        context.invoke(put, source=source, target=target, meta=(), exact=exact, permanent=permanent)


def copy_between_buckets(source: ObjectAddress, target: str, exact: bool, permanent: bool) -> None:
    """Copy one object to another object address and print the result."""
    target_address = resolve_destination(target, object_basename(source.name), exact=exact)
    config = settings()

    async def copy() -> ObjectInfo:
        async with transfers.open_async_store(config) as store:
            bucket = await store.bucket(target_address.bucket)
            reader = await transfers.open_async_reader(store, source)
            progress = ProgressLine("copied", 1, (await reader.stat(source.name)).size)
            async with undo.cover_async(bucket):
                await copy_object(reader, source.name, bucket, target_address.name, progress)
            progress.end()
            return await bucket.stat(target_address.name)

    with Undoable(str(source), target, permanent=permanent) as undo:
        info = transfers.run(copy)
    print_stored(target_address, info, undo)


def _check_skipped(plan: BucketPlan, skip: bool) -> None:
    blockers = [entry for entry in plan.left_out if entry.requires_skip_option]
    if blockers and not skip:
        raise uncopyable_files_error(blockers, len(plan.changes) + plan.n_equal)
    skipped.report_skipped(plan.left_out)


def _print_plan(direction: SyncDirection, plan: BucketPlan, undo: Undoable) -> None:
    for change in plan.changes + plan.extraneous:
        name = direction.target_name(change.name)
        print_result(
            {"change": change.kind, "name": name, "size": change.size},
            f"{CHANGE_SYMBOLS[change.kind]} {escape_name(name)}  {format_size(change.size)}",
        )
    _report(plan, ProgressLine("", 0, 0), undo, dry_run=True)


def _execute(direction: SyncDirection, connect: Connect, plan: BucketPlan, undo: Undoable) -> None:
    progress = ProgressLine("copied", len(plan.changes), sum(change.size for change in plan.changes))
    deleted, left_out = ProgressLine("deleted", len(plan.extraneous), 0), list[SkippedEntry]()
    transfers.run(partial(execute_sync, direction, connect, plan, progress, deleted, left_out.append))
    left_out.sort()
    skipped.report_skipped(left_out)
    plan.left_out.extend(left_out)
    _report(plan, progress, undo, dry_run=False)


def _report(plan: BucketPlan, progress: ProgressLine, undo: Undoable, *, dry_run: bool) -> None:
    """Print the final summary of a copy or a dry run."""
    n_deleted, left_out = len(plan.extraneous), plan.left_out
    report = {
        "objects": len(plan.changes) if dry_run else progress.items,
        "bytes": sum(change.size for change in plan.changes) if dry_run else progress.bytes,
        "seconds": round(progress.seconds(), 3),
        "equal": plan.n_equal,
        "deleted": n_deleted,
        "left_out": [{"name": entry.name, "reason": entry.reason} for entry in left_out],
    }
    objects = f"{report['objects']:,} object{'s' * (report['objects'] != 1)}"
    text = f"Would copy {objects}" if dry_run else f"Copied {progress.summary()}"
    text += f"; {plan.n_equal:,} unchanged" if plan.n_equal else ""
    text += f"; {'would delete' if dry_run else 'deleted'} {n_deleted:,}" if n_deleted else ""
    text += f"; {len(left_out):,} skipped" if left_out else ""
    has_destroyed = bool(n_deleted) or any(change.kind == "changed" for change in plan.changes)
    ending = " Nothing was changed." if dry_run else undo.describe(has_destroyed=has_destroyed)
    print_result(report | undo.report(), f"{text}.{ending}")
