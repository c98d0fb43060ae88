"""Selection of the versions that `backup rebuild` restores.

Every volume gets its newest readable version, whether a full run or a run with names wrote it. The newest
set (the record of a full run) adds what versions cannot tell: schedules, credentials, volumes whose versions
are all lost, and volumes that were deleted. A volume is left out only if a set proves that it was deleted.
Whatever else cannot be restored is reported."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import zip_longest

from msgspec.structs import replace

from blockstore.backup.histories import (
    Found,
    History,
    Record,
    by_cluster,
    end_of,
    folder_of,
    histories,
    is_of,
    newest_until,
    several,
)
from blockstore.backup.repository import Repository, sequence_of, taken_of
from blockstore.codec.files.backup_file import Heir, VersionSet
from blockstore.errors import NotFound


@dataclass(frozen=True, slots=True)
class Lineage:
    """A store and the lost stores that it was rebuilt from."""

    clusters: Sequence[str]  # the present one first
    sets: Sequence[VersionSet]  # oldest first


@dataclass(frozen=True, slots=True)
class RebuildPlan:
    full_backup: VersionSet | None  # the newest readable set
    heir: Heir  # lets the new store continue these histories
    damaged: Mapping[str, str]  # unreadable files, with the reason
    volumes: dict[str, Sequence[Found]] = field(default_factory=dict)
    """By name: the version to restore, then its fallbacks."""
    unrestorable: dict[str, str] = field(default_factory=dict)
    """Volumes without a usable version, with the reason. The folder stands in for an unknown name."""
    outdated: dict[str, str] = field(default_factory=dict)
    """Volumes whose newest version is lost, with the path of that version."""
    deleted: list[str] = field(default_factory=list)
    """Volumes that have versions, but that the store no longer had at the full backup."""


def plan_rebuild(repository: Repository, until: float = math.inf, cluster: str = "") -> RebuildPlan:
    """Select the newest version of every volume that was taken at or before `until`.

    Raises:
        NotFound: The repository has no such backup.
        InvalidRequest: Several stores have backups, and `cluster` does not select one.
    """
    damaged: dict[str, str] = {}
    all_sets = repository.sets(damaged)  # first, because a run publishes its set after its versions
    found = list(repository.versions("", damaged))
    all_histories = histories(found)
    lineage = _choose_lineage(repository, all_histories, all_sets, cluster)
    own = _histories_of(lineage, all_histories, cluster)
    sets = _sets_until(lineage.sets, until)
    heir = Heir({name: end_of(one.clusters, [v.version for v in one.versions]) for name, one in own.items()})
    if lineage.sets:
        heir.follows[""] = end_of(lineage.clusters, lineage.sets)
    plan = RebuildPlan(sets[-1] if sets else None, heir, damaged)

    full = plan.full_backup or VersionSet(0.0, (), ())
    names = {repository.folder_of(name): name for name in (*own, *full.names)}
    expected = {names.get(folder_of(path), path): path for path in full.versions}
    for name, history in own.items():
        candidates = _candidates(history, until, is_expected=name in expected)
        if candidates and name not in expected and _was_deleted(candidates[0], history, sets):
            plan.deleted.append(name)
        elif candidates:
            plan.volumes[name] = candidates
    for name, path in expected.items():
        if name not in own:
            plan.unrestorable[name] = "no version of it can be read"
        elif is_lost_version(path, own[name]):
            plan.outdated[name] = path

    irrelevant = {path for one in sets[:-1] for path in one.versions}  # superseded by the newest set
    irrelevant.update(
        path for one in all_sets if one.cluster not in lineage.clusters for path in one.versions
    )
    irrelevant = (irrelevant - set(full.versions)) | set(full.deleted or ())
    _report_damaged_versions(plan, names, irrelevant, until)
    unfinished = [
        one.version.name
        for one in found
        if one.version.until is not None
        and one.version.cluster in lineage.clusters
        and one.version.taken <= until
        and one.path not in irrelevant
    ]
    for name in (*full.failed, *unfinished):
        if name not in plan.volumes:
            plan.unrestorable.setdefault(name, "no backup of it has completed")
    plan.deleted[:] = [name for name in plan.deleted if name not in plan.unrestorable]

    if not plan.volumes and not plan.unrestorable:
        so_old = " so old" if found and until < math.inf else ""
        raise NotFound(f"backup of all that a store had{so_old}, in {repository.files}", "set", cluster)
    return plan


def is_lost_version(path: str, history: History) -> bool:
    """Return True if the version at `path` is gone, and no newer one replaces it."""
    if any(found.path == path for found in history.versions):
        return False
    return not _is_older(path, history.newest)


def _is_older(path: str, found: Found) -> bool:
    """Judge a version that cannot be read by its file name, which holds its time and sequence.

    Within a second the sequence decides. It cannot decide otherwise: it restarts in a recreated volume."""
    return (taken_of(path), sequence_of(path)) <= (int(found.version.taken), found.version.sequence)


def _report_damaged_versions(
    plan: RebuildPlan, names: Mapping[str, str], irrelevant: Set[str], until: float
) -> None:
    """Report every unreadable version file that may be newer than the version that is restored."""
    for path in plan.damaged:
        if not path.startswith("versions/") or path in irrelevant or not 0 < taken_of(path) <= until:
            continue
        name = names.get(folder_of(path), folder_of(path))
        if name not in plan.volumes:
            plan.unrestorable.setdefault(name, f"{path} cannot be read")
            continue
        restored = plan.volumes[name][0]
        # A higher sequence with an earlier time may be a newer version from a clock that was behind.
        is_older = _is_older(path, restored) and sequence_of(path) <= restored.version.sequence
        if not is_older and "-part-" not in path:
            plan.outdated[name] = path


def _candidates(history: History, until: float, *, is_expected: bool) -> list[Found]:
    """Return the version to restore, followed by older ones.

    For a volume that existed at `until`, later versions are the last resort: prune may have removed the
    earlier ones."""
    versions = history.versions
    index = newest_until([found.version.taken for found in versions], until)
    n_earlier = 0 if index is None else index + 1
    candidates = [*reversed(versions[:n_earlier]), *(versions[n_earlier:] if is_expected else ())]
    return [found for found in candidates if found.version.kind == candidates[0].version.kind]


def _was_deleted(newest: Found, history: History, sets: Sequence[VersionSet]) -> bool:
    """Return True if the last set, which does not list the volume, was taken after `newest`."""
    if not sets:
        return False
    last = sets[-1]
    if last.deleted is not None:
        later = history.versions[history.versions.index(newest) :]
        return any(found.path in last.deleted for found in later)
    # Older releases did not record deletions. An earlier set must list this very volume, not a namesake.
    identity = newest.version.cluster, newest.version.volume
    paths = {one.path for one in history.versions if (one.version.cluster, one.version.volume) == identity}
    was_listed = any(not paths.isdisjoint(earlier.versions) for earlier in sets[:-1])
    return was_listed and taken_of(newest.path) <= max(map(taken_of, last.versions), default=math.inf)


def _sets_until(sets: Sequence[VersionSet], until: float) -> Sequence[VersionSet]:
    index = newest_until([one.taken for one in sets], until)
    return () if index is None else sets[: index + 1]


# --- which store


def _choose_lineage(
    repository: Repository, all_histories: Sequence[History], sets: Sequence[VersionSet], cluster: str
) -> Lineage:
    lineages = [one for one in _lineages(repository, all_histories, sets) if is_of(one.clusters, cluster)]
    lineages = [one for one in lineages if not _is_abandoned(one, all_histories)] or lineages
    if len(lineages) > 1:
        newest = {one.clusters[0]: one.newest.version.taken for one in all_histories}
        raise several("backups", [(one.clusters[0], newest.get(one.clusters[0], 0.0)) for one in lineages])
    return lineages[0] if lineages else Lineage((), ())


def _is_abandoned(lineage: Lineage, all_histories: Iterable[History]) -> bool:
    """Return True if the user has pruned all versions of the store by name."""
    if not lineage.sets or lineage.sets[-1].versions or lineage.sets[-1].failed:
        return False
    own = _written_by(lineage.clusters, all_histories)
    return all(_was_deleted(history.newest, history, lineage.sets) for history in own)


def _lineages(
    repository: Repository, all_histories: Sequence[History], sets: Sequence[VersionSet]
) -> list[Lineage]:
    """Group clusters into stores. Sets decide where they exist, otherwise versions and heir files do."""
    groups = [
        Lineage(clusters, [one for _, one in sorted(numbered, key=lambda pair: pair[0])])
        for clusters, numbered in by_cluster(enumerate(sets), lambda pair: pair[1])
    ]
    versions = [found.version for history in all_histories for found in history.versions]
    without_sets = {version.cluster for version in versions}.difference(*(one.clusters for one in groups))
    groups += [Lineage([cluster], ()) for cluster in sorted(without_sets)]

    records: list[Record] = [*versions, *sets]
    ancestors: dict[str, set[str]] = {}
    for cluster in (group.clusters[0] for group in groups):
        follows = [record.follows for record in records if record.cluster == cluster]
        follows += repository.heir(cluster).follows.values()
        ancestors[cluster] = {former.cluster for formers in follows for former in formers}

    lineages: list[Lineage] = []
    for group in sorted(groups, key=lambda one: len(ancestors[one.clusters[0]])):  # ancestors first
        for parent in [one for one in lineages if one.clusters[0] in ancestors[group.clusters[0]]]:
            clusters = [*group.clusters, *parent.clusters]
            names = [history.name for history in _written_by(clusters, all_histories)]
            has_diverged = bool(group.sets and parent.sets) or len(set(names)) < len(names)
            if not has_diverged:
                lineages.remove(parent)
                group = Lineage(clusters, group.sets or parent.sets)
        lineages.append(group)
    return lineages


def _written_by(clusters: Collection[str], all_histories: Iterable[History]) -> list[History]:
    return [history for history in all_histories if not set(clusters).isdisjoint(history.clusters)]


def _histories_of(lineage: Lineage, all_histories: Iterable[History], cluster: str) -> dict[str, History]:
    """Return the store's history of each volume, without versions that a separate store added to it."""
    by_name: dict[str, list[History]] = {}
    for history in _written_by(lineage.clusters, all_histories):
        if history.clusters[0] not in lineage.clusters:
            clusters = [one for one in history.clusters if one in lineage.clusters]
            versions = [found for found in history.versions if found.version.cluster in clusters]
            history = History(history.name, clusters, versions)
        by_name.setdefault(history.name, []).append(history)
    own: dict[str, History] = {}
    for name, rivals in by_name.items():  # several if a store lives on beside the one rebuilt from it
        rivals = [one for one in rivals if is_of(one.clusters, cluster)] or rivals
        rivals = [one for one in rivals if one.clusters[0]] or rivals
        if len(rivals) > 1:
            raise several(
                f"backups of {name!r}", [(one.clusters[0], one.newest.version.taken) for one in rivals]
            )
        own[name] = rivals[0]
    return own


# --- keeping sets up to date


def list_deleted(found: Sequence[Found], existing: Collection[str]) -> tuple[str, ...]:
    """Return the value of `VersionSet.deleted` for a store that has the volumes `existing`.

    `found` must be read before the volumes are listed. Otherwise a volume that is created and backed up in
    between would count as deleted."""
    absent = [one for one in found if one.version.name not in existing]
    unfinished = [one.path for one in absent if one.version.until is not None]
    return (*(history.newest.path for history in histories(absent)), *unfinished)


def remove_from_sets(repository: Repository, dropped: Collection[str]) -> None:
    """Update each store's newest set for versions that the user prunes.

    Otherwise `verify` and `rebuild` would report these versions as lost. The set names the newest remaining
    version instead, or counts the volume as deleted if none remains."""
    remaining = histories(one for one in repository.versions("", {}) if one.path not in dropped)
    dropped_folders = set(map(folder_of, dropped))
    for clusters, numbered in by_cluster(enumerate(repository.sets({})), lambda pair: pair[1]):
        old = max(numbered, key=lambda pair: pair[0])[1]
        own = {folder_of(one.newest.path): one for one in _written_by(clusters, remaining)}
        entries: list[tuple[str, str]] = []
        for path, name in zip_longest(old.versions, old.names, fillvalue=""):
            history = own.get(folder_of(path))
            if folder_of(path) not in dropped_folders:
                entries.append((path, name))
            elif history is not None:
                is_replaced = path in dropped and is_lost_version(path, history)
                entries.append((history.newest.path if is_replaced else path, name))
        deleted = old.deleted
        if deleted is not None:
            # Dropped versions stay visible until the next prune deletes them.
            emptied = set(map(folder_of, old.versions)) - own.keys()
            pending = [path for path in dropped if folder_of(path) in emptied]
            deleted = (*deleted, *sorted(pending))
        names = tuple(name for _, name in entries if old.names)
        new = replace(old, versions=tuple(path for path, _ in entries), names=names, deleted=deleted)
        if new != old:
            repository.put_set(new)
