"""How safe is the data now? The one answer: for status, metrics, `durability show`, and for whoever wants to
stop or remove a node.

Pure. It rests on the fragments that chunks have, as each volume's owner tells in its heartbeats
(`volume/chunks/survivals.py`), never on what policies promise or on who is a member: a chunk may be older
than its policy, and a member may have nothing. What is *kept* and what is *served* are two things: with two
of three nodes gone every byte is there, and nobody may say who owns it.

An owner may not know yet what the asker knows. One that has not heard of a death is believed for what it
told, less one for each node that died since; one that speaks of other disks than there are is not believed at
all. Volumes of which nobody tells are `unknown`: no number is given for them, and nothing that could hurt
them is allowed. Only for an owner of an earlier release, which never tells, the groups of the policy are
taken instead.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from blockstore.codec.checksum import crc32c
from blockstore.codec.files.control_record import VolumeRecord
from blockstore.codec.messages import RepairFacts, Survived
from blockstore.control.state.group_table import topology_of
from blockstore.control.state.views import Views
from blockstore.ids import DiskId, NodeId, VolumeId
from blockstore.placement.policy import Policy
from blockstore.placement.survival import Whereabouts, failures_survived, survived, worst
from blockstore.placement.topology import Topology


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """What a node tells of itself in its heartbeats."""

    used_bytes: tuple[tuple[DiskId, int], ...] = ()
    suspect: tuple[DiskId, ...] = ()
    owned: tuple[VolumeId, ...] = ()  # that it serves
    under_protected: tuple[tuple[VolumeId, int, int], ...] = ()  # volume, chunks, failures the worst survives
    damaged: tuple[tuple[DiskId, int], ...] = ()  # disk, fragments of which something cannot be read
    full: tuple[DiskId, ...] = ()
    repairs: tuple[RepairFacts, ...] = ()  # of the volumes that it owns
    survivals: tuple[tuple[tuple[VolumeId, ...], Survived], ...] | None = (
        None  # of the same; None: its release does not tell
    )
    silent: tuple[NodeId, ...] = ()  # counted out of these
    members: int = 0  # `members_digest` for these
    missed: tuple[tuple[VolumeId, tuple[float, ...]], ...] = ()  # slots of schedules without a snapshot
    unheard: tuple[NodeId, ...] = ()  # those of `silent` that others hear
    survivals_with_unheard: tuple[tuple[tuple[VolumeId, ...], Survived], ...] = ()  # if what they have counts
    slow: tuple[DiskId, ...] = ()  # by their own measure: see `slow_disks.py`
    put_back: tuple[DiskId, ...] = ()  # from an older copy, and not whole yet; one more of each is damaged
    unreachable: tuple[NodeId, ...] = ()  # live nodes whose data port it cannot reach: see `data_ports.py`

    @property
    def serving(self) -> frozenset[VolumeId]:
        """What it owns and has taken over; of an earlier release, what it owns."""
        if self.survivals is None:
            return frozenset(self.owned)
        return frozenset(volume for volumes, _ in self.survivals for volume in volumes)


def whereabouts(views: Views, live: Collection[NodeId], suspect: Collection[DiskId]) -> Whereabouts:
    """Which disks count, and which may come back. One that was put back from an older copy and is silent may
    have lost anything."""
    there, silent, failing = dict[DiskId, NodeId](), dict[DiskId, NodeId](), dict[DiskId, NodeId]()
    for disk in views.disks():
        if disk.node not in live and not disk.is_copy:
            silent[disk.disk] = disk.node
        elif disk.node not in live or disk.disk in suspect:
            failing[disk.disk] = disk.node
        else:
            there[disk.disk] = disk.node
    zones = {node.node: node.zone for node in views.nodes()}
    return Whereabouts(there, zones, silent, failing)


def members_digest(views: Views) -> int:
    """A digest of the disks there are."""
    return crc32c(repr([(disk.disk, disk.node) for disk in views.disks()]).encode())


class Safety:
    def __init__(self, views: Views, live: frozenset[NodeId], told: Mapping[NodeId, NodeFacts]) -> None:
        self._views, self._live = views, live
        suspect = {disk for node in live for disk in told.get(node, NodeFacts()).suspect}
        self.where = whereabouts(views, live, suspect)
        self._digest = members_digest(views)
        self._failing = {
            node for node in live if (facts := told.get(node)) and (facts.suspect or facts.damaged)
        }
        self._of: dict[VolumeId, Survived] = {}
        self.outdated = set[VolumeId]()
        """Volumes with nothing to spare whose owners have not heard yet that a node died, or is back: nobody
        knows on which nodes they depend now."""
        self.unread = set[VolumeId]()
        """Volumes that are served again when nodes with their journal are back: until then nobody knows where
        the rest of them is."""
        for node in live:
            self._take(node, told.get(node, NodeFacts()))
        for one in views.volumes():
            if one.volume not in self._of:
                journal = survived(((part.disks, len(part.disks) - 1) for part in one.journal), self.where)
                is_empty = one.root is None and not one.journal  # nothing was ever written to it
                if is_empty or journal.disks < 0:  # without its journal nobody can take it over, nor tell
                    self._of[one.volume] = journal
                    if not is_empty and not journal.is_lost:
                        self.unread.add(one.volume)
        self.unknown = frozenset(one.volume for one in views.volumes() if one.volume not in self._of)
        """Volumes of which nobody tells just now."""

    def _take(self, node: NodeId, facts: NodeFacts) -> None:
        owned = {volume.volume: volume for volume in self._views.volumes_of(node)}
        if facts.survivals is None:
            spares = {volume: spare for volume, n_chunks, spare in facts.under_protected if n_chunks}
            for volume in owned.keys() & facts.owned:
                self._of[volume] = self._guess(owned[volume], spares.get(volume))
        elif facts.members == self._digest:
            counted_out, survivals = set(facts.silent), facts.survivals
            if facts.unheard and self._may_count(facts.unheard):
                counted_out -= set(facts.unheard)
                survivals = tuple(_with_unheard(facts))
            died = self._views_nodes() - self._live - counted_out
            for volumes, told in survivals:
                found = _since(told, died, self.where)
                served = owned.keys() & volumes
                self._of.update(dict.fromkeys(served, found))
                if (died and found.nodes < 1) or (found.nodes < 0 and self._live & counted_out):
                    self.outdated |= served

    def _may_count(self, unheard: Collection[NodeId]) -> bool:
        """Whether all is well with nodes that an owner does not hear: of damage there it has not heard
        either."""
        return self._live.issuperset(unheard) and not self._failing.intersection(unheard)

    def _views_nodes(self) -> set[NodeId]:
        return {node.node for node in self._views.nodes()}

    def _guess(self, volume: VolumeRecord, spare: int | None) -> Survived:
        """As if it had a chunk in each group of its policy."""
        policy = self._views.policy(volume.policy)
        chunks = [(part.disks, len(part.disks) - 1) for part in volume.journal]
        if policy is not None:
            chunks += ((group, Policy.parse(volume.policy).m) for group in policy.groups)
        found = survived(chunks, self.where)
        if spare is None:
            return found
        disks, nodes, zones = (min(spare, margin) for margin in (found.disks, found.nodes, found.zones))
        return replace(found, disks=disks, nodes=nodes, zones=zones, is_whole=False)

    # --- what is kept

    def of(self, volumes: Iterable[VolumeId]) -> Survived | None:
        """What all of these survive, with what they need of others; None when it is not known of one, or
        there is none."""
        wanted = set(volumes)
        for volume in tuple(wanted):
            clone = self._views.clone(volume)
            if clone is not None:
                wanted.update(
                    base.volume for base in clone.bases if self._views.volume(base.volume) is not None
                )
        if not wanted or wanted & self.unknown:
            return None
        return worst([self._of[volume] for volume in wanted], self.where)

    def is_nothing(self, found: Survived) -> bool:
        """Whether no chunk is behind it: that survives everything."""
        return found.disks >= len(self.where.nodes)

    def of_all(self) -> Survived | None:
        return self.of(volume.volume for volume in self._views.volumes())

    def only_on(self, node: NodeId) -> tuple[VolumeId, ...]:
        """Volumes that would lose something for good if that node never came back."""
        return tuple(sorted(volume for volume, found in self._of.items() if node in found.only_on))

    def is_unfinished(self) -> bool:
        """Whether something is still to be made anew that can be, or nobody knows."""
        return bool(self.unknown) or any(found.is_unfinished for found in self._of.values())

    def lost(self) -> tuple[VolumeId, ...]:
        """Volumes of which something has too few fragments, whoever may come back."""
        volumes = (volume.volume for volume in self._views.volumes())
        return tuple(one for one in volumes if (found := self.of([one])) is not None and found.is_lost)

    def needing(self, node: NodeId) -> tuple[VolumeId, ...]:
        """Volumes of which something could not be read without that node."""
        return tuple(sorted(volume for volume, found in self._of.items() if node in found.needed))

    # --- what is served

    def writable(self) -> dict[str, int]:
        """For each policy in use, how many more nodes may stop, and new chunks find enough disks; below 0
        they find too few now."""
        topology = Topology(disk for disk in topology_of(self._views).disks if disk.disk in self.where.nodes)
        found: dict[str, int] = {}
        for text in sorted({volume.policy for volume in self._views.volumes()}):
            policy = Policy.parse(text)
            domains = topology.domains(policy.domain)
            spare = len(domains) - policy.min_write
            if policy.domain == "disk" and len(self._views.nodes()) > 1:
                spare = failures_survived(self.where.nodes.values(), spare)
            found[text] = spare
        return found


def _with_unheard(facts: NodeFacts) -> Iterable[tuple[tuple[VolumeId, ...], Survived]]:
    """What volumes survive if what their owner does not hear, and others do, counts. The owner still reads
    only what it reaches: without whom it could not is needed."""
    alone = {volume: found for volumes, found in facts.survivals or () for volume in volumes}
    for volumes, found in facts.survivals_with_unheard:
        for volume in volumes:
            if volume in alone:
                needed = tuple(sorted({*found.needed, *alone[volume].needed}))
                yield (volume,), replace(found, needed=needed)


def _since(told: Survived, died: set[NodeId], where: Whereabouts) -> Survived:
    """What an owner told, after more nodes have died than it knew of."""
    if not died:
        return told
    if died.intersection(told.needed):
        return replace(told, disks=-1, nodes=-1, zones=-1, is_whole=False)
    disks = (*where.silent.values(), *where.suspect.values())
    n_disks, n_nodes = sum(node in died for node in disks), len(died)
    return replace(
        told,
        disks=_less(told.disks, n_disks),
        nodes=_less(told.nodes, n_nodes),
        zones=_less(told.zones, n_nodes),
        is_whole=False,
    )


def _less(margin: int, n: int) -> int:
    return margin if margin < 0 else max(0, margin - n)
