"""Health checks for clock skew, slow or restored disks, and mixed releases.

Data safety depends on neither clocks nor releases. However, snapshots are selected by date, and new features
stay disabled until the last node is upgraded.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from statistics import median_low

from blockstore.codec.feature_level import LEVEL, LEVEL_MIN, LEVELS, RELEASE_MIN
from blockstore.control.health.checks.evicted_nodes import describe_ownership
from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.state.views import Views
from blockstore.formatting import format_duration
from blockstore.ids import DiskId, NodeId

CLOCK_WRONG = HealthCode(
    "clock-wrong", "node", Concern.UPKEEP, headline="The clock of node {} is wrong.", remedy="Synchronize it."
)
RELEASES_DIFFER = HealthCode("releases-differ", "", Concern.UPKEEP)
DISK_SLOW = HealthCode(
    "disk-slow", "disk", Concern.SPEED, headline="Disk {} is slow.", remedy="Check the disk."
)
DISK_PUT_BACK = HealthCode("disk-put-back", "disk", Concern.REDUNDANCY, remedy="")

CLOCK_SECONDS = 60.0
"""The smallest reported clock skew. Queueing delays of heartbeats are always shorter."""


def wrong_clocks(ahead: Mapping[NodeId, float]) -> dict[NodeId, float]:
    """Return the nodes whose wall clocks differ from the median, with the seconds that each is ahead.

    If there are only two nodes, the one that is ahead is reported.
    """
    if not ahead:
        return {}
    usual = median_low(ahead.values())
    return {node: seconds - usual for node, seconds in ahead.items() if abs(seconds - usual) >= CLOCK_SECONDS}


def check_clocks(ahead: Mapping[NodeId, float]) -> Iterable[Finding]:
    """Yield a health finding for each node whose clock disagrees with the others."""
    reference = "the other node's clock" if len(ahead) == 2 else "the clocks of most other nodes"
    for node, seconds in sorted(wrong_clocks(ahead).items()):
        yield CLOCK_WRONG.finding(
            node,
            severity="warning",
            what=f"The clock of node {node} is {format_duration(abs(seconds))} "
            f"{'ahead of' if seconds > 0 else 'behind'} {reference}.",
            impact="Stored data is not affected. Snapshots get wrong timestamps, so `--at` may select the "
            "wrong snapshot.",
            recovery="Nodes do not adjust the system clock.",
            action="Run chrony or systemd-timesyncd on every machine.",
        )


def check_slow_disks(views: Views, slow: Iterable[DiskId]) -> Iterable[Finding]:
    """Yield a health finding for each of the given slow disks."""
    for disk in sorted(slow):
        node = views.node_of_disk(disk)
        yield DISK_SLOW.finding(
            disk,
            severity="warning",
            what=f"Disk {disk} of node {node} is much slower than most other disks.",
            impact="Its data is readable and still counts toward redundancy.",
            recovery=f"New data goes to other disks if there are enough. {describe_ownership(views, node)}",
            action="Check for other load on the disk, and check the kernel log and `smartctl -a`. If the "
            f"disk stays slow, run `blockstore node drain {node}`.",
        )


def check_restored_disks(disks: Iterable[DiskId], obstacle: str) -> Iterable[Finding]:
    """Yield a health finding for each disk restored from an older copy. `obstacle` may prevent its repair."""
    for disk in sorted(disks):
        yield DISK_PUT_BACK.finding(
            disk,
            severity="warning",
            what=f"Disk {disk} was restored from an older copy.",
            impact="The disk lacks the fragments that were written after the copy was taken.",
            recovery=obstacle
            or "The missing fragments are rebuilt from other disks. Until then, the cluster relies on the "
            "other disks to tell how much data was written.",
            action="Keep the other nodes running until the repair has finished.",
        )


def report_outdated(releases: Mapping[NodeId, str]) -> Finding:
    """Report the running nodes that the others ignore because of their release."""
    return RELEASES_DIFFER.finding(
        severity="warning",
        what=f"Some nodes run a release before {RELEASE_MIN}: {_list_by_value(releases)}.",
        impact="These nodes count as offline, because they cannot read what the other nodes write.",
        recovery="Each node rejoins the cluster when it starts with a newer release.",
        action="Stop these nodes, install the release that the other nodes run, and start them again.",
    )


def check_releases(releases: Mapping[NodeId, str], levels: Mapping[NodeId, int]) -> Iterable[Finding]:
    """Report nodes that differ in release or feature level.

    `releases` covers the live nodes. `levels` covers all members, because one that is down also holds new
    features back.
    """
    differences: list[str] = []
    if len(set(releases.values())) > 1:
        differences.append(f"The nodes run different releases: {_list_by_value(releases)}.")
    if len(set(levels.values())) > 1:
        differences.append(f"The nodes support different feature levels: {_list_by_value(levels)}.")
    if not differences:
        return
    common_level = max(LEVEL_MIN, min(levels.values(), default=0))
    waiting = [LEVELS[level] for level in range(common_level + 1, LEVEL + 1)]
    if max(levels.values(), default=0) > LEVEL:  # The leader is upgraded last, so it may not know them.
        waiting.append("The new features in the changelog of the newest release.")
    yield RELEASES_DIFFER.finding(
        severity="info",
        what=" ".join(differences),
        impact="The nodes are compatible, and data is not affected."
        if min(levels.values(), default=LEVEL_MIN) >= LEVEL_MIN
        else f"A node with a release before {RELEASE_MIN} counts as offline until it is upgraded.",
        recovery=f"These features become available once all nodes are upgraded: {' '.join(waiting)}"
        if waiting
        else "No feature is waiting for the upgrade.",
        action="Run `blockstore cluster upgrade-check` to see which node to upgrade next.",
    )


def _list_by_value(values: Mapping[NodeId, str] | Mapping[NodeId, int]) -> str:
    """Format nodes grouped by value, such as "a on nodes 1, 2; b on node 3"."""
    nodes_of: dict[str, list[NodeId]] = {}
    for node in sorted(values):
        nodes_of.setdefault(str(values[node]), []).append(node)
    return "; ".join(
        f"{value} on node{'' if len(nodes) == 1 else 's'} {', '.join(map(str, nodes))}"
        for value, nodes in sorted(nodes_of.items())
    )
