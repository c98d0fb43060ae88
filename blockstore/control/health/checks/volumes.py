"""Health checks for volumes that are not served, are damaged or have lost data."""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import replace

from blockstore.codec.files.control_record import DELETED, VolumeRecord
from blockstore.control.health.checks.shared_machines import VOLUME_COMMANDS
from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.observation import (
    ClusterObservation,
    find_lost_volumes,
    report_of,
    volume_name,
    volume_subject,
)
from blockstore.control.health.safety import DataSafety
from blockstore.control.state.views import Views
from blockstore.ids import NodeId, VolumeId

NO_OWNER = HealthCode("no-owner", "volume", Concern.READS, remedy="", blocks_reads=True)
OWNER_STARTING = HealthCode("owner-starting", "volume", Concern.UPKEEP, remedy="", blocks_reads=True)
VOLUME_DAMAGED = HealthCode(
    "volume-damaged",
    "volume",
    Concern.LOSS,
    remedy="Read from the volume: the error says what can help.",
    blocks_reads=True,
)
DATA_LOST = HealthCode("data-lost", "volume", Concern.LOSS, headline="")
_RESCUE = (
    "Copy the data out before any restart of a running node. Then put any moved files back, or "
    "restore a backup."
)


def check_missing_owners(views: Views, observed: ClusterObservation) -> Iterable[Finding]:
    """Yield a health finding for each volume whose owner is down."""
    for volume in views.volumes():
        if volume.owner not in observed.live:
            yield NO_OWNER.finding(
                volume.name,
                severity="danger",
                what=f"{volume_name(views, volume.volume)} is not being served by any node.",
                since=observed.last_heard(volume.owner) if volume.owner else 0.0,
                impact="The volume cannot be read or written until a node takes it over. No data is lost.",
                recovery="The control plane leader assigns the volume to another node once the previous "
                "node's lease has expired.",
                action="If this lasts more than a few seconds, check the log of the control plane leader.",
            )


def check_damaged_volumes(views: Views, observed: ClusterObservation) -> Iterable[Finding]:
    """Yield a health finding for each volume whose owner finds its journal or checkpoint damaged."""
    lost = find_lost_volumes(views, observed)
    for node in sorted(observed.live):
        for volume in map(views.volume, report_of(observed, node).damaged_volumes):
            if volume is not None and volume.owner == node and volume.volume not in lost:
                yield VOLUME_DAMAGED.finding(
                    volume.name,
                    severity="danger",
                    what=f"{volume_name(views, volume.volume)} has a damaged journal or checkpoint.",
                    impact="Requests to the volume fail, and those to its clones may fail too.",
                    recovery=f"Node {node} keeps trying to read it, but has found no intact copy.",
                    action="The error of a request says whether putting files back, `blockstore cluster "
                    "accept-loss` or `blockstore node discard-damaged` can help. Otherwise, restore the "
                    "volume from a backup under another name. Deleting the damaged volume needs "
                    "`--even-held`.",
                )


def find_waiting_volumes(views: Views, observed: ClusterObservation) -> dict[VolumeId, tuple[NodeId, ...]]:
    """Return the volumes whose owners wait for a second copy of the journal, with the awaited nodes."""
    return {
        volume: nodes
        for node in observed.live
        for volume, nodes in report_of(observed, node).waiting_volumes
        if (record := views.volume(volume)) is not None and record.owner == node
    }


def check_starting_owners(
    views: Views, observed: ClusterObservation, waiting: Container[VolumeId]
) -> Iterable[Finding]:
    """Yield a health finding for each volume whose owner is up but not serving it yet."""
    serving = {
        node: report_of(observed, node).serving for node in observed.live.difference(observed.second_hand)
    }
    for volume in views.volumes():
        if volume.owner in serving and volume.volume not in serving[volume.owner]:
            if volume.volume in waiting or volume.volume in report_of(observed, volume.owner).damaged_volumes:
                continue
            yield OWNER_STARTING.finding(
                volume.name,
                severity="warning",
                what=f"{volume_name(views, volume.volume)} is being taken over by node {volume.owner}.",
                impact="Requests to the volume wait.",
                recovery="The new owner node blocks writes from the previous one and replays the volume's "
                "journal.",
                action="If this persists, check the log of the node that is taking over the volume.",
            )


def _advise_on_lost_volume(volume: VolumeRecord) -> str:
    if volume.kind == DELETED:
        return "This volume was deleted. It disappears once its clones are deleted or flattened."
    return (
        f"Delete the volume with `blockstore {VOLUME_COMMANDS.get(volume.kind, volume.kind)} delete "
        f"{volume.name} --even-held`, and then restore it with `blockstore backup restore`."
    )


def check_lost_data(views: Views, observed: ClusterObservation, safety: DataSafety) -> Iterable[Finding]:
    """Yield a health finding for each volume with lost data, those that are lost entirely first."""
    lost = find_lost_volumes(views, observed)
    for record in lost.values():
        yield DATA_LOST.finding(
            record.name,
            severity="danger",
            what=f"{volume_name(views, record.volume)} has lost its journal or checkpoint with a disk that "
            "was given up.",
            impact="All data of the volume is lost, including its snapshots. Requests to the volume fail.",
            recovery="The cluster cannot repair the volume.",
            action=_advise_on_lost_volume(record),
        )
    for volume in safety.lost():
        if volume in lost:
            continue
        yield replace(DATA_LOST, remedy=_RESCUE).finding(
            volume_subject(views, volume),
            severity="danger",
            what=f"{volume_name(views, volume)} has chunks with too few fragments left to be rebuilt.",
            impact="The data in these chunks is lost. Other chunks are not affected, but writes may fail.",
            recovery="The cluster cannot repair these chunks.",
            action="If files were moved away, put them back. If they were deleted, copy the data out before "
            "any restart. Otherwise, restore it from a backup. `blockstore durability explain VOLUME` lists "
            "the chunks.",
        )
