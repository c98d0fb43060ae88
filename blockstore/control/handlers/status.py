"""Status and durability reports, and handlers for requests that mute health checks."""

from __future__ import annotations

from dataclasses import replace

from blockstore.codec.files.control_record import Transaction
from blockstore.codec.messages import (
    Durability,
    MuteFact,
    NodeStatus,
    Ok,
    Status,
    UnmuteFact,
)
from blockstore.control.handlers.context import CallContext, Response
from blockstore.control.handlers.submit import submit_change
from blockstore.control.health import muting
from blockstore.control.health.assessment import (
    CODES,
    assess_health,
    why_not_stop,
)
from blockstore.control.health.backup_outcomes import list_backup_outcomes
from blockstore.control.health.machine_stop import machine_statuses
from blockstore.control.health.no_leader import VoterProbe, advise_on_addresses
from blockstore.control.health.observation import repairs_of, space_reports, volume_name
from blockstore.control.health.write_outage import WriteRequirements
from blockstore.control.state.group_table import parity_of
from blockstore.control.state.limits import list_limits
from blockstore.control.state.views import volume_views
from blockstore.control.transactions import backups, mirror_records
from blockstore.ids import VolumeId
from blockstore.runtime.interfaces import IncomingCall, host_port
lazy from blockstore.control.health.durability import assess_durability


def build_status(context: CallContext, probe: VoterProbe | None = None) -> Status:
    """Report the nodes, volumes and health of the cluster as this node observes them.

    `probe` is the result of `ClusterObserver.probe_silent_voters`, if they were probed.
    """
    replica = context.replica
    views, raft, observed = replica.views, replica.raft, context.observer.observed()
    if probe is not None and not observed.leader:
        observed = replace(observed, waiting=probe.running, address_advice=advise_on_addresses(probe))
    safety = observed.safety(views)
    health = assess_health(views, observed, parity_of, safety)
    writes = WriteRequirements(views, safety)
    nodes: list[NodeStatus] = []
    for node in views.nodes():
        report = observed.reports.get(node.node)
        used = dict(report.used_bytes) if report is not None else {}
        suspect = report.suspect if report is not None else ()
        disks = tuple(
            (
                disk.disk,
                disk.capacity,
                used.get(disk.disk, 0),
                "missing" if disk.missing else "suspect" if disk.disk in suspect else disk.state,
            )
            for disk in views.disks_of(node.node)
        )
        stopping = why_not_stop(views, observed, safety, node.node)
        last_copies = tuple(volume_name(views, volume) for volume in safety.only_on(node.node))
        nodes.append(
            NodeStatus(
                node.node, node.node in observed.live, node.node in raft.voters, node.incarnation,
                f"tcp://{host_port(node.host, node.port)}", node.zone, disks, node.state,
                not stopping, stopping, last_copies, observed.release_of(node.node), node.machine,
                "" if stopping else writes.describe_outage((node.node,)),
                tuple((disk.disk, disk.disk_class) for disk in views.disks_of(node.node) if disk.disk_class),
            )
        )  # fmt: skip
    machines = machine_statuses(views, observed, safety, {node.node: node.why_not_stop for node in nodes})
    return Status(
        views.cluster().name, views.revision, replica.leader, raft.term, tuple(nodes),
        volume_views(views),
        health.facts, health.sentence, health.severity, repairs_of(observed),
        observed.repair_bytes_per_second, safety.is_unfinished(), backups.backup_views(views),
        level=views.common_level(), classes=health.classes, space=health.space,
        mirrors=mirror_records.list_mirrors(views, VolumeId(0), observed.wall).mirrors,
        rebalancing=health.rebalancing, machines=tuple(machines), machine_margins=health.machine_margins,
        limits=list_limits(views, space_reports(observed)),
        backup_outcomes=list_backup_outcomes(views, observed.wall), unreadable=safety.unreadable(),
    )  # fmt: skip


def build_durability(context: CallContext) -> Durability:
    """Estimate the durability of the stored data from what this node observes."""
    views, observed = context.replica.views, context.observer.observed()
    return assess_durability(views, observed, context.assumptions())


async def mute(context: CallContext, call: IncomingCall, message: MuteFact) -> Response:
    """Silence a health check for a limited time."""
    views, now = context.replica.views, context.clock.wall()
    record = muting.new_mute(message.code, message.subject, call.peer.name, now, message.seconds)

    def build() -> Transaction:
        context.observer.check_all_report()
        return muting.mute(views, record, now, CODES, context.health().facts, message.request)

    if await submit_change(context, call, message.request, build):
        check = f"{record.code} {record.subject}".rstrip()
        text = f"{record.by} muted {check} for {message.seconds:.0f} s."
        context.observer.event("muted", text)
    return Ok(), ()


async def unmute(context: CallContext, call: IncomingCall, message: UnmuteFact) -> Response:
    """Reactivate a muted health check."""

    def build() -> Transaction:
        return muting.unmute(context.replica.views, message.code, message.subject, message.request)

    if await submit_change(context, call, message.request, build):
        check = f"{message.code} {message.subject}".rstrip()
        context.observer.event("unmuted", f"{call.peer.name} unmuted {check}.")
    return Ok(), ()
