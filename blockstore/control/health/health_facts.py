"""What is so that somebody should know: each fact says since when, what it means for the data, what is done
about it, and what one may do.

Pure. `health.py` makes one verdict of them, and has the list of codes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from blockstore import config
from blockstore.codec.files.control_record import NodeRecord, VolumeRecord
from blockstore.codec.messages import Fact, RepairFacts
from blockstore.control.health.data_ports import find_blocked_ports, port_facts
from blockstore.control.health.links import Link, link_facts
from blockstore.control.health.machine_facts import (
    OLDEST,
    clock_facts,
    put_back_facts,
    release_facts,
    slow_disk_facts,
)
from blockstore.control.health.safety import NodeFacts, Safety
from blockstore.control.health.schedule_facts import backup_facts, schedule_facts
from blockstore.control.health.slow_disks import slow_disks
from blockstore.control.health.zone_facts import zone_facts
from blockstore.control.state.group_table import topology_of
from blockstore.control.state.views import Views
from blockstore.control.state.voters import voters_wanted
from blockstore.ids import DiskId, MiB, NodeId, VolumeId
from blockstore.placement.policy import Policy
from blockstore.placement.topology import Topology


@dataclass(frozen=True, slots=True)
class Heard:
    """What a heartbeat says of the machine and the program behind it."""

    release: str = ""  # "": one that does not tell
    ahead_seconds: float | None = None  # its wall clock, of that of who hears it; None: it does not tell


@dataclass(frozen=True, slots=True)
class Observed:
    """What one node sees around it."""

    live: frozenset[NodeId]  # heard by it, or by one that it hears
    told: Mapping[NodeId, NodeFacts]
    last_heard: Callable[[NodeId], float]  # wall clock
    leader: NodeId  # 0: none known
    voters: frozenset[NodeId]
    wall: float = 0.0  # now, by the clock on the wall: mutes end by it
    repair_bytes_per_second: float = 0.0  # measured; 0: not yet
    heard: Mapping[NodeId, Heard] = field(default_factory=dict[NodeId, Heard])  # of this node too
    cut: frozenset[Link] = frozenset()  # links between nodes that are up
    cut_since: Mapping[Link, float] = field(default_factory=dict[Link, float])
    """Those that have been cut for more than a moment, and since when by the wall clock."""
    is_doubtful: bool = False  # it may have forgotten part of control's log, and waits for a leader

    def release_of(self, node: NodeId) -> str:
        """ "" while it is not known."""
        return (self.heard[node].release or OLDEST) if node in self.heard else ""

    def blocked_ports(self) -> dict[NodeId, list[NodeId]]:
        return find_blocked_ports(self.live, self.told, self.cut)

    def safety(self, views: Views) -> Safety:
        return Safety(views, self.live, self.told)


def find_facts(
    views: Views, observed: Observed, safety: Safety, margin: int | None, parity: Callable[[str], int]
) -> Iterable[Fact]:
    """`margin`: how many more failures lose nothing; None: not known. `parity`: of a policy's text, how many
    fragments of a chunk may be lost."""
    put_back = {disk for node in observed.live for disk in told_by(observed, node).put_back}
    damaged = {
        disk: n - (disk in put_back) for node in observed.live for disk, n in told_by(observed, node).damaged
    }
    yield from _leader_facts(observed)
    for node in views.nodes():
        if node.node not in observed.live:
            yield _node_down(views, node, observed, margin)
    yield from link_facts(views, observed.cut_since, observed.voters, observed.live, observed.leader)
    yield from port_facts(views, observed.blocked_ports())
    for disk in sorted(suspect_disks(observed)):
        yield _disk_suspect(disk, margin)
    yield from put_back_facts(put_back)
    for disk in sorted(disk for disk, n in damaged.items() if n):
        yield _disk_damaged(disk, damaged[disk], margin)
    yield from _under_protected(views, observed, safety)
    yield from _leaving(views, observed)
    yield from _owner_facts(views, observed)
    yield from _voter_facts(observed, len(views.nodes()))
    yield from _space_facts(views, observed)
    yield from _policy_facts(views, parity)
    yield from zone_facts(views)
    yield from _writing_facts(safety)
    yield from _promise_facts(views, safety)
    yield from schedule_facts(
        views, (one for node in sorted(observed.live) for one in told_by(observed, node).missed)
    )
    yield from backup_facts(views, observed.wall)
    heard = {node: found for node, found in observed.heard.items() if node in observed.live}
    yield from clock_facts(
        {node: found.ahead_seconds for node, found in heard.items() if found.ahead_seconds is not None}
    )
    slow = (disk for node in observed.live for disk in told_by(observed, node).slow)
    yield from slow_disk_facts(views, slow_disks(views, observed.live, slow))
    levels = {node.node: node.level for node in views.nodes() if node.incarnation or node.level}
    yield from release_facts({node: found.release for node, found in heard.items()}, levels)


def told_by(observed: Observed, node: NodeId) -> NodeFacts:
    return observed.told.get(node, NodeFacts())


def suspect_disks(observed: Observed) -> set[DiskId]:
    return {disk for node in observed.live for disk in told_by(observed, node).suspect}


def repairs_of(observed: Observed) -> tuple[RepairFacts, ...]:
    return tuple(facts for node in sorted(observed.live) for facts in told_by(observed, node).repairs)


def _n_wanted(observed: Observed) -> int:
    return sum(facts.fragments for facts in repairs_of(observed))


def _is_given_up(views: Views, node: NodeRecord) -> bool:
    """Whether nobody waits for what it has, or had."""
    return all(disk.state == "lost" for disk in views.disks_of(node.node))


def _leader_facts(observed: Observed) -> Iterable[Fact]:
    if not observed.leader:
        down = ", ".join(str(node) for node in sorted(observed.voters - observed.live))
        advice = (
            f"Start the voters that are down: {down}." if down else "None, unless it lasts: all voters run."
        )
        if observed.is_doubtful:
            advice = (
                "See that all voters run. If most of them were put back from older copies, or lost their "
                "`control/`, stop all nodes and run `blockstore cluster recover`."
            )
        yield Fact(
            "no-leader",
            "danger",
            "This node knows no control leader.",
            0.0,
            "Owners keep serving while their leases run; nothing can be created, moved or replaced.",
            "The voters elect a leader as soon as a majority of them can talk to each other.",
            advice,
        )


def _node_down(views: Views, node: NodeRecord, observed: Observed, margin: int | None) -> Fact:
    if not node.incarnation:
        return Fact(
            "node-down",
            "warning",
            f"Node {node.node} ({node.host}:{node.port}) has joined, and was never started.",
            0.0,
            "Nothing is on it.",
            "It gets data when it runs.",
            f"Start it, or take it out again: `blockstore node remove {node.node}`.",
            subject=str(node.node),
        )
    short = _short_of(views, observed)
    if _is_given_up(views, node):
        n_left = _n_wanted(observed)
        doing = f"{n_left:,} fragments are left to be made." if n_left else "Nothing is left to do."
        return Fact(
            "node-down",
            "danger" if margin is not None and margin < 1 else "warning",
            f"Node {node.node} ({node.host}:{node.port}) does not answer, and is not waited for any more.",
            observed.last_heard(node.node),
            ("Not all that it had is on others yet." if n_left else "What it had is on others.")
            + _further(margin),
            short if n_left and short else doing,
            f"Start it again, or say that it is gone: `blockstore node remove {node.node}`.",
            subject=str(node.node),
        )
    anew = (
        "If it stays away, what it had is made anew on others: "
        f"after {config.LOST_AFTER_SECONDS / 60:.0f} min, or 1 if the next failure may lose data."
    )
    return Fact(
        "node-down",
        "danger" if margin is not None and margin < 1 else "warning",
        f"Node {node.node} ({node.host}:{node.port}) does not answer.",
        observed.last_heard(node.node),
        "Every chunk with a fragment there has one fewer than promised." + _further(margin),
        f"Its volumes get other owners, and new chunks avoid it. {short or anew}",
        "Start it again: its fragments count as soon as it is back.",
        subject=str(node.node),
    )


def _short_of(views: Views, observed: Observed) -> str:
    """Why what is missing cannot be made anew on others; "" if it can."""
    live = Topology(disk for disk in topology_of(views).disks if disk.node in observed.live)
    for text in sorted({volume.policy for volume in views.volumes()}):
        policy = Policy.parse(text)
        n_up = len(live.domains(policy.domain))
        if n_up < policy.n:
            return (
                f"What is missing cannot be made anew: {text} needs {policy.n} {policy.domain}s, and {n_up} "
                f"{'is' if n_up == 1 else 'are'} up. It can when this one is back, or another is there."
            )
    return ""


def _disk_suspect(disk: DiskId, margin: int | None) -> Fact:
    return Fact(
        "disk-suspect",
        "danger" if margin is not None and margin < 1 else "warning",
        f"Disk {disk} answered with an I/O error.",
        0.0,
        "What it holds is counted as missing." + _further(margin),
        "What failed is not written again; new chunks avoid it until its node restarts.",
        "Look at the kernel's log. If the disk is failing, let its node leave (`blockstore node drain`).",
        subject=str(disk),
    )


def _disk_damaged(disk: DiskId, n_fragments: int, margin: int | None) -> Fact:
    return Fact(
        "fragments-damaged",
        "danger" if margin is not None and margin < 1 else "warning",
        f"{n_fragments} fragment{'' if n_fragments == 1 else 's'} on disk {disk} cannot be read in full.",
        0.0,
        "Nothing of it is served; their chunks have one fewer than promised." + _further(margin),
        "Other copies are read, and what is damaged is made anew from them.",
        "Look at the disk: rot seldom comes alone.",
        subject=str(disk),
    )


def _further(margin: int | None) -> str:
    if margin is None:
        return ""
    if margin < 0:
        return " Some chunks have too few left to be read."
    return f" {margin} more failure{'' if margin == 1 else 's'} cannot lose data."


def _survives(views: Views, safety: Safety, volume: VolumeId) -> int | None:
    """The loss of how many of what its policy spreads over; None: nobody knows."""
    record = views.volume(volume)
    found = None if record is None else safety.of([volume])  # an owner may tell of one that was just deleted
    if record is None or found is None:
        return None
    return {"disk": found.disks, "node": found.nodes, "zone": found.zones}[Policy.parse(record.policy).domain]


def _under_protected(views: Views, observed: Observed, safety: Safety) -> Iterable[Fact]:
    repairs = {facts.volume: facts for facts in repairs_of(observed)}
    short = _short_of(views, observed)
    for node in sorted(observed.live):
        for volume, n_chunks, spare in told_by(observed, node).under_protected:
            if n_chunks:
                now = _survives(views, safety, volume)  # the owner may not know yet who else is gone
                spare = spare if now is None else min(spare, now)
                doing, advice = _repairing(repairs.get(volume), short)
                yield Fact(
                    "under-protected",
                    "danger" if spare < 1 else "warning",
                    f"{volume_name(views, volume)} has {n_chunks} chunk{'' if n_chunks == 1 else 's'} "
                    "with fewer fragments than promised.",
                    0.0,
                    f"They survive {max(spare, 0)} more failure{'' if spare == 1 else 's'}.",
                    doing,
                    advice,
                    subject=_subject(views, volume),
                )


BRING = "Bring back what is missing, or another node in (`blockstore cluster join`)."


def _repairing(facts: RepairFacts | None, short: str) -> tuple[str, str]:
    """What is done about a volume's fragments, and what one may do. `short`: why nothing can be made anew."""
    if facts is None or not facts.fragments:
        return (short, BRING) if short else ("They are ended, and made whole.", "None.")
    doing = (
        f"{facts.fragments:,} fragments ({facts.n_bytes / MiB:,.0f} MiB) are made anew, "
        f"at {facts.bytes_per_second / MiB:,.0f} MiB/s."
    )
    if not facts.stuck:
        return doing, "None."
    return (
        f"{doing} For {facts.stuck:,} there is no disk in a failure domain of its own, or none with room.",
        BRING,
    )


LEAVES_HOW = {"retiring": ", and is removed when it is empty", "paused": " later: that was paused"}


def _leaving(views: Views, observed: Observed) -> Iterable[Fact]:
    left: Counter[DiskId] = Counter()
    for facts in repairs_of(observed):
        left.update(dict(facts.leaving))
    for node in views.nodes():
        if node.state != "active":
            n_left = sum(left[disk.disk] for disk in views.disks_of(node.node))
            is_empty = not any(used for _, used in told_by(observed, node.node).used_bytes)
            yield Fact(
                "node-leaving",
                "info",
                f"Node {node.node} leaves{LEAVES_HOW.get(node.state, '')}.",
                0.0,
                "What it has is read, and moved to others; nothing is missing meanwhile.",
                "It is empty." if is_empty else f"{n_left:,} fragments are still there.",
                f"To keep it after all: `blockstore node keep {node.node}`.",
                subject=str(node.node),
            )


def _owner_facts(views: Views, observed: Observed) -> Iterable[Fact]:
    for volume in views.volumes():
        if volume.owner not in observed.live:
            yield Fact(
                "no-owner",
                "danger",
                f"{volume_name(views, volume.volume)} has no owner that is up.",
                observed.last_heard(volume.owner) if volume.owner else 0.0,
                "Nothing in it can be found or written until it has one; nothing is lost.",
                "The control leader names another as soon as the lease of the last one is surely over.",
                "None, unless it lasts for more than a few seconds: then look at the control leader.",
                subject=volume.name,
            )
        elif volume.volume not in told_by(observed, volume.owner).serving:
            yield Fact(
                "owner-starting",
                "warning",
                f"Node {volume.owner} takes {volume_name(views, volume.volume)} over.",
                0.0,
                "Calls to it wait; nothing is lost.",
                "It fences the owner before it and replays the journal.",
                "None, unless it lasts: then look at that node's log.",
                subject=volume.name,
            )


def _voter_facts(observed: Observed, n_nodes: int) -> Iterable[Fact]:
    n_voters, n_live = len(observed.voters), len(observed.voters & observed.live)
    n_needed, n_wanted = n_voters // 2 + 1, voters_wanted(n_nodes)
    if not n_voters or n_live > n_needed or n_live == n_voters >= n_wanted:
        return  # or this node has just joined, and does not know yet who votes
    down = ", ".join(f"node {node}" for node in sorted(observed.voters - observed.live))
    if down:
        what = f"{n_live} of {n_voters} voters are up; {n_needed} are needed."
        heals = "A voter that stays away is replaced, if another node is up."
        cure = f"Bring back {down}."
    else:
        what = f"Control has {n_voters} of the {n_wanted} voters that {n_nodes} nodes should have."
        heals = "Nodes that are up become voters once they have caught up, as a rule within a second."
        cure = "None, unless it lasts: then start the nodes that are down."
    impact = "With one fewer nothing can be created and a dead owner is not replaced; no data is lost."
    yield Fact("no-voter-to-spare", "warning", what, 0.0, impact, heals, cure)


def _space_facts(views: Views, observed: Observed) -> Iterable[Fact]:
    for node in sorted(observed.live):
        told = told_by(observed, node)
        for disk, used in told.used_bytes:
            record = views.disk(disk)
            if disk in told.full:
                yield Fact(
                    "disk-full",
                    "warning",
                    f"Disk {disk} of node {node} is full.",
                    0.0,
                    "Writes that need it are refused; reading and deleting go on.",
                    "Space of what is deleted comes back when a whole chunk is garbage.",
                    "Add disks or nodes, or delete something.",
                    subject=str(disk),
                )
            elif record is not None and record.capacity and used >= config.DISK_NEARLY_FULL * record.capacity:
                yield Fact(
                    "disk-nearly-full",
                    "warning",
                    f"Disk {disk} of node {node} is {100 * used // record.capacity} % full.",
                    0.0,
                    "Writes that need it will be refused when it is full; reading and deleting go on.",
                    "None.",
                    "Add disks or nodes, or delete something.",
                    subject=str(disk),
                )


def _policy_facts(views: Views, parity: Callable[[str], int]) -> Iterable[Fact]:
    for text in sorted({volume.policy for volume in views.volumes()}):
        if parity(text) == 0:
            yield Fact(
                "kept-once",
                "info",
                f"Policy {text} keeps data once.",
                0.0,
                "Losing a disk loses what is on it. That is what the policy says.",
                "None.",
                "Choose another policy for data that must survive a disk.",
                subject=text,
            )


def _writing_facts(safety: Safety) -> Iterable[Fact]:
    for text, spare in safety.writable().items():
        if spare < 0:
            policy = Policy.parse(text)
            n_up = policy.min_write + spare
            yield Fact(
                "too-few-to-write",
                "danger",
                f"Policy {text} writes to {policy.min_write} {policy.domain}s at least, and {n_up} "
                f"{'is' if n_up == 1 else 'are'} up.",
                0.0,
                ("Nothing is written" if policy.is_replicated else "Objects over 128 KiB are refused")
                + " under it; what is there is read.",
                "Writing goes on as soon as enough are back.",
                "Bring back what is down, or another node in (`blockstore cluster join`).",
                subject=text,
            )


def _promise_facts(views: Views, safety: Safety) -> Iterable[Fact]:
    lost = frozenset(safety.lost())
    for volume in views.volumes():
        found, policy = safety.of([volume.volume]), Policy.parse(volume.policy)
        survives = _survives(views, safety, volume.volume)
        if found is None or survives is None:
            continue
        if volume.volume in lost:
            yield Fact(
                "data-lost",
                "danger",
                f"Some of {volume_name(views, volume.volume)} has too few fragments left, on any disk.",
                0.0,
                "What lies there is lost; everything else in it is read and written.",
                "Nothing can be done about it here.",
                "Put back what you have elsewhere; `blockstore durability explain` shows the chunks.",
                subject=volume.name,
            )
            continue
        if found.is_whole and survives < policy.m:
            yield Fact(
                "not-as-policy",
                "warning",
                f"{volume_name(views, volume.volume)} is to survive the loss of any {policy.m} "
                f"{policy.domain}{'' if policy.m == 1 else 's'}; some of it survives {survives or 'none'}.",
                0.0,
                "It is as it was written: under another policy, or when there were other failure domains.",
                "It is moved in the background, but for what clones share.",
                "None, unless it lasts: then make its clones independent (`blockstore bucket flatten`, "
                "`blockstore block flatten`).",
                subject=volume.name,
            )


def volume_name(views: Views, volume: VolumeId) -> str:
    record: VolumeRecord | None = views.volume(volume)
    return f"Volume {volume}" if record is None else f"{record.kind.capitalize()} {record.name!r}"


def _subject(views: Views, volume: VolumeId) -> str:
    record = views.volume(volume)
    return str(volume) if record is None else record.name
