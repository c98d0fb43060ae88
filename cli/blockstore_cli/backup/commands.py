"""The `blockstore backup` group, with init, run, list, verify, prune, export, import and drill."""

from __future__ import annotations

from pathlib import Path
from random import Random

import click

from blockstore.api.internal import bridge_of
from blockstore.backup.histories import EARLY, group_histories, matches_cluster, newest_of
from blockstore.backup.key_names import fetch_key_names
from blockstore.backup.mirror import copy_repository
from blockstore.backup.objects import list_backed_up_objects
from blockstore.backup.prune import PruneResult, prune
from blockstore.backup.rebuild.sets import remove_from_sets
from blockstore.backup.repository import Repository, create
from blockstore.backup.snapshot_reader import BackupResult, OnProgress
from blockstore.backup.store_backup import (
    back_up,
    fetch_valid_credentials,
    find_retention_reasons,
    lower_priority,
)
from blockstore.backup.verify import drill, schedule_repair, verify_files, verify_values
from blockstore.backup.versioning import LOCKED, OmittedHistory
from blockstore.backup.volume import BackupVolume
from blockstore.errors import BlockStoreError, Corrupt, InvalidRequest, NotFound, SnapshotHeld
from blockstore.formatting import escape_name, format_size
from blockstore.schedules.normalization import normalize_rules, normalize_zone
from blockstore.schedules.retention import parse_rules
from blockstore.schedules.slots import parse_zone
from blockstore_cli.address import parse_object_address
from blockstore_cli.backup.archive_checks import record_verification
from blockstore_cli.backup.holds_and_keys import find_versions, hold, release
from blockstore_cli.backup.holds_and_keys import key as key_group
from blockstore_cli.backup.rebuild import rebuild
from blockstore_cli.backup.restore import (
    at_option,
    choose_selector,
    choose_version,
    cluster_option,
    repository_argument,
    restore,
)
from blockstore_cli.backup.schedule import schedule, unschedule
from blockstore_cli.backup.unlock import (
    key_option,
    locate_repository,
    read_new_secret,
    unlock_in_background,
    unlock_repository,
)
from blockstore_cli.output import ProgressLine, confirm, format_table, print_notice, print_result
from blockstore_cli.renamed_option import RenamedOption
from blockstore_cli.settings import CommandGroup, LocalCommand, example, settings
from blockstore_cli.timestamps import format_timestamp


@click.group(cls=CommandGroup)
def backup() -> None:
    """Create, verify and restore encrypted backups.

    Backups are stored outside the store, in a backup repository. REPOSITORY is a directory or a URL such as
    s3://BUCKET/PREFIX.
    """


backup.add_command(restore)
backup.add_command(rebuild)
backup.add_command(schedule)
backup.add_command(hold)
backup.add_command(release)
backup.add_command(key_group)
backup.add_command(unschedule)


@backup.command("init", cls=LocalCommand, epilog=example("blockstore backup init /mnt/disk/backups"))
@repository_argument
@key_option
def init(repository: str, key_file: Path | None) -> None:
    """Create a backup repository.

    The repository is encrypted with a passphrase or a key file. The command prints a recovery key that also
    unlocks the repository. Keep the recovery key in a safe place, away from the store.
    """
    _, recovery = create(locate_repository(repository), read_new_secret(key_file))
    print_result(
        {"repository": repository, "recovery_key": recovery},
        f"Created backup repository {repository}. Write down its recovery key, which is shown only once:\n  "
        f"{recovery}",
    )


@backup.command(
    "run",
    epilog=example("blockstore backup run /mnt/disk/backups", "blockstore backup run s3://vault/ours photos"),
)
@repository_argument
@click.argument("names", metavar="[NAME]...", nargs=-1)
@key_option
def run(repository: str, names: tuple[str, ...], key_file: Path | None) -> None:
    """Back up the named volumes, or all volumes.

    Backups are incremental: only changed data is read and stored. To resume an interrupted backup, run the
    command again. Unreadable data is reported and skipped, and the next backup retries it.
    """
    lower_priority()
    progress = ProgressLine("read", 0, 0)
    exit_code, will_retry = 0, False

    def begin(name: str) -> OnProgress:
        nonlocal progress
        progress = ProgressLine(f"{name}: read", 0, 0)
        return progress.advance

    with unlock_in_background(repository, key_file) as wait_for_repository, settings().open() as store:
        files = wait_for_repository()
        is_empty = True
        results = back_up(
            store, files, names, lambda: fetch_valid_credentials(store), begin, on_notice=print_notice
        )
        for name, result in results:
            progress.end()
            is_empty = False
            if isinstance(result, BlockStoreError):
                print_notice(f"Could not back up {name}: {result} {result.next_step}")
                exit_code = result.exit_code if isinstance(result, Corrupt) else exit_code or result.exit_code
                will_retry = True
                continue
            _print_backup_result(name, result, progress)
            for key, reason in result.unread.items():
                print_notice(f"skipped: {name}:{escape_name(result.names[key])}: {reason}")
                exit_code = Corrupt.exit_code
            will_retry |= len(result.unread) > len(result.oversized)
        if is_empty:
            print_result({}, "The store has no volumes to back up.")
    if exit_code:
        retry_notice = " The next backup will retry the missing data." if will_retry else ""
        print_notice(f"Everything else was backed up.{retry_notice}")
        click.get_current_context().exit(exit_code)


def _print_backup_result(bucket: str, result: BackupResult, progress: ProgressLine) -> None:
    """Print the counts, sizes and duration of one volume's backup."""
    report = {
        "bucket": bucket,
        "version": result.path.rpartition("/")[2],
        "objects": result.n_keys,
        "bytes": result.n_bytes,
        "changed": result.n_changed,
        "reread": result.n_reread,
        "read_bytes": result.n_read_bytes,
        "stored_bytes": result.n_stored_bytes,
        "seconds": round(progress.seconds(), 3),
        "unread": [*dict.fromkeys(result.names[key] for key in result.unread)],
        "omitted_versions": result.omitted.n_versions,
        "omitted_locks": result.omitted.versioning == LOCKED,
    }
    reread = f"{result.n_reread:,} unchanged but read again as a precaution, " if result.n_reread else ""
    print_result(
        report,
        f"{bucket}: {result.n_keys:,} entries, {format_size(result.n_bytes)}; {result.n_changed:,} changed, "
        f"{reread}{format_size(result.n_read_bytes)} read, {format_size(result.n_stored_bytes)} stored in "
        f"{progress.seconds():.1f} s.{_describe_omitted(result.omitted)}",
    )


def _describe_omitted(omitted: OmittedHistory) -> str:
    if not omitted.versioning:
        return ""
    count = "not counted yet" if omitted.n_versions is None else f"{omitted.n_versions:,}"
    locks = " Retentions and legal holds are not saved." if omitted.versioning == LOCKED else ""
    return f" The backup omits noncurrent versions and delete markers ({count}).{locks}"


@backup.command(
    "list",
    cls=LocalCommand,
    epilog=example(
        "blockstore backup list /mnt/disk/backups", "blockstore backup list /mnt/usb photos:2026/"
    ),
)
@repository_argument
@click.argument("what", metavar="[BUCKET[:PREFIX]]", default="")
@at_option
@cluster_option
@key_option
def list_versions(repository: str, what: str, at: str, cluster: str, key_file: Path | None) -> None:
    """List backup versions, or the objects in a version.

    With a colon after BUCKET, the command lists the objects in the newest version, or in the version that
    --at selects.
    """
    files = unlock_repository(repository, key_file)
    if ":" not in what:
        if at:
            raise InvalidRequest(
                "--at applies only when listing objects. Add a colon after the bucket name: "
                f"'{what or 'BUCKET'}:'."
            )
        _list_versions(files, what, cluster)
        return
    address = parse_object_address(what)
    selected = choose_version(files, address.bucket, choose_selector(address, at), cluster)
    for entry in list_backed_up_objects(files, selected.version, address.name):
        print_result(
            {"name": entry.name, "size": entry.size, "modified": entry.modified, "metadata": entry.metadata},
            f"{format_size(entry.size):>9}  {format_timestamp(entry.modified)}  {escape_name(entry.name)}",
        )


def _list_versions(repository: Repository, volume: str, cluster: str) -> None:
    """Print the backup versions that match the volume and cluster, and report damaged ones."""
    damaged: dict[str, str] = {}
    matching = [
        entry
        for entry in group_histories(repository.versions(volume, damaged))
        if matches_cluster(entry.clusters, cluster)
    ]
    versions = [(entry, history.clusters[0] or EARLY) for history in matching for entry in history.versions]
    has_several = len({cluster_id for _, cluster_id in versions}) > 1
    for reason in damaged.values():
        print_notice(f"skipped: {reason}")
    report = [
        {
            "bucket": entry.version.name,
            "version": entry.name,
            "taken": entry.version.taken,
            "objects": entry.version.n_keys,
            "bytes": entry.version.n_bytes,
            "cluster": cluster_id,
        }
        for entry, cluster_id in versions
    ]
    rows = [
        (
            entry.version.name,
            format_timestamp(entry.version.taken),
            f"{entry.version.n_keys:,}",
            format_size(entry.version.n_bytes),
            entry.name,
            *([cluster_id] if has_several else []),
        )
        for entry, cluster_id in versions
    ]
    header = ("NAME", "TAKEN", "ENTRIES", "SIZE", "VERSION", *(["CLUSTER"] if has_several else []))
    text = format_table(header, rows, right="ENTRIES,SIZE")
    print_result(
        {"versions": report},
        text or "No backup versions were found. Create one with `blockstore backup run`.",
    )


@backup.command("verify", epilog=example("blockstore backup verify /mnt/disk/backups --read-data"))
@repository_argument
@click.option("--read-data", is_flag=True, help="Also read all data and verify its checksums.")
@key_option
def verify(repository: str, read_data: bool, key_file: Path | None) -> None:
    """Check a backup repository for missing or damaged files.

    Each damaged file is listed with the versions and objects that it affects. No store is needed. If one is
    selected, the result counts as a check of its archives in this repository.
    """
    lower_priority()
    files = unlock_repository(repository, key_file)
    checked = ProgressLine("checked", 0, 0)
    damaged = verify_files(files, read_data=read_data, on_progress=checked.advance)
    checked.end()
    for path, reason in damaged.items():
        print_result({"file": path, "problem": reason}, f"{path}: {reason}")
    n_incomplete = 0
    if damaged or read_data:
        progress = ProgressLine("read", 0, 0)
        for problem in verify_values(files, progress.advance, None if read_data else damaged.keys()):
            n_incomplete += 1
            name = problem.name
            print_result(
                {
                    "bucket": problem.volume,
                    "versions": problem.versions,
                    "name": name,
                    "problem": problem.reason,
                },
                f"{problem.volume}:{escape_name(name)} in {', '.join(problem.versions)}: {problem.reason}",
            )
        progress.end()
    record_verification(files, damaged, read_data)
    if damaged:
        schedule_repair(files, damaged.keys())
        print_notice(
            "Everything that is not listed above can be restored. Run a new backup to replace the damaged "
            "data from the store."
        )
        click.get_current_context().exit(Corrupt.exit_code)
    if n_incomplete:
        print_notice(
            "Everything else is intact. The next backup will retry any data that the store could not read."
        )
        click.get_current_context().exit(Corrupt.exit_code)
    print_result(
        {"files": checked.items, "damaged": 0},
        f"Checked {checked.items:,} files. All are present{' and intact' if read_data else ''}.",
    )


@backup.command(
    "prune",
    cls=LocalCommand,
    epilog=example("blockstore backup prune /mnt/disk/backups --keep 'daily=14 weekly=8 monthly=12'"),
)
@repository_argument
@click.argument("versions", metavar="[VERSION]...", nargs=-1)
@click.option(
    "--keep",
    metavar="RULES",
    multiple=True,
    help=(
        "Delete the versions that these retention rules do not keep, such as 'hourly=24 daily=14 weekly=8 "
        "monthly=12 yearly=5'."
    ),
)
@click.option(
    "--time-zone",
    "zone",
    cls=RenamedOption,
    old_name="--zone",
    default="",
    help="Time zone for the rules, such as Europe/Berlin. Defaults to the local time zone.",
)
@click.option(
    "--now",
    is_flag=True,
    help=(
        "Delete the data in a single run. Make sure that no backup to this repository is running on any "
        "machine."
    ),
)
@click.option(
    "--dry-run", is_flag=True, help="Show which versions would be deleted, and why the others are kept."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@key_option
def prune_versions(
    repository: str,
    versions: tuple[str, ...],
    keep: tuple[str, ...],
    zone: str,
    now: bool,
    dry_run: bool,
    yes: bool,
    key_file: Path | None,
) -> None:
    """Delete backup versions and free unused space.

    Name the versions to delete, or pass retention rules with --keep. The rules apply to each volume
    separately and keep the first backup of each hour, day, week, month or year.

    Pruning takes two runs, so that it cannot delete data that a running backup needs. The first run marks
    data for deletion. A second run, at least 20 hours later, deletes the marked data.
    """
    files = unlock_repository(repository, key_file)
    damaged: dict[str, str] = {}
    all_versions = [
        entry for history in group_histories(files.versions("", damaged)) for entry in history.versions
    ]
    dropped, held = set(find_versions(files, versions)), files.held()
    if dropped & held:
        raise SnapshotHeld(f"Version {min(dropped & held).rpartition('/')[2]}")
    time_zone = parse_zone(normalize_zone(zone)) if zone else None
    keep_reasons = (
        find_retention_reasons(all_versions, parse_rules(map(normalize_rules, keep)), time_zone)
        if keep
        else {}
    )
    keep_reasons.update({path: [*keep_reasons[path], "held"] for path in held & keep_reasons.keys()})
    dropped |= {path for path, reasons in keep_reasons.items() if not reasons}
    marked = files.dropped_versions(*files.latest_mark()[1:]) if dry_run and not now else frozenset[str]()
    for entry in all_versions:
        if dry_run:
            will_be_deleted = entry.path in dropped or entry.path in marked
            kept_because = (
                [] if will_be_deleted else list(keep_reasons.get(entry.path, ["not selected for deletion"]))
            )
            mark_notice = (
                "" if entry.path in dropped else " (marked by an earlier prune; use `backup hold` to keep it)"
            )
            text = f"keep: {', '.join(kept_because)}" if kept_because else f"delete{mark_notice}"
            print_result(
                {"bucket": entry.version.name, "version": entry.name, "kept": kept_because},
                f"{entry.version.name}  {format_timestamp(entry.version.taken)}  {text}",
            )
    if dropped and not dry_run:
        listed = ", ".join(path.rpartition("/")[2] for path in sorted(dropped)[:5])
        more = f" and {len(dropped) - 5:,} more" if len(dropped) > 5 else ""
        confirm(f"Delete {len(dropped):,} backup versions ({listed}{more})", yes)
    progress = ProgressLine("deleted", 0, 0)
    result = prune(files, dropped, now=now, dry_run=dry_run, on_progress=progress.advance)
    progress.end()
    if dropped and not dry_run:
        remove_from_sets(files, dropped)
    _print_prune_result(result, dry_run)


def _print_prune_result(result: PruneResult, dry_run: bool) -> None:
    """Print how many versions and bytes a prune removed, or would remove in a dry run."""
    report = {
        "dropped": len(result.dropped),
        "deleted": len(result.deleted),
        "marked_bytes": result.marked_bytes,
        "freed_bytes": result.freed_bytes,
    }
    if dry_run:
        print_result(
            report,
            f"Would delete {len(result.dropped):,} versions and free {format_size(result.marked_bytes)}. "
            "Nothing was changed.",
        )
        return
    later = (
        f" Run prune again after 20 hours to free {format_size(result.marked_bytes)}."
        if result.marked_bytes
        else ""
    )
    print_result(
        report,
        f"Deleted {len(result.deleted):,} versions and freed {format_size(result.freed_bytes)}.{later}",
    )


@backup.command(
    "export", cls=LocalCommand, epilog=example("blockstore backup export s3://vault/ours --to /mnt/usb")
)
@repository_argument
@click.option("--to", "target", metavar="REPOSITORY", required=True, help="Repository to create or update.")
def export(repository: str, target: str) -> None:
    """Copy a backup repository to another location.

    The command copies only the files that are missing from the destination, so running the command again
    resumes or updates the copy. No passphrase is needed.
    """
    _copy(repository, target, overrule=True)


@backup.command(
    "import", cls=LocalCommand, epilog=example("blockstore backup import s3://vault/ours --from /mnt/usb")
)
@repository_argument
@click.option("--from", "source", metavar="REPOSITORY", required=True, help="Repository to copy from.")
def import_versions(repository: str, source: str) -> None:
    """Add missing versions from another copy of a repository.

    The keys that unlock the repository are copied only if REPOSITORY has no keys yet. An import therefore
    cannot bring back a passphrase that you removed.
    """
    _copy(source, repository, overrule=False)


def _copy(source: str, target: str, *, overrule: bool) -> None:
    """Copy one backup repository into another and print the totals."""
    progress = ProgressLine("copied", 0, 0)
    result = copy_repository(
        locate_repository(source), locate_repository(target), progress.advance, overrule=overrule
    )
    progress.end()
    print_result(
        {"files": result.files, "bytes": result.n_bytes},
        f"Copied {result.files:,} files ({format_size(result.n_bytes)}). "
        f"{target} now contains everything in {source}.",
    )


@backup.command("drill", epilog=example("blockstore backup drill /mnt/disk/backups photos --values 500"))
@repository_argument
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option(
    "--values",
    "n_values",
    type=click.IntRange(1, 1_000_000),
    default=100,
    show_default=True,
    metavar="N",
    help="Number of entries to sample from each volume.",
)
@key_option
def drill_versions(repository: str, names: tuple[str, ...], n_values: int, key_file: Path | None) -> None:
    """Test a backup by restoring a random sample.

    The command reads a sample of the data in the newest version of each named volume, or of all volumes. It
    compares the sample with the snapshot from which that version was created, so later writes do not affect
    the
    result.
    """
    lower_priority()
    files = unlock_repository(repository, key_file)
    has_mismatch = False
    with settings().open() as store:
        views = {view.name: view for view in (*store.buckets(), *store.block_devices(), *store.file_trees())}
        for name in names or sorted({entry.version.name for entry in files.versions("", {})} & views.keys()):
            if name not in views:
                raise NotFound(f"volume {name!r}", "volume", name)
            volume = BackupVolume(bridge_of(store), views[name])
            newest = newest_of(files.versions(name, {}), name, volume.cluster)
            progress = ProgressLine(f"{name}: compared", n_values, 0)
            result = drill(volume, files, newest, n_values, Random(), progress.advance)
            progress.end()
            if result is None:
                print_notice(
                    f"Skipped {name} because the snapshot of its last backup no longer exists. Run a backup "
                    "first."
                )
                continue
            key_names = fetch_key_names(files, newest.version.kind, newest.version.listings, result.failures)
            for key, reason in result.failures.items():
                print_notice(f"{name}:{escape_name(key_names[key])}: {reason}")
            has_mismatch |= bool(result.failures)
            print_result(
                {
                    "name": name,
                    "version": newest.name,
                    "values": result.n_values,
                    "wrong": len(result.failures),
                },
                f"{name}: {result.n_values - len(result.failures):,} of {result.n_values:,} entries match "
                f"({format_size(result.n_bytes)} compared).",
            )
    if has_mismatch:
        click.get_current_context().exit(Corrupt.exit_code)
