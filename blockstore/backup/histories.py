"""Grouping of backup versions into histories, and their order. This module does no I/O.

A history holds the versions that one cluster wrote under one volume name, so a recreated bucket continues it.
A cluster created by `rebuild` continues the histories of the lost cluster and records that in
`VersionRecord.follows`. If the lost cluster turns out to be alive, or was rebuilt twice, each cluster has its
own history.

**Order.** A version's number exceeds those of all versions that its run found. Neither a temporarily wrong
clock nor a store restored from a copy can therefore make an old version the newest. Early releases write no
number, and may run alongside newer nodes. Their versions are ordered by time, but precede the numbered
versions whose runs found them.

Early releases usually recorded no cluster ID either. Their versions belong to the one cluster that claims to
follow "". If several clusters or none claim that, they form a separate history.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import datetime
from itertools import accumulate
from typing import NamedTuple, Protocol

from blockstore.codec.files.backup_file import PredecessorCluster, VersionRecord
from blockstore.errors import InvalidRequest, NotFound
from blockstore.formatting import format_datetime

SNAPSHOT_SUFFIX = "-snapshot"

EARLY = "early"
"""The name by which users select versions that have no cluster ID."""


class VersionFile(NamedTuple):
    """A version and the path of its file."""

    path: str
    version: VersionRecord

    @property
    def name(self) -> str:
        """The name by which users refer to the version."""
        return self.path.rpartition("/")[2]


class VersionOrder(NamedTuple):
    """The fields that determine the order of versions and sets."""

    name: str  # the file name, without its folder
    number: int  # 0 if unnumbered
    taken: float
    ahead: Collection[str]  # unnumbered predecessors that are not dated earlier


def order_of(found: VersionFile) -> VersionOrder:
    """Return the fields of a version file that determine its order in a history."""
    version = found.version
    return VersionOrder(found.name, version.number, version.taken, version.ahead)


def sort_oldest_first[T](items: Iterable[T], moment: Callable[[T], VersionOrder]) -> list[T]:
    """Return the items sorted from oldest to newest."""
    pairs = [(moment(entry), entry) for entry in items]
    numbered = sorted(
        (entry for entry, _ in pairs if entry.number), key=lambda entry: (entry.number, entry.taken)
    )
    earliest = list(accumulate((entry.taken for entry in numbered), min))

    def rank(entry: VersionOrder) -> tuple[int, bool, float, str]:
        if entry.number:
            return entry.number, False, entry.taken, entry.name
        for index in range(len(numbered) - 1, -1, -1):
            if earliest[index] > entry.taken:
                break
            previous = numbered[index]
            if previous.taken <= entry.taken and entry.name not in previous.ahead:
                return previous.number, True, entry.taken, entry.name
        return 0, True, entry.taken, entry.name

    return [entry for _, entry in sorted(pairs, key=lambda pair: rank(pair[0]))]


def next_number(found: Iterable[VersionOrder], taken: float) -> tuple[int, tuple[str, ...]]:
    """Return the `number` and `ahead` fields for a new version taken at `taken`."""
    existing = list(found)
    ahead = (entry.name for entry in existing if not entry.number and entry.taken >= taken)
    return 1 + max((entry.number for entry in existing), default=0), tuple(sorted(ahead))


class HistoryEntry(Protocol):
    """The fields that versions and sets have in common."""

    @property
    def cluster(self) -> str: ...
    @property
    def number(self) -> int: ...
    @property
    def taken(self) -> float: ...
    @property
    def follows(self) -> Sequence[PredecessorCluster]: ...


class BackupHistory(NamedTuple):
    """The complete versions of one volume name, oldest first.

    `clusters` lists the clusters that wrote them, starting with the current one.
    """

    name: str
    clusters: Sequence[str]
    versions: Sequence[VersionFile]

    @property
    def newest(self) -> VersionFile:
        """The last version of the history."""
        return self.versions[-1]


def group_histories(found: Iterable[VersionFile]) -> list[BackupHistory]:
    """Group the complete versions into histories, sorted by volume name."""
    by_name: dict[str, list[VersionFile]] = {}
    for file in found:
        if file.version.until is None:
            by_name.setdefault(file.version.name, []).append(file)
    return [
        BackupHistory(name, clusters, sort_oldest_first(versions, order_of))
        for name, files in sorted(by_name.items())
        for clusters, versions in group_by_cluster(files, lambda file: file.version)
    ]


def group_by_cluster[T](
    items: Iterable[T], record: Callable[[T], HistoryEntry]
) -> list[tuple[Sequence[str], list[T]]]:
    """Group items by chain of successive clusters. Each group lists its current cluster first."""
    grouped: dict[str, list[T]] = {}
    for entry in items:
        grouped.setdefault(record(entry).cluster, []).append(entry)
    successors = _find_successors(
        {cluster: [record(entry) for entry in members] for cluster, members in grouped.items()}
    )
    groups: dict[str, list[str]] = {}
    for cluster in sorted(grouped):
        groups.setdefault(_last_successor(cluster, successors), []).append(cluster)
    return [
        (
            [last, *(entry for entry in clusters if entry != last)],
            [entry for member in clusters for entry in grouped[member]],
        )
        for last, clusters in groups.items()
    ]


def _find_successors(by_id: Mapping[str, Sequence[HistoryEntry]]) -> dict[str, str]:
    """Map each cluster to the cluster that continues its history, if there is exactly one."""
    follow = {
        cluster: {predecessor.cluster: predecessor for entry in records for predecessor in entry.follows}
        for cluster, records in by_id.items()
    }
    successors: dict[str, str] = {}
    for cluster, records in by_id.items():
        candidates = {
            successor
            for successor, predecessors in follow.items()
            if cluster in predecessors and successor != cluster
        }
        candidates = {
            entry for entry in candidates if not any(entry in follow[rival] for rival in candidates - {entry})
        }
        if len(candidates) == 1:
            [successor] = candidates
            if not any(_is_after(entry, follow[successor][cluster]) for entry in records):
                successors[cluster] = successor
    return successors


def _is_after(record: HistoryEntry, predecessor: PredecessorCluster) -> bool:
    """Return True if the record follows the predecessor by number, or by time if unnumbered."""
    return record.number > predecessor.number or (not record.number and record.taken > predecessor.taken)


def _last_successor(cluster: str, successors: Mapping[str, str]) -> str:
    """Follow the chain of successors from `cluster` and return the last one."""
    for _ in successors:  # bounded, in case the files describe a cycle
        cluster = successors.get(cluster, cluster)
    return cluster


def find_predecessors(
    versions: Sequence[VersionFile],
    cluster: str,
    created: float,
    heir: tuple[PredecessorCluster, ...],
    is_ours: Callable[[VersionFile], bool],
) -> tuple[PredecessorCluster, ...]:
    """Return the `follows` field for a new version of a volume.

    Args:
        versions: The existing versions with the volume's name.
        cluster: The ID of the cluster that writes the new version.
        created: The time at which that cluster was created.
        heir: The predecessors that `rebuild` recorded.
        is_ours: Returns True if the cluster has a version's snapshot.
    """
    own = [file.version for file in versions if file.version.cluster == cluster]
    if recorded := next((file.follows for file in own if file.follows), () if own else heir):
        return recorded
    without_cluster = [file for file in versions if cluster and not file.version.cluster]
    is_claimed = any(not predecessor.cluster for file in versions for predecessor in file.version.follows)
    is_older = any(created <= file.version.taken for file in without_cluster)  # so it may have written them
    if any(map(is_ours, without_cluster)) or (is_older and not is_claimed):
        return (PredecessorCluster("", 0, math.inf),)  # includes future versions from its older nodes
    return ()


def choose_base(
    versions: Iterable[VersionFile], cluster: str, follows: Sequence[PredecessorCluster]
) -> VersionFile | None:
    """Return the base for this cluster's next incremental version, or None.

    Prefer the cluster's newest complete version, then a predecessor's, then that of any cluster, whose bucket
    may hold the same objects.
    """
    complete = [entry for entry in versions if entry.version.until is None]
    own = {cluster, *(entry.cluster for entry in follows if entry.taken == math.inf)}
    for clusters in (
        own,
        {entry.cluster for entry in follows},
        {entry.version.cluster for entry in complete},
    ):
        if candidates := [entry for entry in complete if entry.version.cluster in clusters]:
            return sort_oldest_first(candidates, order_of)[-1]
    return None


def predecessors_after(
    clusters: Iterable[str], records: Sequence[HistoryEntry]
) -> tuple[PredecessorCluster, ...]:
    """Return the `follows` field for a cluster that continues after these records."""
    number, taken = max(entry.number for entry in records), max(entry.taken for entry in records)
    predecessors = {entry.cluster: entry for record in records for entry in record.follows}
    return tuple(
        {**predecessors, **{entry: PredecessorCluster(entry, number, taken) for entry in clusters}}.values()
    )


def is_snapshot_path(path: str) -> bool:
    """Return True if the version, or the hold, at this path is that of a stored snapshot."""
    return SNAPSHOT_SUFFIX in path


def folder_of(path: str) -> str:
    """Return the path without its last component."""
    return path.rpartition("/")[0]


def written_by(clusters: Collection[str], all_histories: Iterable[BackupHistory]) -> list[BackupHistory]:
    """Return the histories that involve any of the given clusters."""
    return [history for history in all_histories if not set(clusters).isdisjoint(history.clusters)]


# --- Selecting a version from user input


def matches_cluster(clusters: Iterable[str], prefix: str) -> bool:
    """Return True if one of the cluster IDs starts with `prefix`."""
    return any((cluster or EARLY).startswith(prefix) for cluster in clusters)


def select_version(
    found: Iterable[VersionFile], volume: str, name: str = "", until: float | None = None, cluster: str = ""
) -> VersionFile:
    """Return the newest complete version of a volume, optionally with this `name` or no later than `until`.

    Raises:
        NotFound: No version matches.
        InvalidRequest: Several stores have such a volume, and `cluster` does not select one.
    """
    matches = [
        entry
        for entry in group_histories(found)
        if entry.name == volume and matches_cluster(entry.clusters, cluster)
    ]
    if name:
        named = [
            entry._replace(
                versions=[file for file in entry.versions if name in (file.name, file.version.snapshot)]
            )
            for entry in matches
        ]
        matches = [entry for entry in named if entry.versions]
    if len(matches) > 1:
        raise ambiguous_store_error(
            f"backups of {volume!r}", [(entry.clusters[0], entry.newest.version.taken) for entry in matches]
        )
    versions = matches[0].versions if matches else ()
    index = newest_until([entry.version.taken for entry in versions], math.inf if until is None else until)
    if index is not None:
        return versions[index]
    qualifier, oldest = f" {name!r}" if name else "" if until is None else " from that time or earlier", ""
    if versions and until is not None:
        oldest = f". The oldest is from {_format_time(min(entry.version.taken for entry in versions))}"
    origin = f" from cluster {cluster}" if cluster else ""
    error = NotFound(f"backup{qualifier} for {volume!r}{origin}{oldest}", "backup", name or volume)
    error.next_step = "Run `blockstore backup list` to see the available versions."
    raise error


def newest_until(taken: Sequence[float], until: float) -> int | None:
    """Return the index of the newest version taken at or before `until`. `taken` is in order of creation.

    A version that was created after one dated later than `until`, and whose date is earlier than that of the
    best match, comes from a clock that was behind. It is skipped.
    """
    newest: int | None = None
    has_passed = False
    for index, when in enumerate(taken):
        if when > until:
            has_passed = True
        elif newest is None or not has_passed or when >= taken[newest]:
            newest = index
    return newest


def newest_of(found: Iterable[VersionFile], volume: str, cluster: str) -> VersionFile:
    """Return the newest version of the history that this cluster continues, or raise NotFound."""
    matches = [history for history in group_histories(found) if history.name == volume]
    ours = [history for cluster_id in (cluster, "") for history in matches if cluster_id in history.clusters]
    return select_version(ours[0].versions if ours else (), volume)


def ambiguous_store_error(subject: str, clusters: Iterable[tuple[str, float]]) -> InvalidRequest:
    """Return the error for an ambiguous store. `clusters` pairs each ID with its newest version's time."""
    choices = ", ".join(f"{cluster or EARLY} (latest: {_format_time(taken)})" for cluster, taken in clusters)
    error = InvalidRequest(f"The repository contains {subject} from several stores: {choices}.")
    error.next_step = "Choose one with --cluster ID."
    return error


def _format_time(taken: float) -> str:
    """Format a Unix timestamp in local time."""
    return format_datetime(datetime.fromtimestamp(int(taken)))
