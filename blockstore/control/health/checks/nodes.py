"""Health checks for nodes and machines that are down or leaving, and for the control plane's voters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace

from blockstore import config
from blockstore.codec.files.control_record import NodeRecord
from blockstore.control.health.checks.redundancy import describe_margin
from blockstore.control.health.findings import Concern, Finding, HealthCode, severity_at
from blockstore.control.health.no_leader import NETWORK_ADVICE, RECOVERY_ADVICE
from blockstore.control.health.observation import ClusterObservation, repairs_of, report_of
from blockstore.control.health.outage import Outage, format_ids
from blockstore.control.health.summary import FailureMargins
from blockstore.control.state.views import Views
from blockstore.control.state.voters import target_voter_count
from blockstore.formatting import format_ranges
from blockstore.ids import DiskId

NO_LEADER = HealthCode("no-leader", "", Concern.CLUSTER, blocks_reads=True)
NODE_DOWN = HealthCode("node-down", "node", Concern.NODES, headline="")
MACHINE_DOWN = HealthCode("machine-down", "machine", Concern.NODES, headline="")
NODE_LEAVING = HealthCode("node-leaving", "node", Concern.UPKEEP, headline="Node {} is being drained.")
NO_VOTER_TO_SPARE = HealthCode(
    "no-voter-to-spare",
    "",
    Concern.QUORUM,
    headline="The control plane would lose its quorum if another voter failed.",
)

DRAIN_SUFFIXES = {"retiring": " and will be removed when it is empty", "paused": ", but the drain is paused"}


def _count_pending_fragments(observed: ClusterObservation) -> int:
    """Return the number of fragments that the reported repairs have yet to rebuild."""
    return sum(facts.fragments for facts in repairs_of(observed))


def _is_declared_lost(views: Views, node: NodeRecord) -> bool:
    """Return True if all disks of the node have been declared lost."""
    return all(disk.state == "lost" for disk in views.disks_of(node.node))


def check_leader(observed: ClusterObservation) -> Iterable[Finding]:
    """Yield a health finding if no control plane leader is known."""
    if not observed.leader:
        down = ", ".join(str(node) for node in sorted(observed.voters - observed.live - {*observed.waiting}))
        advice = f"Start the voters that are down (node IDs: {down})." if down else NETWORK_ADVICE
        if observed.needs_recovery():
            advice = RECOVERY_ADVICE
        elif observed.address_advice:
            advice = f"{observed.address_advice} Otherwise, start the voters that are down."
        elif observed.is_doubtful or any(observed.waiting.values()):
            advice += (
                " If a majority of the voters were restored from older copies or lost their `control/` "
                "directory, stop all nodes and run `blockstore cluster recover`."
            )
        yield NO_LEADER.finding(
            severity="danger",
            what="This node cannot find a control plane leader.",
            impact="Each node keeps serving its volumes until its lease expires. Volumes cannot be created "
            "or moved, and failover is not possible.",
            recovery="The voters elect a leader as soon as a majority of them can reach each other.",
            action=advice,
        )


def check_down_nodes(
    views: Views, observed: ClusterObservation, outlook: FailureMargins, outage: Outage, obstacle: str
) -> Iterator[Finding]:
    """Yield a finding for each machine and further node that is down. `obstacle` may prevent its repair."""
    margin = outlook.durability_margin
    restart = outage.advise_restart(is_fully_redundant=outlook.is_fully_redundant)
    for name in outage.machines:
        finding = _machine_down(views, name, observed, margin, obstacle)
        yield replace(finding, code=replace(MACHINE_DOWN, remedy=restart))
    start = f"Start or remove {format_ids('node', outage.unused)}."
    stopped, unused = (
        replace(NODE_DOWN, remedy=restart),
        replace(NODE_DOWN, concern=Concern.QUORUM, remedy=start),
    )
    for node in views.nodes():
        if node.node not in observed.live and node.machine not in outage.machines:
            finding = _node_down(views, node, observed, margin, obstacle)
            yield replace(finding, code=stopped if node.incarnation else unused)


def _node_down(
    views: Views, node: NodeRecord, observed: ClusterObservation, margin: int | None, shortage: str
) -> Finding:
    """Build the health finding for a node that is unreachable or was never started."""
    if not node.incarnation:
        return NODE_DOWN.finding(
            node.node,
            severity="warning",
            what=f"Node {node.node} ({node.host}:{node.port}) has joined but was never started.",
            impact="The node holds no data.",
            recovery="The node will receive data once it is running.",
            action=f"Start the node, or remove it with `blockstore node remove {node.node}`.",
        )
    if node.node in observed.waiting:
        return NODE_DOWN.finding(
            node.node,
            severity=severity_at(margin),
            what=f"Node {node.node} ({node.host}:{node.port}) is running, but sends no heartbeats.",
            since=observed.last_heard(node.node),
            impact="Its fragments do not count until it has rejoined the cluster." + describe_margin(margin),
            recovery="A node that has restarted rejoins once there is a control plane leader.",
            action="Follow the advice for `no-leader`.",
        )
    if _is_declared_lost(views, node):
        n_left = _count_pending_fragments(observed)
        progress = f"Fragments left to rebuild: {n_left:,}." if n_left else "No repairs are pending."
        meaning = "Its data has been rebuilt on other nodes."
        advice = (
            f"Restart the node, replace it with `blockstore cluster join --replace {node.node}`, or remove "
            f"it with `blockstore node remove {node.node}`."
        )
        if _may_need_offline_nodes(views, margin):
            meaning = "It may hold the only intact copy of some data."
            advice = "Restart the node. Do not replace or wipe it while data is unreadable or unverified."
        elif n_left:
            meaning = "Some of its data has not been rebuilt on other nodes yet."
        return NODE_DOWN.finding(
            node.node,
            severity=severity_at(margin),
            what=f"Node {node.node} ({node.host}:{node.port}) is unreachable, and its disks are now treated "
            "as lost.",
            since=observed.last_heard(node.node),
            impact=meaning + describe_margin(margin),
            recovery=shortage if n_left and shortage else progress,
            action=advice,
        )
    rebuild_note = (
        "If the node stays down, its data is rebuilt on other nodes after "
        f"{config.LOST_AFTER_SECONDS / 60:.0f} min, or after 1 min if another failure could lose data."
    )
    return NODE_DOWN.finding(
        node.node,
        severity=severity_at(margin),
        what=f"Node {node.node} ({node.host}:{node.port}) is unreachable.",
        since=observed.last_heard(node.node),
        impact="Chunks with a fragment on this node have reduced redundancy." + describe_margin(margin),
        recovery="Other nodes take over the volumes that this node served, and new data is written elsewhere "
        "if enough nodes are up. "
        f"{shortage or rebuild_note}",
        action="Restart the node. Its fragments become available as soon as it is back.",
    )


def _may_need_offline_nodes(views: Views, margin: int | None) -> bool:
    """Return True unless all data is known to be readable from the nodes that are up."""
    return bool(views.volume_ids()) if margin is None else margin < 0


def _machine_down(
    views: Views, name: str, observed: ClusterObservation, margin: int | None, shortage: str
) -> Finding:
    """Build the one health finding that stands for all nodes of an unreachable machine."""
    nodes = views.machines()[name]
    if all(disk.state == "lost" for node in nodes for disk in views.disks_of(node)):
        n_left = _count_pending_fragments(observed)
        progress = f"Its disks are now treated as lost. Fragments left to rebuild: {n_left:,}."
    else:
        progress = "Other machines take over its volumes, and new data is written elsewhere."
    advice = (
        "Restart the machine and its nodes, replace it with `blockstore cluster join --replace`, or remove "
        "each node with `blockstore node remove`."
    )
    if _may_need_offline_nodes(views, margin):
        advice = "Restart the machine and its nodes. They may hold the only intact copy of some data."
    return MACHINE_DOWN.finding(
        name,
        severity=severity_at(margin),
        what=f"Machine {name} (nodes {format_ranges(nodes)}) is unreachable.",
        since=max(map(observed.last_heard, nodes)),
        impact="Chunks with a fragment on this machine have reduced redundancy until they are rebuilt."
        + describe_margin(margin),
        recovery=f"{progress} {shortage}".rstrip(),
        action=advice,
    )


def check_drains(views: Views, observed: ClusterObservation) -> Iterable[Finding]:
    """Yield a health finding with the progress of each node that is being drained."""
    left: Counter[DiskId] = Counter()
    for facts in repairs_of(observed):
        left.update(dict(facts.leaving))
    blocked = {disk for facts in repairs_of(observed) if facts.stuck for disk, _ in facts.leaving}
    for node in views.nodes():
        if node.state != "active":
            n_left = sum(left[disk.disk] for disk in views.disks_of(node.node))
            is_empty = not any(used for _, used in report_of(observed, node.node).used_bytes)
            progress = f"Fragments left to move: {n_left:,}."
            if any(disk.disk in blocked for disk in views.disks_of(node.node)):
                progress += " No suitable disk has space."
            yield NODE_LEAVING.finding(
                node.node,
                severity="info",
                what=f"Node {node.node} is being drained{DRAIN_SUFFIXES.get(node.state, '')}.",
                impact="Moving its data to other nodes does not reduce the redundancy.",
                recovery="The node is empty." if is_empty else progress,
                action=f"To cancel the drain, run `blockstore node keep {node.node}`.",
            )


def check_voters(observed: ClusterObservation, n_nodes: int, n_machines: int) -> Iterable[Finding]:
    """Yield a health finding if missing voters leave the quorum with none to spare."""
    n_voters, n_live = len(observed.voters), len(observed.voters & observed.live)
    n_needed, n_wanted = n_voters // 2 + 1, target_voter_count(n_nodes, n_machines)
    if not n_voters or n_live > n_needed or n_live == n_voters >= n_wanted:
        return  # also if this node has just joined and does not know the voters yet
    if observed.voters - observed.live:
        stopped = sorted(observed.voters - observed.live - {*observed.waiting})
        down = ", ".join(f"node {node}" for node in stopped)
        problem = f"Only {n_live} of {n_voters} control plane voters are up, and a quorum needs {n_needed}."
        heals = "A voter that stays down is replaced if another node is available."
        cure = f"Restart {down}." if down else "Follow the advice for `no-leader`."
    else:
        problem = (
            f"The control plane has {n_voters} of the {n_wanted} voters that a cluster of {n_nodes} nodes "
            "should have."
        )
        heals = "Running nodes become voters once they have caught up, usually within a second."
        cure = "If this persists, start the nodes that are down."
    impact = (
        "If another voter fails, the control plane loses its quorum and the cluster becomes unavailable. "
        "No data is lost."
    )
    is_effect = len(observed.live) < n_nodes  # The summary names the nodes that are down.
    code = replace(NO_VOTER_TO_SPARE, headline="", remedy="") if is_effect else NO_VOTER_TO_SPARE
    yield code.finding(severity="warning", what=problem, impact=impact, recovery=heals, action=cure)
