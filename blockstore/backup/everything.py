"""All that a store has, into a repository, one volume after the other; which versions rules keep there; and
what of a lost store can be had again."""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from datetime import tzinfo

from msgspec.structs import replace

from blockstore.api.blocking import Store
from blockstore.api.shared_bridge import SharedBridge
from blockstore.api.volumes.volume_backup import VolumeBackup
from blockstore.backup.fetching import Done, OnProgress
from blockstore.backup.histories import (
    Found,
    History,
    by_cluster,
    end_of,
    folder_of,
    folders_of,
    histories,
    is_of,
    newest_of,
    several,
)
from blockstore.backup.places import place_of, read_key_file
from blockstore.backup.planning import free_name, is_under_way
from blockstore.backup.repository import Repository, open_repository, taken_of
from blockstore.backup.run import Run
from blockstore.backup.volume import Volume, check_may_back_up, take_at_once
from blockstore.backup.ways import read_secret
from blockstore.codec.files.backup_file import Credential, Former, Heir, Schedule, VersionSet
from blockstore.codec.messages import SnapshotRecord
from blockstore.errors import BlockStoreError, Corrupt, NotFound
from blockstore.schedules.retention import Rules, remaining

log = logging.getLogger("blockstore.backup")

NICENESS = 10
"""Not more: a machine that is always busy would never have a backup."""


def step_back() -> None:
    """Clients come first, for as long as this process lives."""
    os.nice(NICENESS)


@contextmanager
def leaving_a_processor(store: Store) -> Iterator[None]:
    """To clients: threads that compute make them wait, whatever their priority. Not where this process serves
    the store itself: as a rule nobody else has it open then."""
    processors = os.sched_getaffinity(0)
    is_alone = isinstance(store.bridge, SharedBridge) and store.bridge.has_node
    if is_alone or len(processors) == 1:
        yield
        return
    _keep_to(processors - {min(processors)})
    try:
        yield
    finally:
        _keep_to(processors)


def _keep_to(processors: Collection[int]) -> None:
    """All threads of this process, and those that they begin."""
    with suppress(OSError):  # a machine that does not let us is no reason to fail
        for thread in os.listdir("/proc/self/task"):
            with suppress(ProcessLookupError):  # it has ended
                os.sched_setaffinity(int(thread), processors)


def back_up(
    store: Store,
    repository: Repository,
    names: Sequence[str],
    credentials: Callable[[], Iterable[tuple[str, str, str]]],
    begin: Callable[[str], OnProgress],
    *,
    is_alone: bool = True,
) -> Iterator[tuple[str, Done | BlockStoreError]]:
    """A version of each volume of these names, all of one instant; or of all that there is: then a set says
    so, with the `credentials` of the store (name, role, fingerprint). `begin` is told of each volume. One of
    several that the store cannot read gives its error, and the set names its last version. NotFound.
    `is_alone`: this process does nothing else."""
    with leaving_a_processor(store) if is_alone else nullcontext():
        views = {view.name: view for view in (*store.buckets(), *store.block_devices(), *store.file_trees())}
        versions: list[str] = []
        in_set: list[str] = []  # their names
        follows: list[Former] = []  # versions of this very store that name no cluster
        wanted = list(dict.fromkeys(names or sorted(views)))
        for name in wanted:
            if name not in views:
                raise NotFound(f"bucket or block device {name!r}", "volume", name)
        if wanted:
            check_may_back_up(store.bridge, views[wanted[0]])
        volumes = {name: Volume(store.bridge, views[name]) for name in wanted}
        failed: dict[str, BlockStoreError] = {}
        there = set[str]()  # names of snapshots
        for name, volume in volumes.items() if len(volumes) > 1 else ():
            with _apart(name, volume, failed):
                if is_under_way(volume, repository):  # it goes on with its own snapshot; little is left then
                    Run(volume, repository, on_progress=begin(name)).carry_out()
                there.update(one.name for one in volume.snapshots())
        sound = {name: volume for name, volume in volumes.items() if name not in failed}
        snapshots = _take_all(store, free_name(repository, time.time(), there), sound)
        for name, volume in volumes.items():
            if name not in failed:
                with _apart(name, volume, failed if len(volumes) > 1 else None):
                    run = Run(volume, repository, on_progress=begin(name), at=snapshots.get(name))
                    done = run.carry_out()
            if name in failed:
                with suppress(NotFound):
                    former = newest_of(repository.versions(name, {}), name, volume.cluster)
                    versions.append(former.path)
                    in_set.append(name)
                yield name, failed[name]
                continue
            versions.append(done.path)
            in_set.append(name)
            try:
                version = repository.read_version(done.path)
                follows += [one for one in version.follows if one.taken == math.inf and one not in follows]
                store.note_backup(views[name].volume, str(repository.files), version.taken)
            except BlockStoreError as error:  # status does not know then; the version is there
                log.info("backup_not_noted volume=%s why=%s", name, error)
            yield name, done
        if versions and not names:
            cluster = volumes[wanted[0]].cluster
            snapshots_by, backups_by = _schedules(store)
            found = VersionSet(
                time.time(),
                tuple(versions),
                tuple(Credential(*one) for one in credentials()),
                snapshots_by,
                backups_by,
                cluster,
                tuple(in_set),
                follows=(*follows, *repository.heir(cluster).follows.get("", ())),
            )
            repository.put_set(found)


def back_up_for_program(
    store: Store, repository: str, names: Sequence[str], key: str | os.PathLike[str]
) -> list[VolumeBackup]:
    """What `Store.backup` does."""
    secret = read_secret(key.encode(), "The passphrase") if isinstance(key, str) else read_key_file(key)
    files = open_repository(place_of(repository, log.warning), secret)
    made, failed = list[VolumeBackup](), list[BlockStoreError]()
    begin: Callable[[str], OnProgress] = lambda _: lambda n_keys, n_bytes: None  # noqa: E731
    for name, done in back_up(store, files, names, lambda: valid_credentials(store), begin, is_alone=False):
        if (error := why_incomplete(name, done)) is not None:
            failed.append(error)
        if not isinstance(done, BlockStoreError):
            version = done.path.rpartition("/")[2]
            sizes = done.n_keys, done.n_bytes, done.n_changed, done.n_read_bytes, done.n_stored_bytes
            made.append(VolumeBackup(name, version, *sizes))
    if failed:
        raise failed[0]
    return made


def valid_credentials(store: Store) -> list[tuple[str, str, str]]:
    """Name, role and fingerprint of each that is not revoked."""
    lasting = (one for one in store.credentials() if not one.revoked and one.role != "join")
    return [(one.name, one.role, one.fingerprint) for one in lasting]


def why_incomplete(name: str, done: Done | BlockStoreError) -> BlockStoreError | None:
    """What is to be told of a volume of which not all is backed up."""
    if isinstance(done, BlockStoreError) or not done.unread:
        return done if isinstance(done, BlockStoreError) else None
    key, why = next(iter(done.unread.items()))
    what = f"{name}:{key.decode(errors='backslashreplace')}"
    more = f" and {len(done.unread) - 1:,} more" if len(done.unread) > 1 else ""
    return Corrupt(f"{what}{more}", f"{why} All else is backed up")


def _schedules(store: Store) -> tuple[tuple[Schedule, ...], tuple[Schedule, ...]]:
    """Schedules of snapshots, and of backups."""
    try:
        return (
            tuple(Schedule(one.name, one.keep, one.zone, one.minute) for one in store.schedules()),
            tuple(Schedule(one.place, one.keep, one.zone, one.minute) for one in store.backup_schedules()),
        )
    except BlockStoreError as error:  # nodes of an older release have none
        log.info("schedules_not_backed_up why=%s", error)
        return (), ()


@contextmanager
def _apart(name: str, volume: Volume, failed: dict[str, BlockStoreError] | None) -> Iterator[None]:
    """What the store cannot do with this volume goes into `failed`, and ends no other's backup."""
    try:
        yield
    except BlockStoreError as error:
        if failed is None or error is not volume.error:  # no other fares better where the repository fails
            raise
        failed[name] = error


def _take_all(store: Store, name: str, volumes: Mapping[str, Volume]) -> Mapping[str, SnapshotRecord]:
    """Snapshots of one instant; none if that cannot be: then each run takes its own."""
    if len(volumes) < 2:
        return {}
    try:
        taken = take_at_once(store.bridge, [volume.view for volume in volumes.values()], name)
    except BlockStoreError as error:
        log.warning("backup_not_of_one_instant why=%s", error)
        return {}
    return dict(zip(volumes, taken, strict=True))


def own_versions(found: Iterable[Found], store: Store) -> list[Found]:
    """What the rules of this store's schedule are about: not what others keep in the same repository.
    Versions that name no cluster are its own where nobody else has any."""
    views = (*store.buckets(), *store.block_devices(), *store.file_trees())
    cluster = Volume(store.bridge, views[0]).cluster if views else ""
    there = histories(found)
    is_alone = all(one.clusters[0] in ("", cluster) for one in there)
    return [each for one in there if is_alone or one.clusters[0] == cluster for each in one.versions]


def why_kept(found: Iterable[Found], rules: Rules, zone: tzinfo | None = None) -> dict[str, Collection[str]]:
    """For each whole version, by its file's name, within its history."""
    why: dict[str, Collection[str]] = {}
    for history in histories(found):
        taken = [one.version.taken for one in history.versions]
        kept = remaining(taken, rules, zone, in_order=True)
        why.update(zip((one.path for one in history.versions), map(tuple, kept), strict=True))
    return why


def give_up(repository: Repository, dropped: Collection[str]) -> None:
    """These versions go because somebody said so. Where a store has no other of their volume, its newest set
    shall not name that: `verify` would miss it, and so would `rebuild`."""
    there = histories(one for one in repository.versions("", {}) if one.path not in dropped)
    meant = set(map(folder_of, dropped))
    for clusters, those in by_cluster(enumerate(repository.sets({})), lambda one: one[1]):
        newest, gone = max(those, key=_first)[1], meant - folders_of(there, clusters)
        kept = [index for index, path in enumerate(newest.versions) if folder_of(path) not in gone]
        if len(kept) < len(newest.versions):
            versions = tuple(newest.versions[index] for index in kept)
            names = tuple(newest.names[index] for index in kept if newest.names)
            repository.put_set(replace(newest, versions=versions, names=names))


@dataclass(frozen=True, slots=True)
class Lost:
    """What a store had, as far as the repository has it."""

    had: VersionSet
    volumes: Mapping[str, Sequence[Found]]  # by name: the version to take, then others, the best first
    heir: Heir  # for the store that goes on with it
    damaged: Mapping[str, str]  # files that cannot be read, and why


def find_lost(repository: Repository, until: float = math.inf, cluster: str = "") -> Lost:
    """All that a store had when it was last backed up as a whole, at or before `until`. Where a version is
    gone since, the nearest stands in. Without any such backup, the newest version of each volume is meant.
    NotFound; InvalidRequest when several stores are there, and no `cluster` says which is meant."""
    damaged: dict[str, str] = {}
    there = histories(repository.versions("", damaged))
    numbered = by_cluster(enumerate(repository.sets(damaged)), lambda one: one[1])
    groups = [(clusters, [one for _, one in sorted(those, key=_first)]) for clusters, those in numbered]
    groups = [(clusters, sets) for clusters, sets in groups if sets[-1].versions]  # else it was given up
    groups = [one for one in groups if is_of(one[0], cluster)] or [
        ([one], []) for one in sorted({one.clusters[0] for one in there}) if is_of([one], cluster)
    ]
    if len(groups) > 1:
        newest = {one.clusters[0]: one.newest.version.taken for one in there}
        raise several("backups", [(one[0], newest.get(one[0], 0.0)) for one, _ in groups])
    clusters, sets = groups[0] if groups else ([], [])
    ours = [one for one in there if not {*one.clusters}.isdisjoint(clusters)]
    had = next((one for one in reversed(sets) if one.taken <= until), None)
    heir = Heir({one.name: end_of(one.clusters, [each.version for each in one.versions]) for one in ours})
    if sets:
        heir.follows[""] = end_of(clusters, sets)
    if had is not None:
        return Lost(had, _volumes_of(had, ours, repository, until), heir, damaged)
    newest_of = {
        one.name: [each for each in reversed(one.versions) if each.version.taken <= until] for one in ours
    }
    volumes = {name: versions for name, versions in newest_of.items() if versions}
    if sets or not volumes:
        so_old = " so old" if there and until < math.inf else ""
        raise NotFound(f"backup of all that a store had{so_old}, in {repository.files}", "set", cluster)
    taken = max(versions[0].version.taken for versions in volumes.values())
    return Lost(VersionSet(taken, (), ()), volumes, heir, damaged)


def _first(pair: tuple[int, object]) -> int:
    return pair[0]


def _volumes_of(
    had: VersionSet, there: Iterable[History], repository: Repository, until: float
) -> dict[str, Sequence[Found]]:
    of_folder = {repository.folder_of(one.name): one for one in there}
    names = had.names or had.versions  # early releases wrote no names
    volumes: dict[str, Sequence[Found]] = {}
    for path, name in zip(had.versions, names, strict=False):
        history = of_folder.get(folder_of(path))
        if history is None:
            volumes[name] = ()
            continue

        def rank(one: Found, path: str = path) -> tuple[bool, bool, float]:
            taken = one.version.taken
            return one.path != path, taken > until, abs(taken - taken_of(path))

        volumes[history.name] = sorted(history.versions, key=rank)
    return volumes
