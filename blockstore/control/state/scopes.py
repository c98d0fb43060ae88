"""What a certificate with a scope may use, according to the control plane's state (invariant 25).

Nodes serve whole chunks, and a clone's values lie in the chunks of its bases. A clone is therefore usable
only if the scope also includes all its bases. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable

from blockstore.codec.files.control_record import DELETED, ScopedCredentialRecord
from blockstore.codec.messages import RetainedSpace, ScopeReport
from blockstore.codec.scope import RANKS, Scope, covers, find_role, outside_scope, overlap
from blockstore.control.state.views import Views
from blockstore.errors import Busy, NotFound, PermissionDenied
from blockstore.ids import VolumeId
from blockstore.runtime.interfaces import Peer

REPORT_ENTRIES_MAX = 20


def find_scope(views: Views, peer: Peer) -> Scope:
    """Return the peer's scope. It is empty if the peer has none, or if its certificate is no longer valid."""
    record = views.credential(peer.name) if peer.is_scoped else None
    if not isinstance(record, ScopedCredentialRecord) or record.revoked:
        return ()
    is_valid = peer.fingerprint == record.fingerprint or peer.fingerprint in dict(record.overlaps)
    return record.scope if is_valid else ()


def require_name(views: Views, peer: Peer, name: str) -> str:
    """Return the peer's role for a name, or raise PermissionDenied whether or not the volume exists."""
    if role := find_role(find_scope(views, peer), name):
        return role
    raise outside_scope(f"The scope of {peer} does not include {name[:80]!r}.")


def require_volume(views: Views, peer: Peer, volume: VolumeId) -> str:
    """Return the peer's role for a volume and its chunks.

    Raises:
        PermissionDenied: The volume or one of its bases is outside the scope.
        NotFound: The volume was within the scope, but is deleted, and no usable clone needs it.
        Busy: This replica does not know the volume yet.
    """
    if volume >= views.next_id("volume"):
        raise Busy("this node does not know the volume yet")
    scope, name = find_scope(views, peer), find_given_name(views, volume)
    if not (role := find_role(scope, name)):
        raise outside_scope(f"The scope of {peer} does not include volume {volume}.")
    if not _exists(views, volume):
        if not any(_is_usable(views, scope, clone) for clone in views.clones_of(volume)):
            raise NotFound(f"volume {volume}")
        return "read"
    if not _is_usable(views, scope, volume):
        error = PermissionDenied(f"{name!r} is a clone of a volume that is outside the scope of {peer}.")
        error.next_step = "An administrator can flatten the clone, or add its source to the scope."
        raise error
    return role


def find_given_name(views: Views, volume: VolumeId) -> str:
    """Return the name that a volume has, or had before it was deleted. It is "" during a recall."""
    record = views.volume(volume) or views.deleted_volume(volume)
    return "" if record is None else record.name.partition("#")[0]


def may_mention(views: Views, other: str, *, to_users_of: str) -> bool:
    """Return True if every certificate that can use one volume may learn the name of another."""
    other = other.partition("#")[0]
    return all(
        find_role(each.scope, other) for each in list_scoped(views) if find_role(each.scope, to_users_of)
    )


def filter_choices(scope: Scope, choices: Iterable[RetainedSpace]) -> tuple[RetainedSpace, ...]:
    """Return the advice that names only volumes within the scope."""
    return tuple(
        choice
        for choice in choices
        if all(find_role(scope, name.partition("#")[0]) for name in (choice.volume, *choice.clones))
    )


def list_scoped(views: Views) -> tuple[ScopedCredentialRecord, ...]:
    """Return the valid certificates that have a scope."""
    return views.cached(_list_scoped, ("credential/",))


def review_scope(views: Views, name: str) -> ScopeReport:
    """Return the first few effects of a scope that an administrator may not expect.

    Patterns that both certificates can only read are not reported, because that is how data sets are shared.
    """
    record = next((each for each in list_scoped(views) if each.name == name), None)
    if record is None:
        raise NotFound(f"credential {name!r} with a scope", "credential", name)
    overlapping = [
        (pattern, other.name, other_pattern)
        for other in list_scoped(views)
        for other_pattern, other_role in other.scope
        for pattern, role in record.scope
        if other is not record and (role, other_role) != ("read", "read") and overlap(pattern, other_pattern)
    ]
    deleted = (find_given_name(views, base) for base in sorted(views.bases()) if not _exists(views, base))
    matching = [former for former in deleted if find_role(record.scope, former)]
    clones = (each.volume for each in views.clones() if _exists(views, each.volume))
    blocked = (
        find_given_name(views, clone) for clone in clones if not _is_usable(views, record.scope, clone)
    )
    unusable = [clone for clone in blocked if find_role(record.scope, clone)]
    shadowed = [
        pattern
        for pattern, role in record.scope
        if any(RANKS[higher] > RANKS[role] and covers(wider, pattern) for wider, higher in record.scope)
    ]
    return ScopeReport(
        tuple(overlapping[:REPORT_ENTRIES_MAX]),
        tuple(matching[:REPORT_ENTRIES_MAX]),
        tuple(unusable[:REPORT_ENTRIES_MAX]),
        tuple(shadowed[:REPORT_ENTRIES_MAX]),
    )


def _list_scoped(views: Views) -> tuple[ScopedCredentialRecord, ...]:
    return tuple(
        each for each in views.credentials() if isinstance(each, ScopedCredentialRecord) and not each.revoked
    )


def _exists(views: Views, volume: VolumeId) -> bool:
    record = views.volume(volume)
    return record is not None and record.kind != DELETED


def _is_usable(views: Views, scope: Scope, volume: VolumeId) -> bool:
    clone = views.clone(volume)
    lineage = (volume, *(base.volume for base in clone.bases)) if clone else (volume,)
    return _exists(views, volume) and all(find_role(scope, find_given_name(views, each)) for each in lineage)
