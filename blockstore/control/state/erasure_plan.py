"""What the control plane's state says about erasing the volumes of one name. This module performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from blockstore.codec.files.control_record import DELETED
from blockstore.codec.messages import ErasurePlan, Remainder
from blockstore.control.state.scopes import find_given_name
from blockstore.control.state.views import Views
from blockstore.errors import NotFound
from blockstore.ids import DiskId, NodeId, VolumeId


def plan_erasure(views: Views, name: str, is_live: Callable[[NodeId], bool]) -> ErasurePlan:
    """Return the plan, or raise `NotFound` if no volume has ever had the name."""
    gone = [each.volume for each in views.deleted_volumes()]
    gone += [each.volume for each in views.volumes() if each.kind == DELETED]
    deleted = sorted(each for each in gone if name and find_given_name(views, each) == name)
    current = views.volume_by_name(name)
    if current is not None and current.kind == DELETED:
        current = None
    if current is None and not deleted and views.archive(name) is None:
        raise NotFound(f"volume {name!r}, and none of that name was deleted", "volume", name)
    volume, kind = (VolumeId(0), "") if current is None else (current.volume, current.kind)
    return ErasurePlan(
        volume,
        kind,
        tuple(each for each in deleted if not views.clones_of(each)),
        list_disks(views, is_live),
        tuple(obstacle for each in deleted for obstacle in find_clones(views, each)),
        (
            *_find_mirrors(views, volume, deleted),
            *_find_mirror_credentials(views),
            *_find_repositories(views, name, volume),
        ),
    )


def list_disks(views: Views, is_live: Callable[[NodeId], bool]) -> tuple[tuple[DiskId, NodeId, bool], ...]:
    """Return every disk, because any of them may hold a fragment that was moved or dropped in its absence."""
    return tuple((disk.disk, disk.node, is_live(disk.node) and not disk.missing) for disk in views.disks())


def find_clones(views: Views, volume: VolumeId) -> Iterator[Remainder]:
    """Yield the clones that keep the volume's chunks. A deleted one is represented by its own clones."""
    for clone in sorted(views.clones_of(volume)):
        record = views.volume(clone)
        if record is not None and record.kind != DELETED:
            text = f"The clone {record.name!r} shares the volume's stored data. Delete it, or run `flatten`."
            yield Remainder("clone", record.name, text)


def find_parents(views: Views, volume: VolumeId) -> Iterator[Remainder]:
    """Yield the volumes whose chunks hold what a clone has inherited, even after the clone deletes it."""
    clone = views.clone(volume)
    for base in () if clone is None else clone.bases:
        name = find_given_name(views, base.volume)
        text = (
            f"The volume is a clone, and {name!r} stores what it has inherited. Flatten the clone, wait "
            f"until it is independent, and erase {name!r} too."
        )
        yield Remainder("parent", name, text)


def _find_mirrors(views: Views, volume: VolumeId, deleted: Sequence[VolumeId]) -> Iterator[Remainder]:
    mirror = views.mirror(volume)
    if mirror is not None:
        text = (
            f"Peer {mirror.peer!r} has its own copy, {mirror.remote!r}. Erase it there after the next cycle."
        )
        yield Remainder("mirror", mirror.peer, text)
    for peer in views.peers() if deleted else ():  # A deletion removes the record of the pair.
        if mirror is None or peer.name != mirror.peer:
            yield Remainder("mirror", peer.name, f"Peer {peer.name!r} may have a copy of the deleted volume.")


def _find_mirror_credentials(views: Views) -> Iterator[Remainder]:
    """Yield the only trace of a site that pulls from this one without being its peer."""
    for credential in views.credentials():
        if credential.role == "mirror":
            text = f"The site that uses the credential {credential.name!r} may have a mirror of the volume."
            yield Remainder("mirror", credential.name, text)


def _find_repositories(views: Views, name: str, volume: VolumeId) -> Iterator[Remainder]:
    """Yield every repository that may hold the volume. Only its latest backup is recorded by volume."""
    records = (views.backup(volume), *views.backup_schedules())
    repositories = {each.place for each in records if each is not None}
    repositories.update(each.repository for each in views.backup_outcomes())
    if (archive := views.archive(name)) is not None:
        repositories.add(archive.repository)
    for repository in sorted(repositories):
        text = f"The repository {repository} may hold earlier states of the volume."
        yield Remainder("backup", repository, text)
