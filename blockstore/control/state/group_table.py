"""Validation of storage policies, and the placement group table of each policy.

New chunks choose their disks from these tables, which `placement/` computes. A policy without an explicit
failure domain gets the widest one that fits: zones, machines, nodes or, in a single-node store, disks.
Machines are chosen only if one runs several nodes. The canonical text records the choice
(`ec(4,2,domain=disk)`; no domain means nodes) and stays with the volume. A growing store changes only the
policies that were not chosen (`default_policies.py`).

Every table is rebuilt when the disks change, and remaining members keep their positions
(`placement/groups.py`). Existing chunks do not move, because each records its own placement.
"""

from __future__ import annotations

from blockstore import config
from blockstore.codec.checksum import crc32c
from blockstore.codec.files.control_record import PolicyRecord, Transaction, encode_record
from blockstore.codec.messages import Compare
from blockstore.control.state.views import Views, policy_key
from blockstore.errors import InvalidRequest
from blockstore.ids import RequestId
from blockstore.placement.class_needs import class_name
from blockstore.placement.groups import groups
from blockstore.placement.policy import Domain, Policy, describe_class, names_domain
from blockstore.placement.topology import DiskState, Topology, TopologyDisk

REPLICAS_BY_DEFAULT = 3
_ADD_DISKS = "Add disks with `blockstore node add-disk`, or relabel some with `blockstore node set-class`."


def topology_of(views: Views) -> Topology:
    """Return the topology of all disks in the cluster."""
    return views.cached(_topology, ("node/", "disk/"))


def _topology(views: Views) -> Topology:
    """Build the placement topology from the node and disk records."""
    nodes = {node.node: node for node in views.nodes()}
    return Topology(
        TopologyDisk(
            disk.disk,
            node.node,
            node.zone,
            disk.capacity,
            _state(disk.state),
            views.machine_of(node.node),
            disk.disk_class,
        )
        for disk in views.disks()
        if (node := nodes.get(disk.node)) is not None
    )


def _state(text: str) -> DiskState:
    """Convert a stored disk state. A state from a newer release maps to one that gets no new data."""
    match text:
        case "active" | "suspect" | "leaving" | "lost":
            return text
        case "paused":
            return "leaving"
        case _:
            return "gone"


def n_domains(topology: Topology, domain: Domain) -> int:
    """Return the number of failure domains of the given kind in the topology."""
    return len(topology.domains(domain))


def fits_zones(topology: Topology, policy: Policy) -> bool:
    """Return True if a chunk has several fragments and each can have a zone of its own."""
    return 1 < policy.n <= n_domains(topology, "zone") and not topology.zones_split_machines()


def fits_machines(topology: Topology, policy: Policy) -> bool:
    """Return True if machines differ from nodes, and each of several fragments can have its own machine."""
    return topology.has_shared_machines and 1 < policy.n <= n_domains(topology, "machine")


def _widest_domain(views: Views, policy: Policy, narrowest: Domain) -> Domain:
    """Return zones or machines if the policy fits them, and otherwise `narrowest`."""
    topology = topology_of(views).of_class(policy.disk_class)

    def fits_journal(domain: Domain) -> bool:
        return n_domains(topology_of(views).of_class(""), domain) >= policy.journal_policy().n

    if fits_zones(topology, policy) and fits_journal("zone"):
        return "zone"
    return "machine" if fits_machines(topology, policy) and fits_journal("machine") else narrowest


def choose_policy(views: Views, text: str, *, prefer_zones: bool = False) -> str:
    """Return the canonical text of a policy that this cluster can satisfy.

    With `prefer_zones`, a text that names no domain gets zones or machines if there are enough.

    Raises:
        InvalidRequest: The cluster has too few failure domains.
    """
    topology = topology_of(views)
    usual: Domain = "node" if n_domains(topology, "node") > 1 else "disk"
    if not text:
        spread = _widest_domain(views, Policy(1, REPLICAS_BY_DEFAULT - 1), usual)
        n_copies = min(REPLICAS_BY_DEFAULT, n_domains(topology.of_class(""), spread))
        if n_copies == 0 and any(topology.classes()):
            raise InvalidRequest(f"No disk without a class accepts new data. {_ADD_DISKS}")
        if n_copies == 0:
            raise InvalidRequest("No disk accepts new data. Add a node with `blockstore cluster join`.")
        return Policy(1, n_copies - 1, spread).text
    policy = Policy.parse(text)
    if not names_domain(text):
        policy = policy.with_domain(_widest_domain(views, policy, usual) if prefer_zones else usual)
    if policy.disk_class or any(topology.classes()):
        _check_classes_fit(topology, policy, text)
    available = n_domains(topology, policy.domain)
    if available < policy.n:
        fits = (
            f". Use a smaller policy such as replicated({min(REPLICAS_BY_DEFAULT, available)})"
            if available
            else ""
        )
        raise InvalidRequest(
            f"Storage policy {text} needs {_counted(policy.n, policy.domain)}, but only {available} "
            f"{'is' if available == 1 else 'are'} available{fits}."
        )
    return policy.text


def _check_classes_fit(topology: Topology, policy: Policy, text: str) -> None:
    """Raise InvalidRequest unless data and journal have enough failure domains in their classes."""
    if policy.disk_class and policy.disk_class not in topology.classes():
        existing = ", ".join(map(class_name, topology.classes()))
        raise InvalidRequest(
            f"Storage policy {text} needs disks {describe_class(policy.disk_class)}, but no disk has that "
            f"class. The existing classes are: {existing}. {_ADD_DISKS}"
        )
    for part, purpose in ((policy, ""), (policy.journal_policy(), " for the journal and the index")):
        available = n_domains(topology.of_class(part.disk_class), part.domain)
        if available < part.n:
            raise InvalidRequest(
                f"Storage policy {text} needs disks {describe_class(part.disk_class)} in "
                f"{_counted(part.n, part.domain)}{purpose}, but only {available} "
                f"{'is' if available == 1 else 'are'} available. {_ADD_DISKS}"
            )


def is_same_policy(text: str, canonical: str) -> bool:
    """Return True if a requested policy matches a volume's policy. An omitted domain matches any."""
    requested, stored = Policy.parse(text), Policy.parse(canonical)
    return requested == stored or (not names_domain(text) and requested.with_domain(stored.domain) == stored)


def parity_of(text: str) -> int:
    """Return how many fragments a chunk with this policy can lose."""
    return Policy.parse(text).m


def build_table(views: Views, text: str) -> PolicyRecord:
    """Build the policy's groups over the current disks. Raise InvalidRequest if there are too few."""
    topology, policy = topology_of(views), Policy.parse(text)
    n_disks = sum(disk.takes_data for disk in topology.of_class(policy.disk_class).disks)
    n_groups = min(config.GROUP_MEMBERS_MAX // policy.n, -(-config.GROUPS_PER_DISK * n_disks // policy.n))
    existing = views.policy(text)
    table = groups(topology, policy, n_groups, () if existing is None else existing.groups)
    return PolicyRecord(text, table, _digest(topology))


def tables_due(views: Views) -> tuple[str, ...]:
    """Return the policies whose tables are outdated and can be rebuilt over the current disks."""
    topology = topology_of(views)
    digest = _digest(topology)
    return tuple(
        record.text
        for record in views.policies()
        if record.topology != digest and _has_enough_domains(topology, Policy.parse(record.text))
    )


def _has_enough_domains(topology: Topology, policy: Policy) -> bool:
    return n_domains(topology.of_class(policy.disk_class), policy.domain) >= policy.n


def table_transaction(views: Views, text: str, request: RequestId) -> Transaction:
    """Build a transaction that stores a rebuilt table.

    The table records a digest of its disks, so it becomes due again if they change in the meantime.
    """
    key = policy_key(text)
    compares = (Compare(key, views.modified(key)),)
    return Transaction(request, compares, ((key, encode_record(build_table(views, text))),))


def _digest(topology: Topology) -> int:
    """Return a checksum of the topology's disks. Machines count only if one runs several nodes."""
    machines = [disk.machine for disk in topology.disks] if topology.has_shared_machines else ""
    classes = {disk.disk: disk.disk_class for disk in topology.disks if disk.disk_class} or ""
    return crc32c(f"{topology.disks!r}{machines}{classes}".encode())


def _counted(n: int, noun: str) -> str:
    """Format a count, such as "3 different nodes"."""
    return f"{n} different {noun}{'' if n == 1 else 's'}"
