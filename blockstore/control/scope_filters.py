"""The responses that a certificate with a scope receives (invariant 25). This module performs no I/O.

Each filter builds a new response from the fields that it lists, so a field that is added later stays hidden.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

from blockstore.codec import messages as m
from blockstore.codec.scope import Scope, covers, drop_reading, find_role, overlap
from blockstore.control.state.scopes import filter_choices, find_given_name
from blockstore.control.state.views import Views

_SUMMARIES: Final = (
    "The cluster has no warnings.",
    "The cluster has a warning. Its administrator can see the details.",
    "Some of the cluster's data is in danger or unavailable. Its administrator can see the details.",
)
_WITHHELD: Final = "only a credential without a scope can see the reason"


def _keep[T](scope: Scope, entries: Iterable[T], field: str = "name") -> tuple[T, ...]:
    return tuple(entry for entry in entries if find_role(scope, getattr(entry, field)))


def _filter_volume(views: Views, scope: Scope, volume: m.VolumeView) -> m.VolumeView:
    has_parent = bool(find_role(scope, volume.clone_of.partition("@")[0]))
    return m.VolumeView(
        volume.volume, volume.name, volume.kind, volume.policy, volume.epoch, volume.owner,
        volume.clone_of if has_parent else "", volume.is_flattening, volume.target,
        tuple(base for base in volume.bases if find_role(scope, find_given_name(views, base))),
        volume.exact_policy, volume.created,
    )  # fmt: skip


def _filter_volumes(views: Views, scope: Scope, volumes: Iterable[m.VolumeView]) -> tuple[m.VolumeView, ...]:
    return tuple(_filter_volume(views, scope, volume) for volume in _keep(scope, volumes))


def _filter_view(views: Views, scope: Scope, view: m.View) -> m.View:
    volumes = _filter_volumes(views, scope, () if view.volume is None else (view.volume,))
    return m.View(
        view.cluster, view.revision, view.leader, view.nodes, volumes[0] if volumes else None,
        view.cluster_id, view.authorities, view.level, view.created, view.own_level, view.role,
        view.is_archived, scope,
    )  # fmt: skip


def _filter_status(views: Views, scope: Scope, status: m.Status) -> m.Status:
    """Keep only the severity of the health checks, whose texts name volumes, and no backup's location."""
    nodes = tuple(
        m.NodeStatus(
            node.node, node.live, node.voter, node.incarnation, node.address, node.zone, node.disks,
            node.state, why_not_stop=_WITHHELD, release=node.release, machine=node.machine,
            disk_classes=node.disk_classes,
        )
        for node in status.nodes
    )  # fmt: skip
    writable = [pattern for pattern, _ in drop_reading(scope)]
    backups = tuple(m.BackupView(each.name, "", each.taken) for each in _keep(scope, status.backups))
    return m.Status(
        status.cluster, status.revision, status.leader, status.term, nodes,
        _filter_volumes(views, scope, status.volumes), (), _SUMMARIES[status.severity], status.severity,
        backups=backups, seen_by=status.seen_by, level=status.level,
        classes=status.classes, mirrors=_keep(scope, status.mirrors), space=status.space,
        limits=tuple(each for each in status.limits if any(overlap(each.pattern, own) for own in writable)),
    )  # fmt: skip


def _filter_mirrors(views: Views, scope: Scope, listing: m.Mirrors) -> m.Mirrors:
    mirrors = _keep(scope, listing.mirrors)
    used = {mirror.peer for mirror in mirrors}
    return m.Mirrors(tuple(peer for peer in listing.peers if peer.name in used), mirrors)


def _filter_logging(views: Views, scope: Scope, listing: m.DeleteLogging) -> m.DeleteLogging:
    return m.DeleteLogging(
        tuple(volume for volume in listing.volumes if find_role(scope, find_given_name(views, volume)))
    )


def _filter_trail(views: Views, scope: Scope, trail: m.AuditTrail) -> m.AuditTrail:
    return m.AuditTrail(_keep(drop_reading(scope), trail.events, "volume"), trail.next, trail.dropped_before)


def _filter_webhooks(views: Views, scope: Scope, listing: m.Webhooks) -> m.Webhooks:
    """Keep the webhooks that the scope can use. Of a wider pattern, show only the scope's own part."""
    writable = drop_reading(scope)
    webhooks = (
        m.WebhookView(each.name, own if covers(each.volumes, own) else each.volumes)
        for each in listing.webhooks
        for own, _ in writable
        if overlap(each.volumes, own)
    )
    deliveries = (
        each for each in listing.deliveries if find_role(writable, find_given_name(views, each.volume))
    )
    return m.Webhooks(tuple(dict.fromkeys(webhooks)), tuple(deliveries))


def _filter_vitals(views: Views, scope: Scope, vitals: m.Vitals) -> m.Vitals:
    """Keep the clock, by which clients date uploads and locks."""
    return m.Vitals(vitals.node, vitals.release, vitals.wall, "", "", "", 0, level=vitals.level)


FILTERS: Final[dict[type, Callable[[Views, Scope, Any], m.WireMessage]]] = {
    m.Ok: lambda views, scope, response: m.Ok(),
    m.View: _filter_view,
    m.Status: _filter_status,
    m.Mirrors: _filter_mirrors,
    m.DeleteLogging: _filter_logging,
    m.AuditTrail: _filter_trail,
    m.Vitals: _filter_vitals,
    m.Webhooks: _filter_webhooks,
    m.Volumes: lambda views, scope, listing: m.Volumes(
        _filter_volumes(views, scope, listing.volumes), is_complete=False
    ),
    m.Schedules: lambda views, scope, listing: m.Schedules(_keep(scope, listing.schedules)),
    m.Archives: lambda views, scope, listing: m.Archives(_keep(scope, listing.archives)),
    m.ExpiryStates: lambda views, scope, listing: m.ExpiryStates(_keep(scope, listing.states, "bucket")),
    m.RetentionReport: lambda views, scope, report: m.RetentionReport(
        filter_choices(scope, report.choices), report.is_complete
    ),
    m.BucketSettings: lambda views, scope, response: m.BucketSettings(response.revision, response.settings),
    m.PolicyPreview: lambda views, scope, response: m.PolicyPreview(response.policy),
}
"""The filter for each type of response."""
