"""Backup of a whole store, volume by volume, and evaluation of retention rules for its versions."""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from datetime import tzinfo
from typing import Protocol

from blockstore.api.internal import BlockingHandle, bridge_of
from blockstore.api.shared_bridge import SharedBridge
from blockstore.api.volumes.volume_backup import VolumeBackup
from blockstore.backup.histories import (
    VersionFile,
    group_histories,
    newest_of,
)
from blockstore.backup.object_history.companions import volume_name, without_companions
from blockstore.backup.rebuild.sets import list_deleted
from blockstore.backup.storage.key_slots import read_secret
from blockstore.backup.storage.locations import parse_repository_location, read_key_file
from blockstore.backup.storage.object_lock import LockResult, extend_locks
from blockstore.backup.storage.repository import Repository, open_repository, taken_of
from blockstore.backup.verify import fetch_affected, schedule_repair, verify_due_packs
from blockstore.backup.volume import BackupVolume, check_may_back_up, snapshot_volumes
from blockstore.backup.writing.plan import choose_snapshot_name, has_resumable_run
from blockstore.backup.writing.run import BackupRun
from blockstore.backup.writing.run_report import ReportTarget, RunReport, name_repository
from blockstore.backup.writing.set_rights import choose_credentials, fetch_listing
from blockstore.backup.writing.snapshot_reader import BackupResult, OnProgress
from blockstore.codec.files.backup_file import (
    PredecessorCluster,
    SavedArchive,
    SavedCredential,
    SavedSchedule,
    VersionSet,
)
from blockstore.codec.messages import (
    ArchiveView,
    BackupScheduleView,
    CredentialView,
    LimitView,
    ScheduleView,
    SnapshotRecord,
    VolumeView,
)
from blockstore.errors import (
    BlockStoreError,
    ConnectionLost,
    Corrupt,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from blockstore.ids import VolumeId
from blockstore.portability import read_affinity, set_affinity
from blockstore.s3_client.store import BucketStore
from blockstore.schedules.retention import Rules, remaining

log = logging.getLogger("blockstore.backup")

PASSES_MAX = 3
"""A run repeats while it finds more damage, but must end on a disk that damages all that is written."""

NICENESS = 10
"""A higher value would starve the backup on a machine that is always busy."""


class BackupSource(BlockingHandle, ReportTarget, Protocol):
    """The methods of the blocking `Store` that a backup uses."""

    def buckets(self) -> list[VolumeView]: ...
    def block_devices(self) -> list[VolumeView]: ...
    def file_trees(self) -> list[VolumeView]: ...
    def archives(self) -> list[ArchiveView]: ...
    def credentials(self) -> list[CredentialView]: ...
    def limits(self) -> list[LimitView]: ...
    def schedules(self) -> list[ScheduleView]: ...
    def backup_schedules(self) -> list[BackupScheduleView]: ...
    def _note_backup(self, volume: VolumeId, repository: str, taken: float) -> None: ...
    def _note_backup_locks(self, repository: str, problem: str) -> None: ...


def lower_priority() -> None:
    """Lower this process's priority permanently, so that clients come first."""
    os.nice(NICENESS)


@contextmanager
def reserve_cpu_for_clients(store: BackupSource) -> Iterator[None]:
    """Keep this process off one CPU, so that clients can use it.

    Busy threads delay clients regardless of their priority. No CPU is reserved if this process hosts the
    store itself, because the store then usually has no other clients.
    """
    processors = read_affinity()
    bridge = bridge_of(store)
    is_alone = isinstance(bridge, SharedBridge) and bridge.has_node
    if is_alone or len(processors) <= 1:
        yield
        return
    set_affinity(processors - {min(processors)})
    try:
        yield
    finally:
        set_affinity(processors)


def back_up(
    store: BackupSource,
    repository: Repository,
    names: Sequence[str],
    credentials: Callable[[], Iterable[SavedCredential]],
    begin: Callable[[str], OnProgress],
    *,
    is_alone: bool = True,
    scheduled_as: str = "",
    on_notice: Callable[[str], None] = log.warning,
    on_verified: OnProgress = lambda n_files, n_bytes: None,
    on_extended: OnProgress = lambda n_files, n_bytes: None,
    on_locked: Callable[[LockResult], None] = lambda result: None,
) -> Generator[tuple[str, BackupResult | BlockStoreError]]:
    """Back up the named volumes, or all, and yield the result of each.

    If a pass finds a damaged pack that one of its own versions needs, the whole pass is repeated, so that the
    newest versions still form a consistent snapshot. A volume then has several results. Finally, Corrupt is
    yielded for each volume whose newest version still needs a damaged pack. Deleted volumes and those of
    other stores count only for damage that this run found, because no later run of this store can repair
    them.

    A run also verifies a share of the packs, and is repeated if a newest version needs a damaged one.

    In a repository with Object Lock, the run ends by extending the locks. An error with the name "" concerns
    the whole run: the locks were not extended, or the named volumes show different points in time.

    The run reports its outcome to the store. For a scheduled run, whose schedule has the location
    `scheduled_as`, the node does that.
    """
    location = scheduled_as or name_repository(repository)
    report, errors = RunReport(store, location, names), list[BlockStoreError]()
    is_verified = bool(scheduled_as)  # A scheduled job verifies its own share.

    def run_passes() -> Iterator[tuple[str, BackupResult | BlockStoreError]]:
        on_start = (lambda: None) if scheduled_as else report.start
        for name, result in _run_passes(
            store, repository, names, credentials, begin, is_alone, on_notice, location, on_start
        ):
            errors.extend(filter(None, [find_backup_error(name, result)]))
            yield name, result

    def run_and_verify() -> Iterator[tuple[str, BackupResult | BlockStoreError]]:
        nonlocal is_verified
        if is_verified:
            yield from run_passes()
            return
        times = [taken_of(file.name) for file in repository.files.list("versions")]
        yield from run_passes()
        is_verified = True
        if _find_new_damage(repository, times, on_notice, on_verified):
            yield from run_passes()

    try:
        locks = yield from _run_and_lock(store, repository, run_and_verify, on_notice, on_extended)
    except BaseException as error:
        report.abort(error)
        raise
    report.finish(select_error(errors) if errors else None)
    if locks.problem:
        yield (
            "",
            PermissionDenied(locks.problem).with_remedy(
                "Check the bucket's default retention and the access key's permissions."
            ),
        )
    elif locks.until or locks.is_unknown:
        on_locked(locks)


def _find_new_damage(
    repository: Repository,
    earlier_runs: Sequence[float],
    on_notice: Callable[[str], None],
    on_progress: OnProgress,
) -> bool:
    """Verify the packs that are due since the previous run. Return True if a newest version is damaged."""
    now = time.time()
    since = max((taken for taken in earlier_runs if taken <= now), default=now)
    packs = verify_due_packs(repository, since, now, on_notice, on_progress)
    packs = packs and packs - repository.damaged_packs().keys()
    if not packs:
        return False
    schedule_repair(repository, packs)
    on_notice(
        f"warning: The repository has damaged pack files, such as {min(packs)}. Data that the store still "
        "has is backed up again. Run `blockstore backup verify --read-data` for details."
    )
    return bool(fetch_affected(repository, packs))


def _run_and_lock(
    store: BackupSource,
    repository: Repository,
    run_passes: Callable[[], Iterator[tuple[str, BackupResult | BlockStoreError]]],
    on_notice: Callable[[str], None],
    on_extended: OnProgress,
) -> Generator[tuple[str, BackupResult | BlockStoreError], None, LockResult]:
    """Yield the results of the passes, and then extend the locks."""
    try:
        yield from run_passes()
    except ConnectionLost:
        raise
    except BlockStoreError:  # The existing backups need their locks all the more.
        locks = extend_locks(repository, on_extended)
        report_locks(store, repository, locks)
        if locks.problem:
            on_notice(f"warning: {locks.problem}")
        raise
    locks = extend_locks(repository, on_extended)
    packs = {name for name in locks.changed if name.startswith("packs/")}
    if packs and not packs <= repository.damaged_packs().keys():
        schedule_repair(repository, packs)
        if fetch_affected(repository, packs):
            on_notice("Pack files were overwritten. Running the backup again to replace their data.")
            report_locks(store, repository, locks)
            yield from run_passes()
            locks = extend_locks(repository, on_extended)
    report_locks(store, repository, locks)
    return locks


def _run_passes(
    store: BackupSource,
    repository: Repository,
    names: Sequence[str],
    credentials: Callable[[], Iterable[SavedCredential]],
    begin: Callable[[str], OnProgress],
    is_alone: bool,
    on_notice: Callable[[str], None],
    location: str,
    on_start: Callable[[], None],
) -> Iterator[tuple[str, BackupResult | BlockStoreError]]:
    damaged_at_start = damaged = set(repository.damaged_packs())
    for n_passes in range(1, PASSES_MAX + 1):
        completed: set[str] = set()
        for name, result in _run_pass(
            store, repository, names, credentials, begin, is_alone, on_notice, location, on_start
        ):
            if isinstance(result, BackupResult):
                completed.add(result.path)
                if result.n_versions is not None:
                    completed.add(repository.read_version(result.path).companion)
            yield name, result
        damaged_before, damaged = damaged, set(repository.damaged_packs())
        affected = fetch_affected(repository, damaged - damaged_before)
        repairable = sorted(
            {volume_name(each.newest.version) for each in affected if each.newest.path in completed}
        )
        if not repairable or n_passes == PASSES_MAX:
            break
        on_notice(
            f"The repository contains damaged data for {', '.join(repairable)}. Running the backup again to "
            "replace that data."
        )
    if damaged:
        yield from _report_damage(store, repository, damaged, damaged - damaged_at_start)


def report_locks(store: BackupSource, repository: Repository, locks: LockResult) -> None:
    """Raise or clear the store's warning about the repository's locks."""
    try:
        if isinstance(repository.files, BucketStore):
            store._note_backup_locks(str(repository.files), locks.problem)
    except BlockStoreError as error:
        log.info("backup_status_update_failed repository=%s why=%s", repository.files, error)


def _report_damage(
    store: BackupSource, repository: Repository, packs: set[str], new_packs: set[str]
) -> Iterator[tuple[str, Corrupt]]:
    """Yield a volume name and error for newest backups that refer to damaged packs."""
    views = {view.name: view for view in (*store.buckets(), *store.block_devices(), *store.file_trees())}
    newly_affected = {history.newest.path for history in fetch_affected(repository, new_packs)}
    for history in fetch_affected(repository, packs):
        name, location = volume_name(history.newest.version), repository.files
        error = Corrupt(f"The newest backup of {name!r}", "it refers to a pack file that failed its checksum")
        if name in views and BackupVolume(bridge_of(store), views[name]).cluster in history.clusters:
            error.next_step = (
                f"Run `blockstore backup run {location} {name}` to back up the damaged data again."
            )
        elif history.newest.path in newly_affected:
            error.next_step = f"`blockstore backup verify {location} --read-data` lists the affected objects."
        else:
            continue
        yield name, error


def _run_pass(
    store: BackupSource,
    repository: Repository,
    names: Sequence[str],
    credentials: Callable[[], Iterable[SavedCredential]],
    begin: Callable[[str], OnProgress],
    is_alone: bool,
    on_notice: Callable[[str], None],
    location: str,
    on_start: Callable[[], None],
) -> Iterator[tuple[str, BackupResult | BlockStoreError]]:
    """Back up the named volumes from one consistent snapshot, and yield the result of each.

    With no names, back up all volumes and publish a set that also records the store's `credentials` (but
    no secrets), unless the client has a scope. `begin` is called for each volume. If the store cannot read
    one of several volumes, its error is yielded and the set lists its previous version. `is_alone` means that
    this process does nothing else.

    Raises:
        NotFound: A named volume does not exist.
    """
    with reserve_cpu_for_clients(store) if is_alone else nullcontext():
        # The versions are listed before the volumes.
        earlier = [] if names else without_companions(repository.versions("", {}, with_snapshots=False))
        listing = fetch_listing(bridge_of(store))
        views = listing.views
        versions: list[str] = []
        in_set: list[str] = []  # the volume name of each version
        numbers: list[tuple[str, int]] = []
        follows: list[PredecessorCluster] = []  # this store's own versions without a cluster ID
        selected = list(dict.fromkeys(names or listing.select_all(on_notice)))
        for name in selected:
            listing.check_name(name)
        if selected:
            check_may_back_up(bridge_of(store), views[selected[0]])
        if listing.is_complete:  # A credential with a scope may not change the status of the whole store.
            on_start()
        volumes = {name: BackupVolume(bridge_of(store), views[name]) for name in selected}
        failed: dict[str, BlockStoreError] = {}
        snapshot_names = set[str]()
        for name, volume in volumes.items() if len(volumes) > 1 else ():
            with _isolate_failure(name, volume, failed):
                if has_resumable_run(volume, repository):  # finish it from its own snapshot first
                    BackupRun(volume, repository, on_progress=begin(name)).execute()
                snapshot_names.update(entry.name for entry in volume.snapshots())
        healthy = {name: volume for name, volume in volumes.items() if name not in failed}
        snapshots = _snapshot_all(
            store, choose_snapshot_name(repository, time.time(), snapshot_names), healthy
        )
        for name, volume in volumes.items():
            if name not in failed:
                with _isolate_failure(name, volume, failed if len(volumes) > 1 else None):
                    run = BackupRun(volume, repository, on_progress=begin(name), at=snapshots.get(name))
                    result = run.execute()
            if name in failed:
                with suppress(NotFound):
                    previous = newest_of(repository.versions(name, {}), name, volume.cluster)
                    versions.append(previous.path)
                    in_set.append(name)
                yield name, failed[name]
                continue
            versions.append(result.path)
            in_set.append(name)
            try:
                version = repository.read_version(result.path)
                numbers.append((result.path, version.number))
                follows += [
                    entry for entry in version.follows if entry.taken == math.inf and entry not in follows
                ]
                store._note_backup(views[name].volume, location, version.taken)
            except BlockStoreError as error:  # only the status is stale; the version exists
                log.info("backup_status_update_failed volume=%s why=%s", name, error)
            yield name, result
        if names and len(healthy) > 1 and not snapshots:  # A whole store may be too large to freeze.
            yield (
                "",
                Unavailable(
                    "The volumes were backed up at different points in time, because their writes could "
                    "not be paused together."
                ).with_remedy("Run the backup again, or name fewer volumes."),
            )
        if selected and not names and listing.is_complete:
            cluster = volumes[selected[0]].cluster
            snapshots_by, backups_by = _fetch_schedules(store)
            saved, listed = choose_credentials(credentials, repository, cluster, on_notice)
            version_set = VersionSet(
                time.time(),
                tuple(versions),
                saved,
                snapshots_by,
                backups_by,
                cluster,
                tuple(in_set),
                follows=(*follows, *repository.read_successor(cluster).follows.get("", ())),
                deleted=list_deleted(earlier, views),
                failed=tuple(name for name in failed if name not in in_set),
                numbers=tuple(numbers),
                archives=_fetch_archives(store),
                credentials_listed=listed,
                limits=_fetch_limits(store),
            )
            repository.put_set(version_set)


def open_with_key(repository: str, key: str | os.PathLike[str]) -> Repository:
    """Open a repository with a passphrase (`str`) or a key file (`Path`)."""
    secret = read_secret(key.encode(), "The passphrase") if isinstance(key, str) else read_key_file(key)
    return open_repository(parse_repository_location(repository, log.warning), secret)


def back_up_from_api(
    store: BackupSource, repository: str, names: Sequence[str], key: str | os.PathLike[str]
) -> list[VolumeBackup]:
    """Implement `Store.backup`."""
    files = open_with_key(repository, key)
    backups, failed = dict[str, VolumeBackup](), list[BlockStoreError]()
    begin: Callable[[str], OnProgress] = lambda _: lambda n_keys, n_bytes: None  # noqa: E731
    for name, result in back_up(
        store, files, names, lambda: fetch_valid_credentials(store), begin, is_alone=False
    ):
        if (error := find_backup_error(name, result)) is not None:
            failed.append(error)
        if not isinstance(result, BlockStoreError):
            version = result.path.rpartition("/")[2]
            sizes = (
                result.n_keys,
                result.n_bytes,
                result.n_changed,
                result.n_read_bytes,
                result.n_stored_bytes,
            )
            backups[name] = VolumeBackup(name, version, *sizes)
    if failed:
        raise select_error(failed)
    return list(backups.values())


def fetch_valid_credentials(store: BackupSource) -> list[SavedCredential]:
    """Return what a backup records of each credential, except revoked and join credentials."""
    valid = (
        credential
        for credential in store.credentials()
        if not credential.revoked and credential.role != "join"
    )
    return [SavedCredential.of(view) for view in valid]


def find_backup_error(name: str, result: BackupResult | BlockStoreError) -> BlockStoreError | None:
    """Return the error to report for a volume, or None if its backup is complete."""
    if isinstance(result, BlockStoreError) or not result.unread:
        return result if isinstance(result, BlockStoreError) else None
    key = min(result.unread, key=result.oversized.__contains__)  # Report damage first.
    reason = result.unread[key]
    subject = f"{name}:{result.names[key]}"
    more = f" and {len(result.unread) - 1:,} more" if len(result.unread) > 1 else ""
    if key in result.oversized:
        return InvalidRequest(f"The backup skipped {subject}{more}. {reason} Everything else was backed up.")
    return Corrupt(f"{subject}{more}", f"{reason} Everything else was backed up")


def select_error(errors: Sequence[BlockStoreError]) -> BlockStoreError:
    """Return the error to raise. An oversized object fails every run, so it must not hide other errors."""
    return min(errors, key=lambda error: isinstance(error, InvalidRequest))


def _fetch_archives(store: BackupSource) -> tuple[SavedArchive, ...] | None:
    """Return the store's archives, including those that may be completed soon, or None if unknown."""
    try:
        views = [view for view in store.archives() if view.state != "forgetting"]
    except PermissionDenied as error:
        log.info("archives_not_backed_up why=%s", error)
        return None
    return tuple(SavedArchive(view.name, view.repository, view.backup_name) for view in views)


def _fetch_limits(store: BackupSource) -> tuple[tuple[str, int | None, int | None], ...]:
    try:
        return tuple((each.pattern, each.limit_bytes, each.limit_volumes) for each in store.limits())
    except BlockStoreError as error:
        log.warning("The teams' limits are not in this backup: %s", error)
        return ()


def _fetch_schedules(store: BackupSource) -> tuple[tuple[SavedSchedule, ...], tuple[SavedSchedule, ...]]:
    """Return the store's snapshot schedules and backup schedules."""
    try:
        return (
            tuple(SavedSchedule(view.name, view.keep, view.zone, view.minute) for view in store.schedules()),
            tuple(
                SavedSchedule(view.place, view.keep, view.zone, view.minute)
                for view in store.backup_schedules()
            ),
        )
    except PermissionDenied as error:
        log.info("schedules_not_backed_up why=%s", error)
        return (), ()


@contextmanager
def _isolate_failure(
    name: str, volume: BackupVolume, failed: dict[str, BlockStoreError] | None
) -> Iterator[None]:
    """Record a store error for this volume in `failed`, so that the other volumes are still backed up."""
    try:
        yield
    except BlockStoreError as error:
        if failed is None or error is not volume.error:  # a repository error affects every volume
            raise
        failed[name] = error


def _snapshot_all(
    store: BackupSource, name: str, volumes: Mapping[str, BackupVolume]
) -> Mapping[str, SnapshotRecord]:
    """Take a consistent snapshot of all volumes. If that fails, return none, and each run takes its own."""
    if len(volumes) < 2:
        return {}
    try:
        snapshots = snapshot_volumes(bridge_of(store), [volume.view for volume in volumes.values()], name)
    except BlockStoreError as error:
        log.warning("consistent_snapshot_failed why=%s", error)
        return {}
    return dict(zip(volumes, snapshots, strict=True))


def select_own_versions(found: Iterable[VersionFile], store: BackupSource) -> list[VersionFile]:
    """Return this store's versions, which are the ones that its retention rules apply to.

    Versions without a cluster ID count as its own if no other store uses the repository.
    """
    views = (*store.buckets(), *store.block_devices(), *store.file_trees())
    if not views:
        return []
    cluster = BackupVolume(bridge_of(store), views[0]).cluster
    all_histories = group_histories(without_companions(found))
    is_alone = all(history.clusters[0] in ("", cluster) for history in all_histories)
    return [
        file
        for history in all_histories
        if is_alone or history.clusters[0] == cluster
        for file in history.versions
    ]


def find_retention_reasons(
    found: Iterable[VersionFile], rules: Rules, zone: tzinfo | None = None, now: float | None = None
) -> dict[str, Collection[str]]:
    """Return the retention reasons of each complete version, by path.

    Each history is evaluated separately.
    """
    reasons: dict[str, Collection[str]] = {}
    for history in group_histories(without_companions(found)):
        taken = [file.version.taken for file in history.versions]
        retained = remaining(taken, rules, zone, in_order=True, now=time.time() if now is None else now)
        reasons.update(zip((file.path for file in history.versions), map(tuple, retained), strict=True))
    return reasons
