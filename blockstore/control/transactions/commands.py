"""Builders of control plane transactions for volumes, clones and nodes.

Each builder reads the local replica and returns a transaction that compares everything it relied on, or
raises an error. If the replica was stale, a comparison fails at the leader, nothing changes, and the caller
builds the transaction again. A result of None means that no change is needed. This module performs no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from blockstore.codec.feature_level import LEVEL
from blockstore.codec.files.control_record import (
    DELETED,
    CloneBase,
    CloneRecord,
    DiskRecord,
    NameRecord,
    NodeRecord,
    Transaction,
    VolumeRecord,
)
from blockstore.codec.messages import NO_GUARD, RecallSettings
from blockstore.control.assignment import choose_owner, owner_load
from blockstore.control.capacities import DiskSpace, changed_disks
from blockstore.control.state.archive_names import check_not_archived, staging_name
from blockstore.control.state.class_guard import check_move_protects_clones
from blockstore.control.state.default_policies import (
    is_reduced_default,
    origin_of_request,
)
from blockstore.control.state.group_table import (
    build_table,
    choose_policy,
    is_same_policy,
    topology_of,
)
from blockstore.control.state.limits import check_volume_count
from blockstore.control.state.scopes import require_volume
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import (
    Views,
    archive_key,
    clone_key,
    counter_key,
    disk_key,
    name_key,
    node_key,
    policy_key,
    volume_key,
)
from blockstore.control.transactions.deleted_parents import (
    drop_volume,
    is_deleted_parent,
    retain_deleted_parent,
)
from blockstore.control.transactions.guards import check_policy_unlocked, inherit_guard
from blockstore.errors import AlreadyExists, InvalidRequest, NotFound, kind_words, replaced
from blockstore.ids import BY_NAME, DiskId, NodeId, RequestId, VolumeId
from blockstore.placement.assumptions import DEFAULT_ASSUMPTIONS, Assumptions
from blockstore.placement.policy import Policy, normalize_class
from blockstore.placement.target import check_target, choose, target_text
from blockstore.runtime.interfaces import Peer

DISKS_PER_NODE_MAX = 256
ZONE_LEVELS_MAX = 3  # room, rack, host
BASES_MAX = 16
"""The most volumes that a clone may refer to. Each of its runs and chunks belongs to one of them."""

_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_KIND = re.compile(r"[a-z]{1,16}")
FINGERPRINT = re.compile(r"[0-9a-f]{64}")
_HOST = re.compile(r"[A-Za-z0-9:._%-]{1,255}")
_MACHINE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}")
_ZONE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


@dataclass(frozen=True, slots=True)
class NodeEndpoints:
    """The addresses at which a node can be reached."""

    host: str
    port: int
    bus_port: int
    unix: str
    host_id: str
    curve_public: bytes
    machine: str = ""  # The name in the node's directory. It applies while the node's record has none.
    is_encrypted: bool = False


class CloneLineage(msgspec.Struct, frozen=True):
    """The bases of a volume and the revision that wrote them, which is 0 if the volume is not a clone."""

    bases: tuple[CloneBase, ...]
    revision: int


def check_name(name: str) -> None:
    """Raise InvalidRequest if the name has an invalid length or invalid characters."""
    if not _NAME.fullmatch(name):
        raise InvalidRequest(
            f"{name!r} is not a valid name. Use 1 to 63 characters from a-z, 0-9, '.', '_' and '-', and "
            "start with a letter or digit."
        )


# --- volumes


def create_volume(
    views: Views,
    live: Collection[NodeId],
    *,
    name: str,
    kind: str,
    policy: str,
    exist_ok: bool,
    created: float,
    request: RequestId,
    target: int = 0,
    assumptions: Assumptions = DEFAULT_ASSUMPTIONS,
    prefer_zones: bool = False,
) -> Transaction | None:
    """Build a transaction that creates a volume and assigns it to a live node.

    An empty `policy` selects the cluster's default or, if `target` is set, a policy that reaches that many
    nines of durability on the current disks.
    """
    _check_target(policy, target)
    check_name(name)
    if not _KIND.fullmatch(kind) or kind == DELETED:
        raise InvalidRequest(f"{kind!r} is not a valid volume type.")
    existing = views.volume_by_name(name)
    if existing is not None and not exist_ok:
        raise AlreadyExists(f"{kind_words(existing.kind)} {name!r}", kind_words(existing.kind), name)
    if existing is not None and existing.kind != kind:
        raise AlreadyExists(
            f"{kind_words(existing.kind)} {name!r}, so a {kind_words(kind)} cannot use that name",
            kind_words(existing.kind),
            name,
        )
    if existing is not None:
        if policy and not is_same_policy(policy, existing.policy):
            raise AlreadyExists(
                f"{kind_words(kind)} {name!r} with policy {existing.policy}, not {policy}",
                kind_words(kind),
                name,
            )
        if target and target != existing.target:
            existing_target = (
                f"a durability target of {target_text(existing.target)}"
                if existing.target
                else "no durability target"
            )
            raise AlreadyExists(
                f"{kind_words(kind)} {name!r} with {existing_target}, not {target_text(target)}",
                kind_words(kind),
                name,
            )
        return None
    check_not_archived(views, name)
    check_volume_count(views, name)
    draft = TransactionBuilder(views)
    draft.rely_on(archive_key(name))
    text = _put_policy(draft, views, policy, target, assumptions, prefer_zones)
    volume = VolumeId(draft.take_ids("volume", 1)[0])
    owner = choose_owner(views, live, None, owner_load(views))
    draft.put(name_key(name), NameRecord(volume))
    record = VolumeRecord(volume, name, kind, text, 1, owner, None, (), created, target)
    draft.put(volume_key(volume), replace(record, policy_origin=origin_of_request(policy, target)))
    return draft.finish(request)


def stage_volume(
    draft: TransactionBuilder,
    views: Views,
    live: Collection[NodeId],
    kind: str,
    settings: RecallSettings,
    now: float,
) -> VolumeId:
    """Add the creation of the volume that a recall fills, under a name that clients cannot open."""
    _check_target("", settings.target)
    check_volume_count(views, settings.name)
    text = _put_policy(draft, views, settings.policy, 0, DEFAULT_ASSUMPTIONS, not settings.is_stored_policy)
    volume = VolumeId(draft.take_ids("volume", 1)[0])
    name, owner = staging_name(volume), choose_owner(views, live, None, owner_load(views))
    record = VolumeRecord(volume, name, kind, text, 1, owner, None, (), now, settings.target)
    if not settings.is_stored_policy:  # An archive does not record the origin of its policy.
        record = replace(record, policy_origin=origin_of_request(settings.policy, settings.target))
    draft.put(name_key(name), NameRecord(volume))
    draft.put(volume_key(volume), record)
    return volume


def _check_target(policy: str, target: int) -> None:
    """Reject a durability target that is out of range or combined with a storage policy."""
    if target:
        check_target(target)
    if target and policy:
        raise InvalidRequest(
            "Specify either a storage policy or a durability target, not both. The target determines the "
            "policy."
        )


def _put_policy(
    draft: TransactionBuilder,
    views: Views,
    policy: str,
    target: int,
    assumptions: Assumptions,
    prefer_zones: bool,
    target_class: str = "",
) -> str:
    """Add any missing group tables for the policy and its journal, and return the canonical policy text.

    A durability target is met with the disks of `target_class`.
    """
    if target:
        text = choose(topology_of(views), target, assumptions, target_class).text
    else:
        text = choose_policy(views, policy, prefer_zones=prefer_zones)
    for policy_text in dict.fromkeys((text, Policy.parse(text).journal_policy().text)):
        if views.policy(policy_text) is None:
            draft.put(policy_key(policy_text), build_table(views, policy_text))
    return text


def change_policy(
    views: Views,
    *,
    name: str,
    policy: str,
    request: RequestId,
    target: int = 0,
    assumptions: Assumptions = DEFAULT_ASSUMPTIONS,
    prefer_zones: bool = False,
    is_operator: bool = False,
) -> Transaction | None:
    """Build a transaction that changes a volume's policy or durability target from its next epoch on.

    Returns None if the volume already has both. A durability target keeps the volume in its disk class.
    Naming the current policy of a volume that could be raised records that it was chosen.
    """
    _check_target(policy, target)
    volume = _find_volume(views, name)
    if policy and Policy.parse(policy).text == volume.policy:
        prefer_zones = False  # stored text keeps its meaning: repeating it must not move data
    draft = TransactionBuilder(views)
    disk_class = Policy.parse(volume.policy).disk_class
    text = _put_policy(draft, views, policy, target, assumptions, prefer_zones, disk_class)
    origin = origin_of_request(policy, target)
    changes_origin = origin != volume.policy_origin and is_reduced_default(text)
    if (text, target) == (volume.policy, volume.target) and not changes_origin:
        return None
    check_move_protects_clones(views, volume, text)
    if not is_operator:
        check_policy_unlocked(draft, views, volume)
    volume = replace(volume, policy_origin=origin)
    draft.put(volume_key(volume.volume), replace(volume, policy=text, target=target, epoch=volume.epoch + 1))
    return draft.finish(request)


def delete_volume(
    views: Views, *, name: str, request: RequestId, expected: VolumeId = BY_NAME, overrides: int = NO_GUARD
) -> Transaction:
    """Build a transaction that deletes a volume and frees its name immediately.

    Volume IDs are never reused, so every node may delete the volume's fragments. If clones still need some of
    the chunks, the volume is retained as a deleted parent (`deleted_parents.py`).
    """
    volume = _find_volume(views, name, expected)
    draft = TransactionBuilder(views)
    draft.rely_on(name_key(name))
    draft.rely_on(counter_key("volume"))  # conflicts if a clone was created in the meantime
    if volume.volume in views.bases():
        retain_deleted_parent(draft, views, volume, overrides)
    else:
        # This does not compare the volume's record, because the owner may update the journal.
        drop_volume(draft, views, volume, overrides)
    return draft.finish(request)


def _find_volume(views: Views, name: str, expected: VolumeId = BY_NAME) -> VolumeRecord:
    """Return the named volume. Raise NotFound if it is missing or its ID is not the `expected` one."""
    volume = views.volume_by_name(name)
    if volume is None or is_deleted_parent(volume):
        raise NotFound(f"volume {name!r}", "volume", name)
    if expected not in (0, volume.volume):
        raise replaced("volume", name)
    return volume


# --- clones


def check_clone(views: Views, *, parent: VolumeId, name: str) -> None:
    """Raise an error if `name` is invalid or taken, or if the clone would be nested too deeply."""
    check_name(name)
    existing = views.volume_by_name(name)
    if existing is not None:
        raise AlreadyExists(f"{kind_words(existing.kind)} {name!r}", kind_words(existing.kind), name)
    check_not_archived(views, name)
    check_volume_count(views, name)
    record = views.clone(parent)
    if record is not None and len(record.bases) >= BASES_MAX:
        raise InvalidRequest(
            f"Clones of clones can be nested at most {BASES_MAX} levels deep. First make the source volume "
            "independent with `blockstore bucket flatten` or `blockstore block flatten`."
        )


def create_clone(
    views: Views,
    live: Collection[NodeId],
    *,
    parent: VolumeRecord,
    lineage: CloneLineage,
    snapshot: str,
    anchor: int,
    name: str,
    root: bytes,
    created: float,
    request: RequestId,
) -> Transaction:
    """Build a transaction that creates a clone starting at `root`, which the parent's owner wrote.

    The clone refers to the data that `anchor` retains. The transaction compares the parent's record, because
    a new owner would release the anchor. It also compares the parent's bases as of when the anchor was set.
    """
    check_clone(views, parent=parent.volume, name=name)
    draft = TransactionBuilder(views)
    draft.rely_on(archive_key(name))
    draft.rely_on(volume_key(parent.volume))
    draft.rely_on(clone_key(parent.volume), lineage.revision)
    volume = VolumeId(draft.take_ids("volume", 1)[0])
    owner = choose_owner(views, live, None, owner_load(views))
    draft.put(name_key(name), NameRecord(volume))
    record = VolumeRecord(
        volume, name, parent.kind, parent.policy, 1, owner, root, (), created, parent.target
    )
    draft.put(volume_key(volume), replace(record, policy_origin=parent.policy_origin))
    bases = (CloneBase(parent.volume, anchor), *lineage.bases)
    draft.put(clone_key(volume), CloneRecord(volume, parent.name, snapshot, bases))
    inherit_guard(draft, views, parent.volume, volume)
    return draft.finish(request)


def lineage_of(views: Views, volume: VolumeId) -> CloneLineage:
    """Return a volume's clone bases (empty if it is no clone) and its clone record's revision."""
    record = views.clone(volume)
    return CloneLineage(() if record is None else record.bases, views.modified(clone_key(volume)))


def flatten_volume(
    views: Views, *, name: str, request: RequestId, expected: VolumeId = BY_NAME, caller: Peer | None = None
) -> Transaction | None:
    """Build a transaction that requests a clone to be flattened. Return None if that is unnecessary."""
    volume = _find_volume(views, name, expected)
    if caller is not None and caller.is_scoped:  # Flattening would give it the data of a foreign source.
        require_volume(views, caller, volume.volume)
    record = views.clone(volume.volume)
    if record is None or record.flatten:
        return None
    draft = TransactionBuilder(views)
    draft.put(clone_key(volume.volume), replace(record, flatten=True))
    return draft.finish(request)


def end_clone(views: Views, *, volume: VolumeId, request: RequestId) -> Transaction | None:
    """Build a transaction with which a volume's owner records that flattening has finished.

    It conflicts if the owner has changed. Returns None if the volume is no longer a clone.
    """
    if views.clone(volume) is None:
        return None
    draft = TransactionBuilder(views)
    draft.rely_on(volume_key(volume))
    draft.rely_on(clone_key(volume))
    draft.delete(clone_key(volume))
    return draft.finish(request)


# --- nodes


def check_zone(zone: tuple[str, ...]) -> None:
    """Raise InvalidRequest if the zone has too many levels or an invalid name."""
    if len(zone) > ZONE_LEVELS_MAX or not all(_ZONE.fullmatch(level) for level in zone):
        raise InvalidRequest(
            f"A zone (failure domain) consists of up to {ZONE_LEVELS_MAX} names, such as room/rack/host. "
            "Names may contain letters, digits, '.', '_' and '-'."
        )


def check_machine(name: str) -> None:
    """Raise InvalidRequest if this is not a valid machine name."""
    if not _MACHINE.fullmatch(name):
        raise InvalidRequest(
            f"{name[:80]!r} is not a valid machine name. Use up to 253 letters, digits, '.', '_' and '-', "
            "and start with a letter or digit."
        )


def check_joining_level(views: Views, level: int) -> None:
    """Raise InvalidRequest if a new node could not read what the cluster may already have written."""
    if level < views.common_level():
        raise InvalidRequest(
            f"This node runs an older release (feature level {level}) than all members of the cluster "
            f"(level {views.common_level()}). Upgrade the node, then join again."
        )


def join_node(
    views: Views,
    *,
    listening: NodeEndpoints,
    zone: tuple[str, ...],
    fingerprint: str,
    disk_bytes: tuple[int, ...],
    request: RequestId,
    level: int = 0,
    machine: str = "",
    disk_class: str = "",
    replaced_nodes: Collection[NodeId] = (),
) -> Transaction:
    """Build a transaction that adds a node and its disks.

    The disks enter the placement groups later (`tables_due`). The node may take an address of
    `replaced_nodes`, which the caller removes in the same transaction.
    """
    _check_listening(listening)
    check_zone(zone)
    disk_class = normalize_class(disk_class)
    if machine:
        check_machine(machine)
    if not 0 < len(disk_bytes) <= DISKS_PER_NODE_MAX or min(disk_bytes) <= 0:
        raise InvalidRequest(
            f"A node needs 1 to {DISKS_PER_NODE_MAX} disks, each with a capacity above zero."
        )
    secure = views.cluster().security != "plain"
    if secure and not FINGERPRINT.fullmatch(fingerprint):
        raise InvalidRequest("This cluster uses TLS, so a new node needs a certificate.")
    for member in views.nodes():
        if secure and member.fingerprint == fingerprint:
            raise AlreadyExists(f"node with this certificate (node {member.node})")
        if member.host == listening.host and member.node not in replaced_nodes:
            for port in sorted({member.port, member.bus_port} & {listening.port, listening.bus_port}):
                raise AlreadyExists(f"node at {listening.host}:{port} (node {member.node})").with_remedy(
                    f"If that node is dead, pass `--replace {member.node}` to take its place."
                )
    draft = TransactionBuilder(views)
    oldest = min(views.nodes(), key=lambda member: member.level, default=None)
    if oldest is not None and oldest.level <= level < LEVEL:
        draft.rely_on(node_key(oldest.node))  # Its upgrade must not overtake `check_joining_level`.
    node = NodeId(draft.take_ids("node", 1)[0])
    record = _node_record(node, 0, listening, zone, fingerprint, "active", level)
    draft.put(node_key(node), replace(record, machine=machine))
    for number, capacity in zip(draft.take_ids("disk", len(disk_bytes)), disk_bytes, strict=True):
        draft.put(disk_key(DiskId(number)), DiskRecord(DiskId(number), node, capacity, disk_class=disk_class))
    return draft.finish(request)


def find_joined(views: Views, listening: NodeEndpoints, fingerprint: str) -> NodeRecord | None:
    """Return the node that an earlier `join_node` created for the same machine, if any."""
    if fingerprint:
        return views.node_by_fingerprint(fingerprint)
    at = (listening.host, listening.port)
    return next((node for node in views.nodes() if (node.host, node.port) == at), None)


def record_node_start(
    views: Views,
    *,
    node: NodeId,
    listening: NodeEndpoints,
    capacities: Mapping[DiskId, DiskSpace],
    request: RequestId,
    age: int = 0,
    put_back: Collection[DiskId] | None = None,
) -> Transaction:
    """Build a transaction that records a node's new incarnation and current addresses.

    The node keeps its volumes and later claims a new epoch for each. `age` is its durable generation.
    `put_back` lists its restored disks, or is None if it was started without disks.
    """
    _check_listening(listening)
    record = views.node(node)
    if record is None:
        raise NotFound(
            f"node {node} in this cluster. The node was removed, or it belongs to another cluster",
            "node",
            str(node),
        )
    draft = TransactionBuilder(views)
    draft.put(
        node_key(node),
        _node_record(
            node,
            record.incarnation + 1,
            listening,
            record.zone,
            record.fingerprint,
            record.state,
            LEVEL,
            max(age, record.age),
            record.machine,
        ),
    )
    for disk in changed_disks(views, node, capacities, put_back):
        draft.put(disk_key(disk.disk), disk)
    return draft.finish(request)


def update_level(
    views: Views, *, node: NodeId, request: RequestId, age: int = 0, machine: str = ""
) -> Transaction | None:
    """Build a transaction that updates the feature level, generation and machine in a node's record.

    `machine` applies only if the record has none. Returns None if the record is current or missing.
    """
    record = views.node(node)
    if record is None:
        return None
    updated = replace(record, level=LEVEL, age=max(age, record.age), machine=record.machine or machine)
    if updated == record:
        return None
    draft = TransactionBuilder(views)
    draft.put(node_key(node), updated)
    return draft.finish(request)


def change_machine(views: Views, *, node: NodeId, machine: str, request: RequestId) -> Transaction | None:
    """Build a transaction that names a node's machine. Return None if it already has that name."""
    record = views.node(node)
    if record is None:
        raise NotFound(f"node {node}", "node", str(node))
    check_machine(machine)
    if record.machine == machine:
        return None
    draft = TransactionBuilder(views)
    draft.put(node_key(node), replace(record, machine=machine))
    return draft.finish(request)


def _check_listening(listening: NodeEndpoints) -> None:
    """Raise InvalidRequest if a node's host, ports, socket path, host ID or key are malformed."""
    if not _HOST.fullmatch(listening.host):
        raise InvalidRequest(f"{listening.host!r} is not a valid host name or IP address.")
    if not (0 <= listening.port < 65536 and 0 <= listening.bus_port < 65536):
        raise InvalidRequest(
            f"The ports {listening.port} and {listening.bus_port} must both be between 0 and 65535."
        )
    if (
        len(listening.unix) > 107
        or len(listening.host_id) > 255
        or len(listening.curve_public) not in (0, 40)
    ):
        raise InvalidRequest(
            "Invalid request from a node: its Unix socket path, host ID or public key is malformed."
        )


def _node_record(
    node: NodeId,
    incarnation: int,
    listening: NodeEndpoints,
    zone: tuple[str, ...],
    fingerprint: str,
    state: str,
    level: int,
    age: int = 0,
    machine: str = "",
) -> NodeRecord:
    """Build a node's control plane record from its endpoints and attributes."""
    return NodeRecord(
        node, incarnation, listening.host, listening.port, listening.bus_port, listening.unix,
        listening.host_id, listening.curve_public, zone, fingerprint, state, level, age, machine,
        listening.is_encrypted,
    )  # fmt: skip
