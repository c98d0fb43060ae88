"""What a run of a backup builds on: snapshots that the volume still has, versions that the repository has."""

from __future__ import annotations

import time
from collections.abc import Callable, Container, Iterable, Sequence, Set
from dataclasses import dataclass

from blockstore.backup.histories import Found, base_of, followed, moment_of, next_number
from blockstore.backup.repository import UNKNOWN, Repository, path_of
from blockstore.backup.volume import Volume
from blockstore.codec.files.backup_file import Former, PackRef, Version
from blockstore.codec.messages import SnapshotRecord
from blockstore.version import RELEASE

RUN_SECONDS_MAX = 7 * 86_400.0
"""A snapshot that is older, and of no version, was left by a run that did not end."""


@dataclass(frozen=True, slots=True)
class Plan:
    taken: SnapshotRecord
    since: SnapshotRecord | None  # that of `base`; None: what differs is found by listing both
    base: Found | None  # the newest whole version
    part: Found | None  # what a run that was cut short had published of this one
    left: Set[bytes]  # packs that the new version shall not need
    unread: Set[bytes]  # packs of values that the store could not read, and that are tried again
    stale: Sequence[str]  # snapshots of ours that nobody needs when this run is done
    notes: Sequence[str]  # and files
    mark: int  # number of the latest mark, of what a prune may delete
    number: int  # of the new version, as `ahead` and `follows`
    ahead: tuple[str, ...]
    follows: tuple[Former, ...]
    exact: bool  # the new version may be marked as exact
    trusts_base: bool  # values of `base` are reused where the volume proves them unchanged


def make_plan(
    volume: Volume,
    repository: Repository,
    wall: Callable[[], float],
    *,
    anew: bool = False,
    at: SnapshotRecord | None = None,
) -> Plan:
    """With `anew` it builds on nothing; `at` is the snapshot that the version is to show."""
    view = volume.view
    lead = _lead(repository)
    there = {one.name: one for one in volume.snapshots() if one.name.startswith(lead)}

    def snapshot_of(found: Found | None) -> SnapshotRecord | None:
        """The snapshot of a version, if this very volume still has it."""
        if found is None or found.version.volume != view.volume:
            return None
        if found.version.cluster not in ("", volume.cluster):
            return None
        record = there.get(found.version.snapshot)
        taken = found.version.sequence, found.version.taken
        return record if record is not None and (record.sequence, record.created) == taken else None

    number, mark, marked_at = repository.latest_mark()
    anew = anew or mark is UNKNOWN  # whatever is there may be about to go
    of_name = list(repository.versions(view.name, {}))
    follows = followed(
        of_name,
        volume.cluster,
        volume.cluster_made,
        repository.heir(volume.cluster).follows.get(view.name, ()),
        lambda one: snapshot_of(one) is not None,
    )
    marked = repository.marked(mark, marked_at)
    _, dead, _ = repository.marked_files()
    found = [one for one in of_name if not anew and one.path not in marked and not _is_dead(one, dead)]
    base = base_of(found, volume.cluster, follows)
    begun_from = "" if base is None else base.path
    parts = [one for one in parts_of(found) if snapshot_of(one) and one.version.base == begun_from]
    parts = [one for one in parts if one.version.exact or one.version.release == RELEASE]
    part = max(parts, key=lambda one: one.version.until or b"", default=None)
    left, notes = repository.left(view.name)
    packs = set[PackRef]() if base is None else _packs_of(repository, base.version)
    unread = {pack.digest for pack in packs if pack.is_unread}
    left = (left | _missing(repository, packs, dead)) - unread
    taken = snapshot_of(part) if at is None else at
    if taken is None or at is not None:
        part = None
    if taken is None:
        taken = volume.take(free_name(repository, wall(), there))
    published = {one.version.snapshot for one in found if one.version.until is None}
    over = wall() - RUN_SECONDS_MAX  # a younger one, of no version, is of a run that may be under way
    stale = [
        one.name
        for one in there.values()
        if one.name != taken.name and (one.name in published or one.created < over)
    ]
    ahead = next_number(map(moment_of, of_name), taken.created)
    has_exact_diffs = volume.has_exact_diffs()
    exact = has_exact_diffs and (part is None or part.version.exact)
    trusts_base = has_exact_diffs and base is not None and base.version.exact
    since = snapshot_of(base) if trusts_base else None
    return Plan(
        taken, since, base, part, left, unread, stale, notes, number, *ahead, follows, exact, trusts_base
    )


def _is_dead(found: Found, dead: Set[str]) -> bool:
    """Whether a prune will delete what it needs; one may be asleep, so the last marks all count."""
    return any(path_of("listing", ref.digest) in dead for ref in found.version.listings)


def _packs_of(repository: Repository, version: Version) -> set[PackRef]:
    return {pack for ref in version.listings for pack in repository.listing(ref).directory.packs}


def _missing(repository: Repository, packs: Set[PackRef], dead: Set[str]) -> set[bytes]:
    """Deleted by somebody, or soon: a run that slept may have published the version that needs them, and is
    about to take it back (`prune.py`). Also those with the wrong size, or known to be damaged."""
    if not packs:
        return set()
    unusable = dead | repository.damaged_packs().keys()
    sizes = {one.name: one.size for one in repository.files.list("packs") if one.name not in unusable}
    return {pack.digest for pack in packs if sizes.get(path_of("pack", pack.digest)) != pack.size}


def parts_of(found: Iterable[Found]) -> list[Found]:
    """Versions of runs that were, or are, under way."""
    return [one for one in found if one.version.until is not None]


def is_under_way(volume: Volume, repository: Repository) -> bool:
    """Whether a run of it was cut short, and may go on."""
    parts = parts_of(repository.versions(volume.view.name, {}))
    there = {one.name for one in volume.snapshots()} if parts else set[str]()
    return any(one.version.snapshot in there for one in parts)


def _lead(repository: Repository) -> str:
    """How the names of its snapshots begin."""
    return f"backup-{repository.ident}-"


def free_name(repository: Repository, now: float, there: Container[str]) -> str:
    """For a snapshot, beside those that there are."""
    stem = _lead(repository) + time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now))
    name, number = stem, 2
    while name in there:
        name, number = f"{stem}-{number}", number + 1
    return name
