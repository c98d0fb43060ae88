"""Repository verification and restore drills.

Verification finds missing and damaged files, including those that `rebuild` needs, and reports the affected
keys and versions. A drill restores sample values and compares them with the backup's snapshot, which proves
that restoring works before it is needed.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable, Iterable, Iterator, Set
from concurrent.futures import ThreadPoolExecutor
from itertools import zip_longest
from typing import NamedTuple

from blockstore.backup.histories import (
    BackupHistory,
    VersionFile,
    folder_of,
    group_by_cluster,
    group_histories,
    is_snapshot_path,
    written_by,
)
from blockstore.backup.key_names import fetch_key_names
from blockstore.backup.object_history.companions import volume_name, without_companions
from blockstore.backup.rebuild.sets import is_lost_version
from blockstore.backup.storage.listing import ListingItem
from blockstore.backup.storage.pack_reader import read_values
from blockstore.backup.storage.repository import README, Repository, digest_of, path_of
from blockstore.backup.volume import BackupVolume
from blockstore.codec.files.backup_file import ListingRef, PackRef, VersionRecord
from blockstore.errors import BlockStoreError, Corrupt, NotFound, UnknownFormat
from blockstore.formatting import format_size
from blockstore.runtime.object_store import StoredFile

N_THREADS = 2

MONTH_DAYS = 28
"""The period in which backup runs read the entire repository once."""

_MODIFIED = "it was modified"

OnProgress = Callable[[int, int], None]
"""Called with the number of additional files or values, and their size in bytes."""


class UnreadableValue(NamedTuple):
    """An unreadable value and the versions that contain it. An empty `key` stands for a whole listing."""

    volume: str
    versions: tuple[str, ...]
    key: bytes
    reason: str
    name: str = ""  # the object name, path or byte range


def verify_files(
    repository: Repository, *, read_data: bool, on_progress: OnProgress, share: tuple[int, int] = (0, 1)
) -> dict[str, str]:
    """Return the missing and damaged files, each with a description of the problem.

    Existence and size are always checked, and so is the content of needed packs with recorded damage. With
    `read_data`, all content is checked, including that of unreferenced files. `share` is (index, count) and
    restricts that to a share of the files.
    """
    problems: dict[str, str] = {}
    versions = list(repository.versions("", problems, reread=True))
    needed = _read_needed_sizes(repository, versions, problems)
    problems.update(_find_lost_versions(repository, versions, problems))
    present = {file.path for file in versions}
    problems.update(_find_lost_companions(repository, versions))
    for manifest in repository.read_manifests(problems).values():
        for path in {manifest.version, *(snapshot.version for snapshot in manifest.snapshots)} - present:
            problems.setdefault(path, f"it is missing, and the archive of {manifest.name} needs it")
    existing = {file.name: file for folder in ("packs", "listings") for file in repository.files.list(folder)}
    for name, size in needed.items():
        stored = existing.get(name)
        if stored is None:
            problems[name] = "it is missing"
        elif stored.size != size:
            problems[name] = f"it has {stored.size:,} bytes instead of {size:,}"
    suspects = needed.keys() & repository.damaged_packs()
    chosen = [
        file
        for name, file in existing.items()
        if name in suspects or (read_data and _share_of(file, share[1]) == share[0])
    ]
    for name, reason in _check_digests(repository, chosen, on_progress).items():
        problems.setdefault(name, reason)
    if not read_data:
        on_progress(len(needed) - len(chosen), 0)
        return problems
    for stored in repository.files.list("prints"):
        try:
            repository.read_fingerprints(stored.name)
        except NotFound:  # a concurrent merge removed it
            continue
        except BlockStoreError as error:
            problems[stored.name] = f"{error} (no backup depends on this file)"
    for name in repository.damaged_key_slots():
        problems[name] = "it was modified"
    if repository.files.read("README") != README.encode():
        problems["README"] = "it was modified (no backup depends on this file)"
    return problems


def verify_due_packs(
    repository: Repository,
    since: float,
    now: float,
    on_notice: Callable[[str], None],
    on_progress: OnProgress,
) -> set[str]:
    """Read one share of the packs for each day (UTC) that began after `since`, and return the damaged ones.

    Runs at any interval thus read every pack once in `MONTH_DAYS`, without storing their position. Only
    a wrong digest counts, because a concurrent prune or an archive storage class also makes reads fail.
    """
    days = range(int(since // 86_400) + 1, int(now // 86_400) + 1)
    shares = {day % MONTH_DAYS for day in days[:MONTH_DAYS]}
    if not shares:
        return set()
    due = [file for file in repository.files.list("packs") if _share_of(file, MONTH_DAYS) in shares]
    if due:
        on_notice(f"Verifying {format_size(sum(file.size for file in due))} of the repository.")
    problems = _check_digests(repository, due, on_progress)
    return {name for name, reason in problems.items() if reason == _MODIFIED}


def _share_of(stored: StoredFile, n_parts: int) -> int:
    """Assign a file to one of `n_parts` shares by its digest, and return the share's index."""
    digest = stored.name.rpartition("/")[2][:8]
    try:
        return int(digest, 16) % n_parts
    except ValueError:  # not a repository file
        return 0


def _check_digests(
    repository: Repository, files: Iterable[StoredFile], on_progress: OnProgress
) -> dict[str, str]:
    """Read the files, and return the reason for each one that is unreadable or modified."""
    problems = dict[str, str]()
    with ThreadPoolExecutor(N_THREADS) as pool:
        for stored, reason in pool.map(lambda file: (file, _check_digest(repository, file)), files):
            on_progress(1, stored.size)
            if reason:
                problems[stored.name] = reason
    return problems


def _check_digest(repository: Repository, stored: StoredFile) -> str:
    """Hash a file and return what is wrong with it, or an empty string if it is intact."""
    digest = stored.name.rpartition("/")[2]
    try:
        actual = hashlib.sha256(repository.files.read(stored.name)).hexdigest()
    except BlockStoreError as error:
        return str(error)
    return "" if actual == digest else _MODIFIED


def _find_lost_versions(
    repository: Repository, versions: Iterable[VersionFile], problems: dict[str, str]
) -> dict[str, str]:
    """Return the missing versions that `rebuild` would need. Unreadable sets are added to `problems`."""
    all_histories = group_histories(versions)
    lost: dict[str, str] = {}
    for clusters, numbered in group_by_cluster(enumerate(repository.sets(problems)), lambda pair: pair[1]):
        newest = max(numbered, key=lambda pair: pair[0])[1]
        by_folder: dict[str, list[BackupHistory]] = {}
        for history in written_by(clusters, all_histories):
            by_folder.setdefault(folder_of(history.newest.path), []).append(history)
        for path, name in zip_longest(newest.versions, newest.names, fillvalue=""):
            if path in problems:
                continue
            if folder_of(path) not in by_folder:
                lost[path] = f"it is missing, and so is every other version of {name or 'that volume'}"
            elif all(is_lost_version(path, history, newest) for history in by_folder[folder_of(path)]):
                lost[path] = f"it is missing, and only older versions of {name or 'that volume'} remain"
    return lost


def _find_lost_companions(repository: Repository, versions: Iterable[VersionFile]) -> dict[str, str]:
    """List the files again, because a run or a prune may have changed a pair during the first listing."""
    paired = [file for file in without_companions(versions) if file.version.dependents]
    paired = [file for file in paired if file.version.until is None]
    present = {stored.name for stored in repository.files.list("versions")} if paired else set[str]()
    lost: dict[str, str] = {}
    for file in (file for file in paired if file.path in present):
        effects = {
            path: f"lacks snapshot @{each.name}" for each in file.version.snapshots for path in each.paths
        }
        for path in set(file.version.dependents) - present:
            effect = effects.get(path, "has only current objects")
            lost[path] = f"it is missing, so version {file.name} of {file.version.name} {effect}"
    return lost


def _read_needed_sizes(
    repository: Repository, versions: Iterable[VersionFile], problems: dict[str, str]
) -> dict[str, int]:
    """Return the size of each file that the versions need. Unreadable listings are added to `problems`."""
    sizes: dict[str, int] = {}
    for ref in _listings(versions):
        path = path_of("listing", ref.digest)
        sizes[path] = ref.size
        try:
            packs = repository.listing(ref).directory.packs
        except BlockStoreError as error:
            problems[path] = str(error)
            continue
        sizes.update({path_of("pack", pack.digest): pack.size for pack in packs})
    return sizes


def _listings(versions: Iterable[VersionFile]) -> dict[ListingRef, list[VersionFile]]:
    """Map each listing to the versions that use it."""
    by_listing: dict[ListingRef, list[VersionFile]] = {}
    for version in versions:
        for ref in version.version.listings:
            by_listing.setdefault(ref, []).append(version)
    return by_listing


def schedule_repair(repository: Repository, damaged: Set[str]) -> None:
    """Make each volume's next run replace the data in damaged packs, and delete damaged index files."""
    for name in damaged:
        if name.startswith("prints/"):
            repository.forget(name)
    packs = [digest for name in damaged if name.startswith("packs/") and (digest := digest_of(name))]
    for digest in packs:
        repository.record_damaged(digest)
    if any(is_snapshot_path(file.name) for file in repository.files.list("versions")):
        for name in damaged:
            if name.startswith("listings/") or is_snapshot_path(name):  # Any record makes runs examine them.
                repository.record_damaged(hashlib.sha256(name.encode()).digest())


def record_damage_in(repository: Repository, version: VersionRecord) -> None:
    """Hash the packs of a version, and keep later runs from using those that are damaged."""
    packs = {pack for ref in version.listings for pack in repository.listing(ref).directory.packs}
    names = {path_of("pack", pack.digest) for pack in packs}
    stored = (file for file in repository.files.list("packs") if file.name in names)
    schedule_repair(repository, {file.name for file in stored if _check_digest(repository, file)})


def fetch_affected(repository: Repository, packs: Set[str]) -> list[BackupHistory]:
    """Return the histories whose newest version, or one of its snapshots, has a value in one of `packs`."""
    if not packs:
        return []
    return [
        history
        for history in group_histories(repository.versions("", {}, with_snapshots=False))
        if any(
            _needs(repository, path, packs)
            for path in (history.newest.path, *filter(is_snapshot_path, history.newest.version.dependents))
        )
    ]


def _needs(repository: Repository, path: str, packs: Set[str]) -> bool:
    """Return True if any value of the version at `path` is stored in one of the given packs."""
    try:
        version = repository.read_version(path)
        listed = {pack for ref in version.listings for pack in repository.listing(ref).directory.packs}
        damaged: set[PackRef] = {pack for pack in listed if path_of("pack", pack.digest) in packs}
        # A listing also names the packs of values that were overwritten since.
        return bool(damaged) and any(
            isinstance(location.pack, PackRef) and location.pack in damaged
            for item in repository.items(version)
            for location in item.locations
        )
    except Corrupt, NotFound, UnknownFormat:  # `verify` reports unreadable listings
        return False


def verify_values(
    repository: Repository, on_progress: OnProgress, within: Set[str] | None
) -> Iterator[UnreadableValue]:
    """Read the values of all versions, or only those in the packs `within`, and yield the failures."""
    with ThreadPoolExecutor(N_THREADS) as pool:
        files = list(repository.versions("", {}))
        backups = {file.version.companion: file for file in files}
        for ref, versions in _listings(files).items():
            volume = volume_name(versions[0].version)
            names = tuple(sorted({_describe(backups.get(file.path, file)) for file in versions}))
            failures: list[UnreadableValue] = []
            try:
                items = (
                    item
                    for item in repository.listing(ref).items()
                    if not item.is_deleted and (within is None or _touches(item, within))
                )
                for part in read_values(items, repository, pool):
                    on_progress(int(part.is_last), len(part.data))
                    if part.error is not None:
                        failures.append(UnreadableValue(volume, names, part.item.key, str(part.error)))
            except BlockStoreError as error:
                yield UnreadableValue(
                    volume, names, b"", f"the rest of the backup's index is unreadable: {error}"
                )
            version, keys = versions[-1].version, {failure.key for failure in failures}
            key_names = fetch_key_names(repository, version.kind, version.listings, keys)
            yield from (failure._replace(name=key_names[failure.key]) for failure in failures)


def _describe(file: VersionFile) -> str:
    return f"@{file.version.snapshot}" if file.version.is_snapshot else file.name


def _touches(item: ListingItem, files: Set[str]) -> bool:
    """Return True if any part of the item's value is stored in one of the given pack files."""
    return any(
        isinstance(location.pack, PackRef) and path_of("pack", location.pack.digest) in files
        for location in item.locations
    )


# --- Restore drills


class DrillResult(NamedTuple):
    n_values: int
    n_bytes: int
    failures: dict[bytes, str]  # the reason for each key that failed


def drill(
    volume: BackupVolume,
    repository: Repository,
    found: VersionFile,
    n: int,
    rng: random.Random,
    on_progress: Callable[[int, int], None],
) -> DrillResult | None:
    """Compare `n` random values of a version with its snapshot. Return None if the snapshot is gone."""
    version = found.version
    snapshot = next((record for record in volume.snapshots() if record.name == version.snapshot), None)
    if snapshot is None or (snapshot.sequence, volume.view.volume) != (version.sequence, version.volume):
        return None
    chosen = sorted(_sample(repository.items(version), n, rng))
    problems: dict[bytes, str] = {}
    n_bytes = 0
    with ThreadPoolExecutor(2) as pool:
        for part in read_values(chosen, repository, pool):
            item = part.item
            n_bytes += len(part.data)
            if part.error is not None:
                problems[item.key] = str(part.error)
            elif part.data != _read_from_snapshot(
                volume, item, snapshot.sequence, part.start, len(part.data)
            ):
                problems[item.key] = "the backup differs from the snapshot that it was made from"
            on_progress(int(part.is_last), len(part.data))
    return DrillResult(len(chosen), n_bytes, problems)


def _read_from_snapshot(
    volume: BackupVolume, item: ListingItem, at: int, start: int, length: int
) -> bytes | None:
    """Read a range of the item's value from the volume's snapshot, or return None on error."""
    try:
        return volume.read_part(item.key, at, start, start + length)
    except BlockStoreError:
        return None


def _sample[T](items: Iterable[T], n: int, rng: random.Random) -> list[T]:
    """Return a uniform random sample of up to `n` items (reservoir sampling)."""
    chosen: list[T] = []
    for index, item in enumerate(items):
        if index < n:
            chosen.append(item)
        elif (slot := rng.randrange(index + 1)) < n:
            chosen[slot] = item
    return chosen
