"""All health checks, and the table of the codes that they declare.

Every code is explained in docs/reference/health.md, which a test compares with `HEALTH_CODES`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from blockstore.codec.messages import DiskUsage
from blockstore.control.health import class_space, data_ports, links
from blockstore.control.health.checks import (
    archives,
    connections,
    credentials,
    default_policies,
    disks,
    evicted_nodes,
    expiry,
    journals,
    machines,
    mirrors,
    nodes,
    quotas,
    redundancy,
    schedules,
    shared_machines,
    sites,
    space,
    subscriptions,
    unreadable_files,
    volumes,
)
from blockstore.control.health.findings import Finding, HealthCode
from blockstore.control.health.impairments import evicted_disks
from blockstore.control.health.observation import ClusterObservation, repairs_of, report_of, space_reports
from blockstore.control.health.outage import find_outage
from blockstore.control.health.repair_obstacles import RepairObstacles
from blockstore.control.health.report_limits import limit_findings
from blockstore.control.health.safety import DataSafety
from blockstore.control.health.slow_disks import slow_disks
from blockstore.control.health.summary import FailureMargins
from blockstore.control.state.limits import list_limits
from blockstore.control.state.views import Views

_MODULES = (
    archives, class_space, connections, credentials, data_ports, default_policies, disks, evicted_nodes,
    expiry, journals, links, machines, mirrors, nodes, quotas, redundancy, schedules, shared_machines,
    sites, space, subscriptions, unreadable_files, volumes,
)  # fmt: skip
HEALTH_CODES: Mapping[str, HealthCode] = {
    code.name: code for module in _MODULES for code in vars(module).values() if isinstance(code, HealthCode)
}


def run_checks(
    views: Views,
    observed: ClusterObservation,
    safety: DataSafety,
    outlook: FailureMargins,
    obstacles: RepairObstacles,
    parity: Callable[[str], int],
    usages: Sequence[DiskUsage],
) -> Iterable[Finding]:
    """Yield the results of all health checks that found something to report.

    `parity` maps a policy text to the number of fragments that a chunk may lose.
    """
    margin, outage, obstacle = outlook.durability_margin, find_outage(views, observed), obstacles.describe()
    restored = {disk for node in observed.live for disk in report_of(observed, node).restored_disks}
    damaged = {
        disk: n - (disk in restored)
        for node in observed.live
        for disk, n in report_of(observed, node).damaged
    }
    yield from nodes.check_leader(observed)
    yield from nodes.check_down_nodes(views, observed, outlook, outage, obstacle)
    if observed.leader or not observed.is_doubtful:  # Otherwise this node sends no heartbeats on any link.
        yield from links.check_links(
            views, observed.cut_since, observed.voters, observed.live, observed.leader
        )
    yield from evicted_nodes.check_evictions(views, observed.weigh_probes(views), margin)
    yield from data_ports.check_data_ports(views, observed.blocked_ports())
    yield from disks.check_missing_disks(views, observed.live, margin, obstacle)
    yield from redundancy.check_suspect_disks(views, outage, margin)
    yield from machines.check_restored_disks(restored, obstacle)
    set_aside = (entry for node in sorted(observed.live) for entry in report_of(observed, node).set_aside)
    yield from unreadable_files.check_unreadable_files(views, set_aside)
    for node in sorted(observed.live):
        yield from connections.check_connection_limit(node, report_of(observed, node).connection_limit)
    yield from redundancy.check_damaged_disks(damaged, margin, obstacle)
    yield from limit_findings(redundancy.check_redundancy(views, observed, safety, obstacles))
    yield from limit_findings(redundancy.check_consistency(views, observed))
    yield from nodes.check_drains(views, observed)
    yield from disks.check_leaving_disks(views, repairs_of(observed))
    yield from limit_findings(volumes.check_missing_owners(views, observed))
    yield from limit_findings(volumes.check_damaged_volumes(views, observed))
    waiting = volumes.find_waiting_volumes(views, observed)
    yield from limit_findings(journals.check_waiting_volumes(views, waiting))
    yield from limit_findings(journals.check_lost_writes(views))
    yield from limit_findings(volumes.check_starting_owners(views, observed, waiting))
    yield from nodes.check_voters(observed, len(views.nodes()), len(views.machines()))
    yield from shared_machines.check_voter_spread(views, observed.voters)
    yield from limit_findings(shared_machines.check_volume_spread(views, safety))
    yield from shared_machines.check_machine_names(views)
    yield from class_space.check_class_space(
        class_space.assess_classes(views, observed.live, observed.reports), usages
    )
    yield from space.check_free_space(views, observed, usages)
    yield from space.check_slowed_writes(observed)
    yield from limit_findings(space.check_flatten_waits(views, observed))
    near_quota = (entry for node in sorted(observed.live) for entry in report_of(observed, node).near_quota)
    yield from limit_findings(quotas.check_quotas(views, near_quota))
    yield from limit_findings(quotas.check_limits(list_limits(views, space_reports(observed))))
    stalled = (entry for node in sorted(observed.live) for entry in report_of(observed, node).stalled_feeds)
    yield from limit_findings(subscriptions.check_subscriptions(views, stalled))
    yield from redundancy.check_single_copy(views, parity)
    live_reports = (report_of(observed, node) for node in observed.live)
    yield from limit_findings(default_policies.check_default_policies(views, live_reports))
    yield from limit_findings(redundancy.check_zones(views))
    yield from redundancy.check_writable(views, safety)
    yield from limit_findings(volumes.check_lost_data(views, observed, safety))
    yield from limit_findings(redundancy.check_policy_compliance(views, safety))
    missed = (slots for node in sorted(observed.live) for slots in report_of(observed, node).missed)
    yield from limit_findings(schedules.check_snapshot_schedules(views, missed))
    yield from schedules.check_backups(views, observed.wall)
    yield from schedules.check_backup_locks(views, observed.wall)
    cluster_time = observed.cluster_time(views)
    yield from expiry.check_expiry(views, cluster_time)
    yield from limit_findings(credentials.check_expiring_credentials(views, cluster_time))
    yield from archives.check_archive_health(views, observed.wall)
    yield from mirrors.check_mirrors(views, observed.wall)
    yield from sites.check_sites(views)
    heard = {node: machine for node, machine in observed.machines.items() if node in observed.live}
    yield from machines.check_clocks(
        {node: machine.ahead_seconds for node, machine in heard.items() if machine.ahead_seconds is not None}
    )
    slow = (disk for node in observed.live for disk in report_of(observed, node).slow)
    yield from machines.check_slow_disks(views, slow_disks(views, observed.live, slow) - evicted_disks(views))
    levels = {node.node: node.level for node in views.nodes() if node.incarnation or node.level}
    if observed.outdated:
        yield machines.report_outdated(observed.outdated)
    else:
        yield from machines.check_releases({node: machine.release for node, machine in heard.items()}, levels)
