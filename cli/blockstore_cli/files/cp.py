"""`blockstore cp`: copying files and objects to, from and between buckets."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import click

from blockstore.errors import InvalidRequest
from blockstore.formatting import escape_name, format_size
from blockstore.sync.bucket_directions import SyncDirection
from blockstore.sync.bucket_sync import BucketPlan, execute_sync, plan_sync
from blockstore.sync.object_transfer import copy_object
from blockstore.sync.reporting import SkippedEntry
from blockstore_cli.address import (
    ObjectAddress,
    is_object_address,
    object_basename,
    parse_object_address,
    resolve_destination,
)
from blockstore_cli.files import skipped, transfers
from blockstore_cli.files.change_output import object_to_json
from blockstore_cli.files.copy_messages import CHANGE_SYMBOLS, format_deletion_prompt, uncopyable_files_error
from blockstore_cli.files.filter_options import FilteringCommand, filter_options, parse_filter_options
from blockstore_cli.files.objects import exact_option, get, put
from blockstore_cli.files.protected_files import protect_own_files
from blockstore_cli.files.sources import build_direction, build_multi_source_direction
from blockstore_cli.output import ProgressLine, confirm, print_result
from blockstore_cli.settings import example, settings
from blockstore_cli.trees.dispatch import ObjectCommand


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
        _copy_tree(direction, skip, checksum, dry_run, delete, yes)
    elif recursive:
        filters = parse_filter_options(include, exclude, exclude_from, files_from, sources)
        direction = build_direction(sources[0], target, filters, delete=delete)
        _copy_tree(direction, skip, checksum, dry_run, delete, yes)
    else:
        _copy_single(sources[0], target, exact)


def _reject_recursive_options(options: Mapping[str, object]) -> None:
    """Raise InvalidRequest if any of these options, which require -r, was given."""
    for option, value in options.items():
        if value not in (None, False, ()):
            raise InvalidRequest(f"--{option} requires -r.")


def _copy_single(source: str, target: str, exact: bool) -> None:
    """Copy one file or object by uploading, downloading or copying between buckets."""
    context = click.get_current_context()
    if is_object_address(source) and is_object_address(target):
        copy_between_buckets(parse_object_address(source, name_needed=True), target, exact)
    elif is_object_address(source):
        context.invoke(get, source=source, target=target, start=0, end=None)
    else:
        context.invoke(put, source=source, target=target, if_absent=False, if_etag=None, meta=(), exact=exact)


def copy_between_buckets(source: ObjectAddress, target: str, exact: bool) -> None:
    """Copy one object to another object address and print the result."""
    target_address = resolve_destination(target, object_basename(source.name), exact=exact)
    config = settings()

    async def copy() -> None:
        async with transfers.open_async_store(config) as store:
            bucket = await store.bucket(target_address.bucket)
            reader = await transfers.open_async_reader(store, source)
            progress = ProgressLine("copied", 1, (await reader.stat(source.name)).size)
            await copy_object(reader, source.name, bucket, target_address.name, progress)
            progress.end()
            info = await bucket.stat(target_address.name)
        print_result(
            object_to_json(info), f"Stored {escape_name(str(target_address))} ({format_size(info.size)})."
        )

    transfers.run(copy)


def _copy_tree(
    direction: SyncDirection, skip: bool, checksum: bool, dry_run: bool, delete: bool, yes: bool
) -> None:
    """Plan a recursive copy, then run it or, in a dry run, print its changes."""
    connect = partial(transfers.open_buckets, settings())
    plan = transfers.run(
        partial(plan_sync, direction, connect, ProgressLine, by_checksum=checksum, delete=delete)
    )
    blockers = [entry for entry in plan.left_out if entry.requires_skip_option]
    if blockers and not skip:
        raise uncopyable_files_error(blockers, len(plan.changes) + plan.n_equal)
    skipped.report_skipped(plan.left_out)
    if dry_run:
        for change in plan.changes + plan.extraneous:
            name = direction.target_name(change.name)
            print_result(
                {"change": change.kind, "name": name, "size": change.size},
                f"{CHANGE_SYMBOLS[change.kind]} {escape_name(name)}  {format_size(change.size)}",
            )
        _report(plan, ProgressLine("", 0, 0), plan.left_out, dry_run=True)
    else:
        if plan.extraneous:
            confirm(
                format_deletion_prompt([direction.target_name(entry.name) for entry in plan.extraneous]), yes
            )
        progress = ProgressLine("copied", len(plan.changes), sum(change.size for change in plan.changes))
        deleted, left_out = ProgressLine("deleted", len(plan.extraneous), 0), list[SkippedEntry]()
        transfers.run(partial(execute_sync, direction, connect, plan, progress, deleted, left_out.append))
        left_out.sort()
        skipped.report_skipped(left_out)
        plan.left_out.extend(left_out)
        _report(plan, progress, plan.left_out, dry_run=False)
    skipped.exit_if_skipped(plan.left_out, skip=skip)


def _report(plan: BucketPlan, progress: ProgressLine, left_out: list[SkippedEntry], *, dry_run: bool) -> None:
    """Print the final summary of a copy or a dry run."""
    n_deleted = len(plan.extraneous)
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
    print_result(report, text + "." + (" Nothing was changed." if dry_run else ""))
