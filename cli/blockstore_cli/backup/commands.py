"""The `blockstore backup` group, with init, run, list, verify, export, import and drill."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import click

from blockstore.api.internal import bridge_of
from blockstore.backup.archive.names import is_archive_name
from blockstore.backup.histories import EARLY, group_histories, matches_cluster, newest_of
from blockstore.backup.key_names import fetch_key_names
from blockstore.backup.mirror import copy_repository
from blockstore.backup.object_history.companions import without_companions
from blockstore.backup.objects import list_backed_up_objects
from blockstore.backup.storage.object_lock import LockResult
from blockstore.backup.storage.repository import Repository, create
from blockstore.backup.verify import UnreadableValue, drill, schedule_repair, verify_files, verify_values
from blockstore.backup.volume import BackupVolume
from blockstore.backup.writing.snapshot_reader import BackupResult, OnProgress
from blockstore.backup.writing.store_backup import (
    back_up,
    fetch_valid_credentials,
    lower_priority,
)
from blockstore.errors import BlockStoreError, Corrupt, InvalidRequest, NotFound
from blockstore.formatting import escape_name, format_count, format_size
from blockstore_cli.address import parse_object_address
from blockstore_cli.backup.archive_checks import record_verification
from blockstore_cli.backup.holds_and_keys import hold, release
from blockstore_cli.backup.holds_and_keys import key as key_group
from blockstore_cli.backup.locks import describe_locks, extend
from blockstore_cli.backup.prune import prune_versions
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
    repository_at_option,
    unlock_in_background,
    unlock_repository,
)
from blockstore_cli.output import ProgressLine, format_table, print_error, print_notice, print_result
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
backup.add_command(extend)
backup.add_command(prune_versions)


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
    command again. Named and held snapshots are included. Unreadable data is reported and skipped, and the
    next backup retries it.
    """
    lower_priority()
    progress, locked = ProgressLine("read", 0, 0), ProgressLine("locked", 0, 0)
    verified = ProgressLine("verified", 0, 0)
    exit_code, will_retry, run_errors = 0, False, list[BlockStoreError]()

    def begin(name: str) -> OnProgress:
        nonlocal progress
        progress = ProgressLine(f"{name}: read", 0, 0)
        return progress.advance

    def report_locks(result: LockResult) -> None:
        locked.end()
        print_notice(describe_locks(result))

    with (
        unlock_in_background(repository, key_file) as wait_for_repository,
        settings().open() as store,
        ExitStack() as stack,
    ):
        files = wait_for_repository()
        is_empty = True
        results = back_up(
            store,
            files,
            names,
            lambda: fetch_valid_credentials(store),
            begin,
            on_notice=print_notice,
            on_verified=verified.advance,
            on_extended=locked.advance,
            on_locked=report_locks,
        )
        for name, result in stack.enter_context(closing(results)):
            progress.end()
            if not name and isinstance(result, BlockStoreError):
                run_errors.append(result)
                continue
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
        verified.end()
        if is_empty:
            print_result({}, "The store has no volumes to back up.")
    if exit_code:
        retry_notice = " The next backup will retry the missing data." if will_retry else ""
        print_notice(f"Everything else was backed up.{retry_notice}")
    for error in run_errors:
        print_error(error, settings().json)
        exit_code = exit_code or error.exit_code
    if exit_code:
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
        "noncurrent_versions": result.n_versions or 0,
        "snapshots": result.n_snapshots,
        "omitted_versions": 0,
        "omitted_locks": False,
    }
    reread = f"{result.n_reread:,} unchanged but read again as a precaution, " if result.n_reread else ""
    print_result(
        report,
        f"{bucket}: {result.n_keys:,} entries, {format_size(result.n_bytes)}; {result.n_changed:,} changed, "
        f"{reread}{format_size(result.n_read_bytes)} read, {format_size(result.n_stored_bytes)} stored in "
        f"{progress.seconds():.1f} s.{_describe_history(result.n_versions)}"
        + f" It includes {format_count(result.n_snapshots, 'snapshot')}."
        * bool(result.n_snapshots),
    )


def _describe_history(n_versions: int | None) -> str:
    return (
        "" if n_versions is None else f" It includes {n_versions:,} noncurrent versions and delete markers."
    )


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
@repository_at_option
@key_option
def list_versions(
    repository: str, what: str, at: str, cluster: str, repository_at: str | None, key_file: Path | None
) -> None:
    """List backup versions, or the objects in a version.

    With a colon after BUCKET, the command lists the objects in the newest version, or in the version that
    --at selects.
    """
    files = unlock_repository(repository, key_file, repository_at)
    if ":" not in what:
        if at:
            raise InvalidRequest(
                "--at applies only when listing objects. Add a colon after the bucket name: "
                f"'{what or 'BUCKET'}:'."
            )
        _list_versions(files, what, cluster)
        return
    address = parse_object_address(what)
    at, snapshot = choose_selector(address, at)
    selected = choose_version(files, address.bucket, at, cluster, snapshot)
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
        for entry in group_histories(without_companions(repository.versions(volume, damaged)))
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
            "snapshots": [
                {"name": saved.name, "created": saved.created, "held": saved.held}
                for saved in entry.version.snapshots
            ],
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
    snapshots = {
        (entry.version.name, saved.created, saved.name): (saved.held, entry.name)
        for entry, _ in versions
        for saved in entry.version.snapshots
    }
    if snapshots:
        text += "\n\n" + format_table(
            ("SNAPSHOT", "TAKEN", "HELD", "LAST IN VERSION"),
            [
                (f"{name}@{snapshot}", format_timestamp(created), "yes" if held else "no", last)
                for (name, created, snapshot), (held, last) in sorted(snapshots.items())
            ],
        )
    print_result(
        {"versions": report},
        text or "No backup versions were found. Create one with `blockstore backup run`.",
    )
    if damaged:
        click.get_current_context().exit(Corrupt.exit_code)


@backup.command("verify", epilog=example("blockstore backup verify /mnt/disk/backups --read-data"))
@repository_argument
@click.option("--read-data", is_flag=True, help="Also read all data and verify its checksums.")
@click.option(
    "--require-backups",
    is_flag=True,
    help="Exit with 66 unless at least one volume has a finished backup. Archives do not count.",
)
@repository_at_option
@key_option
def verify(
    repository: str, read_data: bool, require_backups: bool, repository_at: str | None, key_file: Path | None
) -> None:
    """Check a backup repository for missing or damaged files.

    Each damaged file is listed with the versions and objects that it affects. No store is needed. If one is
    selected, the result counts as a check of its archives in this repository. The exit code is 66 if the
    repository has neither backups nor archives.
    """
    lower_priority()
    files = unlock_repository(repository, key_file, repository_at)
    checked = ProgressLine("checked", 0, 0)
    damaged = verify_files(files, read_data=read_data, on_progress=checked.advance)
    checked.end()
    histories = group_histories(without_companions(files.versions("", {})))
    n_backups = sum(len(history.versions) for history in histories if not is_archive_name(history.name))
    last_full_run = max((version_set.taken for version_set in files.sets({})), default=None)
    # Programs may expect a `problem` in every line after damage, so these fields get no line of their own.
    coverage = {"backups": n_backups, "last_full_run": last_full_run}
    for path, reason in damaged.items():
        print_result({"file": path, "problem": reason, **coverage}, f"{path}: {reason}")
    n_incomplete = 0
    if damaged or read_data:
        progress = ProgressLine("read", 0, 0)
        reported = set[UnreadableValue]()  # A current object is also in the history of its bucket.
        for problem in verify_values(files, progress.advance, None if read_data else damaged.keys()):
            if problem in reported:
                continue
            reported.add(problem)
            n_incomplete += 1
            name = problem.name
            print_result(
                {
                    "bucket": problem.volume,
                    "versions": problem.versions,
                    "name": name,
                    "problem": problem.reason,
                    **coverage,
                },
                f"{problem.volume}:{escape_name(name)} in {', '.join(problem.versions)}: {problem.reason}",
            )
        progress.end()
    if repository_at is None:
        record_verification(files, damaged, read_data)
    elif damaged:
        print_notice("Everything that is not listed above can be restored.")
        click.get_current_context().exit(Corrupt.exit_code)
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
    archives = " and of archives" if any(is_archive_name(history.name) for history in histories) else ""
    print_result(
        {"files": checked.items, "damaged": 0, **coverage},
        f"Checked {checked.items:,} files of {n_backups:,} backup version{'s' * (n_backups != 1)}{archives}. "
        f"All are present{' and intact' if read_data else ''}.",
    )
    if not n_backups:
        if require_backups or not archives:
            raise NotFound(f"finished backup in {repository}", "backup", repository).with_remedy(
                "Check the repository's location, or create a backup with `blockstore backup run`."
            )
    elif require_backups and last_full_run is None:
        print_notice("No backup of the whole store has finished, so some volumes may have no backup.")


@backup.command(
    "export", cls=LocalCommand, epilog=example("blockstore backup export s3://vault/ours --to /mnt/usb")
)
@repository_argument
@click.option("--to", "target", metavar="REPOSITORY", required=True, help="Repository to create or update.")
@repository_at_option
def export(repository: str, target: str, repository_at: str | None) -> None:
    """Copy a backup repository to another location.

    The command copies only the files that are missing from the destination, so running the command again
    resumes or updates the copy. No passphrase is needed.
    """
    _copy(repository, target, overrule=True, at=repository_at)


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


def _copy(source: str, target: str, *, overrule: bool, at: str | None = None) -> None:
    """Copy one backup repository into another and print the totals."""
    progress = ProgressLine("copied", 0, 0)
    result = copy_repository(
        locate_repository(source, at), locate_repository(target), progress.advance, overrule=overrule
    )
    progress.end()
    print_result(
        {"files": result.files, "bytes": result.n_bytes},
        f"Copied {result.files:,} files ({format_size(result.n_bytes)}). "
        f"{target} now contains everything in {source}{'' if at is None else f' as of {at}'}.",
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
    has_mismatch = has_skipped = False
    with settings().open() as store:
        views = {view.name: view for view in (*store.buckets(), *store.block_devices(), *store.file_trees())}
        selected = names or sorted({entry.version.name for entry in files.versions("", {})} & views.keys())
        if not selected:
            raise NotFound(f"backup of this store's volumes in {repository}", "backup", repository)
        for name in selected:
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
                has_skipped = True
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
    if has_mismatch or has_skipped:
        click.get_current_context().exit(Corrupt.exit_code if has_mismatch else NotFound.exit_code)
