"""Detection of partial network partitions: distinguishes a failed node from a broken link.

Each node lists in its heartbeats the peers that it does not hear (`NodeReport.silent`). A node is up if it is
heard here or by a peer that is heard here. A link is cut if both ends are up and one does not hear the other.
Only first-hand reports count, so gossip cannot keep a dead node alive. Reports from a peer with a different
member list are ignored, because it may not know the node yet.

Brief outages are not reported, because heartbeats get lost and a starting node takes time to be heard.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import combinations

from blockstore.control.health.findings import Concern, Finding, HealthCode
from blockstore.control.health.safety import NodeReport
from blockstore.control.state.views import Views
from blockstore.ids import NodeId
from blockstore.runtime.interfaces import host_port

LINK_CUT = HealthCode("link-cut", "link", Concern.NETWORK, remedy="Check the network between them.")

Link = tuple[NodeId, NodeId]
"""The two ends of a link, with the lower node ID first."""

REPORT_AFTER_SECONDS = 3.0
"""How long a link must be cut to be reported. It covers a node's startup (`FIRST_HEARING_SECONDS`)."""

DOUBT_SECONDS = 0.5
"""The time that all peers need to notice a node's failure, which is a few heartbeats."""


def link(first: NodeId, second: NodeId) -> Link:
    """Return the link between two nodes as a pair with the lower ID first."""
    return (first, second) if first < second else (second, first)


def subject_of(cut: Link) -> str:
    """Format a broken link as the subject of a health finding, such as "1-2"."""
    return f"{cut[0]}-{cut[1]}"


class Connectivity:
    """The connectivity of the cluster as node `me` sees it at one point in time.

    `heard` holds the nodes that `me` hears, including itself. `digest` returns the digest of its member list
    and is called only if some node is silent. If heartbeats are relayed, a peer's `silent` is hearsay, and
    `witnessed` holds the nodes that others hear.
    """

    __slots__ = ("cut", "unheard", "up")

    def __init__(
        self,
        me: NodeId,
        nodes: Collection[NodeId],
        heard: frozenset[NodeId],
        reports: Mapping[NodeId, NodeReport],
        digest: Callable[[], int],
        witnessed: frozenset[NodeId] | None = None,
    ) -> None:
        silent = {peer: reports[peer].silent for peer in heard if peer != me and peer in reports}
        missed = frozenset(nodes) - heard
        self.up = heard
        """The nodes that are heard here or by a peer that is heard here."""
        self.unheard: frozenset[NodeId] = frozenset()
        """The nodes that only peers hear."""
        self.cut: frozenset[Link] = frozenset()
        """The broken links between nodes that are up."""
        if not missed and not any(silent.values()):
            return
        own_digest = digest()
        silent = {
            peer: silent_nodes
            for peer, silent_nodes in silent.items()
            if reports[peer].tolerances is not None and reports[peer].members == own_digest
        }
        if witnessed is None:
            witnessed = frozenset(
                node for node in missed if any(node not in silent_nodes for silent_nodes in silent.values())
            )
        self.unheard = missed & witnessed
        self.up |= self.unheard
        broken = {link(me, node) for node in self.unheard}
        for peer, silent_nodes in silent.items():
            broken.update(link(peer, node) for node in silent_nodes if node in self.up)
        self.cut = frozenset(broken)


class LinkWatch:
    """Tracks how long links have been cut. It is updated with each heartbeat."""

    def __init__(self) -> None:
        self._since: dict[Link, tuple[float, float]] = {}  # monotonic, wall clock
        self._heard_of: dict[NodeId, tuple[float, float]] = {}

    def update(self, links: Connectivity, now: float, wall: float) -> None:
        """Record since when each link has been cut, and refresh the time of each unheard node."""
        self._since = {pair: self._since.get(pair, (now, wall)) for pair in sorted(links.cut)}
        self._heard_of.update(dict.fromkeys(links.unheard, (now, wall)))

    def heard_of(self, node: NodeId) -> tuple[float, float]:
        """Return the monotonic and wall-clock times at which only peers last heard the node.

        The result is (-inf, 0) if that never happened.
        """
        return self._heard_of.get(node, (float("-inf"), 0.0))

    def lasting(self, cut: frozenset[Link], now: float) -> dict[Link, float]:
        """Return the links in `cut` that are due to be reported, with the wall-clock time of the break."""
        return {
            pair: wall
            for pair, (since, wall) in self._since.items()
            if pair in cut and now - since >= REPORT_AFTER_SECONDS
        }

    def is_in_doubt(self, me: NodeId, cut: frozenset[Link], now: float) -> bool:
        """Return True if a node has just fallen silent here and peers may not have noticed yet."""
        return any(me in pair and now - self._since.get(pair, (now, 0.0))[0] < DOUBT_SECONDS for pair in cut)


def disk_only_report(report: NodeReport) -> NodeReport:
    """Return the part of a node's last report that remains valid while only peers hear the node.

    Its disks still count, but the volumes that it serves are unknown.
    """
    return NodeReport(
        used_bytes=report.used_bytes,
        suspect=report.suspect,
        damaged=report.damaged,
        full=report.full,
        restored_disks=report.restored_disks,
    )


# --- effects of cut links


def majority_survives(voters: frozenset[NodeId], up: frozenset[NodeId], cut: Collection[Link]) -> int:
    """Return how many arbitrary voters may stop while some remaining voter still reaches a majority.

    The result is -1 if no voter reaches a majority now.
    """
    live_voters = sorted(voters & up)
    for n_gone in range(len(live_voters) + 1):
        if not all(
            _has_majority(voters, set(live_voters) - set(gone), cut)
            for gone in combinations(live_voters, n_gone)
        ):
            return n_gone - 1
    return len(live_voters)


def _has_majority(voters: frozenset[NodeId], left: Collection[NodeId], cut: Collection[Link]) -> bool:
    """Return True if some node in `left` can reach a majority of voters despite the cut links."""
    return any(
        2 * sum(candidate == peer or link(candidate, peer) not in cut for peer in left) > len(voters)
        for candidate in left
    )


def why_needed(node: NodeId, voters: frozenset[NodeId], up: frozenset[NodeId], cut: Collection[Link]) -> str:
    """Return why the live nodes depend on `node` to bridge a cut link, or "" if they do not."""
    apart = [pair for pair in sorted(cut) if node not in pair]
    if not apart:
        return ""
    left = up - {node}
    if _has_majority(voters, voters & up, cut) and not _has_majority(voters, voters & left, cut):
        return f"{_describe_cuts(apart)}, so the control plane would lose its quorum without this node"
    for peer in sorted(left):
        if len(left) > 1 and all(link(peer, third) in cut for third in left - {peer}):
            return f"{_describe_cuts(apart)}, so node {peer} would be isolated without this node"
    return ""


def _describe_cuts(cut: Iterable[Link]) -> str:
    """Return a clause that lists the pairs of nodes that cannot reach each other."""
    return " and ".join(f"nodes {first} and {second} cannot reach each other" for first, second in cut)


def check_links(
    views: Views,
    since: Mapping[Link, float],
    voters: frozenset[NodeId],
    up: frozenset[NodeId],
    leader: NodeId,
) -> Iterator[Finding]:
    """Yield a health check for each cut link. `since` maps them to the wall-clock time of the break."""
    for first, second in sorted(since):
        bridging = [node for node in sorted(up) if why_needed(node, voters, up, since)]
        stop_warning = f" Do not stop node {bridging[0]}, which still reaches both." if bridging else ""
        leader_note = (
            ""
            if leader not in (first, second)
            else _describe_leader_cut(second if leader == first else first, leader)
        )
        hosts = [host_port(node.host, node.port) for node in map(views.node, (first, second)) if node]
        yield LINK_CUT.finding(
            subject_of((first, second)),
            severity="warning",
            what=f"Nodes {first} and {second} cannot reach each other.",
            since=since[first, second],
            impact="Both nodes are up, and no data is lost. Neither node can write fragments to the "
            f"other.{leader_note}{stop_warning}",
            recovery="Writes go to other nodes if there are enough. Missing fragments are rebuilt when the "
            "link is restored.",
            action=f"Check the network between {' and '.join(hosts)}. Each node must reach the data port and "
            "the bus port of the other.",
        )


def _describe_leader_cut(node: NodeId, leader: NodeId) -> str:
    """Return a sentence saying that a node cut off from the leader cannot serve volumes."""
    return (
        f" Node {node} cannot serve volumes while it is cut off from the control plane leader, node {leader}."
    )
