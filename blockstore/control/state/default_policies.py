"""Decisions about volumes whose storage policy is the default of a smaller cluster.

A policy is raised only if the volume's record says that it is a default. A raise adds replicas, or spreads
them over nodes instead of disks, and never reduces either. A store with one node raises nothing, because a
disk is usually added for its capacity. This module performs no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from blockstore import config
from blockstore.codec.files.control_record import (
    DELETED,
    POLICY_CHOSEN,
    POLICY_DEFAULT,
    Transaction,
    VolumeRecord,
)
from blockstore.control.state.group_table import (
    REPLICAS_BY_DEFAULT,
    build_table,
    choose_policy,
    n_domains,
    topology_of,
)
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import Views, clone_key, policy_key, volume_key
from blockstore.ids import DiskId, RequestId, VolumeId
from blockstore.placement.fit import count_fitting_bytes
from blockstore.placement.policy import Policy

OPEN_CHUNKS = 2
"""A small disk keeps space for this many chunks, which is more than the usual share of free space."""


class PolicyRaise(msgspec.Struct, frozen=True):
    """The new policy for the volumes that have the policy `old` by default."""

    old: str
    new: str
    flattens_clones: bool
    """Whether there is also space to flatten the clones. Shared data gains replicas only that way."""


def origin_of_request(policy: str, target: int) -> int:
    """Return the origin to record for a request with this policy and durability target."""
    return POLICY_CHOSEN if policy or target else POLICY_DEFAULT


def is_reduced_default(text: str) -> bool:
    """Return True if this policy is the default of some store with fewer than three nodes."""
    policy = Policy.parse(text)
    n_max = {"disk": REPLICAS_BY_DEFAULT, "node": REPLICAS_BY_DEFAULT - 1}.get(policy.domain, 0)
    return policy.is_replicated and not policy.disk_class and policy.n <= n_max


def list_safer_policies(views: Views, text: str) -> list[Policy]:
    """Return the policies to which a default may be raised with the current members, the safest first."""
    if not is_reduced_default(text) or n_domains(topology_of(views).of_class(""), "node") < 2:
        return []
    old, default = Policy.parse(text), Policy.parse(choose_policy(views, ""))
    over_nodes = (Policy(1, m) for m in range(default.m, 0, -1))
    n_min = old.n if old.domain == "disk" else old.n + 1
    return [policy for policy in dict.fromkeys((default, *over_nodes)) if policy.n >= n_min]


def find_below_default(views: Views, origin: int) -> list[VolumeRecord]:
    """Return the volumes whose policy has this origin and is less safe than the current default."""
    texts = {text for text in views.policies_in_use() if list_safer_policies(views, text)}
    volumes = views.volumes() if texts else ()
    return [volume for volume in volumes if volume.policy in texts and has_origin(volume, origin)]


def has_origin(volume: VolumeRecord, origin: int) -> bool:
    """Return True for a volume in use whose policy has this origin and follows no durability target."""
    return volume.policy_origin == origin and not volume.target and volume.kind != DELETED


def plan_raises(views: Views, live: Mapping[DiskId, int], avoided: Collection[DiskId]) -> list[PolicyRaise]:
    """Return the raises that the running nodes can write and have space for.

    `live` has the live bytes on the disks of running nodes, and `avoided` lists the disks that should get no
    new data. Nothing is raised while a disk that may hold data has not reported.
    """
    started = {node.node for node in views.nodes() if node.incarnation}
    if any(disk.disk not in live for disk in views.disks() if disk.node in started and disk.state != "lost"):
        return []
    volumes = find_below_default(views, POLICY_DEFAULT)
    clones = [clone for volume in volumes if (clone := views.clone(volume.volume)) is not None]
    n_flattening = sum(clone.flatten for clone in clones)
    raises = list[PolicyRaise]()
    for text in sorted({volume.policy for volume in volumes}):
        n_bytes = _estimate_data_bytes(views, Policy.parse(text), live)
        for policy in list_safer_policies(views, text):
            space = _space_by_domain(views, policy, live, avoided)
            if _fits(space, policy, n_bytes * (1 + n_flattening)):
                raises.append(
                    PolicyRaise(text, policy.text, _fits(space, policy, n_bytes * (1 + len(clones))))
                )
                break
    return raises


def raise_default_policy(
    views: Views, volume: VolumeId, step: PolicyRaise, request: RequestId
) -> Transaction | None:
    """Build the transaction that applies a raise to a volume. Return None if it no longer applies."""
    record, clone = views.volume(volume), views.clone(volume)
    if record is None or record.policy != step.old or not has_origin(record, POLICY_DEFAULT):
        return None
    draft = TransactionBuilder(views)
    if views.policy(step.new) is None:
        draft.put(policy_key(step.new), build_table(views, step.new))
    draft.put(volume_key(volume), replace(record, policy=step.new, epoch=record.epoch + 1))
    if clone is not None and step.flattens_clones:
        draft.put(clone_key(volume), replace(clone, flatten=True))
    return draft.finish(request)


def _estimate_data_bytes(views: Views, old: Policy, live: Mapping[DiskId, int]) -> int:
    """Return the size of one replica if all stored data had the policy `old`.

    The control plane does not know the sizes of volumes. The fullest failure domain is a second bound, which
    applies while the data of an earlier raise is still being converted.
    """
    by_domain = Counter[object]()
    for disk in topology_of(views).of_class("").disks:
        by_domain[disk.unit(old.domain)] += live.get(disk.disk, 0)
    return max(1, by_domain.total() // old.n, *by_domain.values())


def _space_by_domain(
    views: Views, policy: Policy, live: Mapping[DiskId, int], avoided: Collection[DiskId]
) -> list[int]:
    """Return how many bytes the writable disks of each failure domain hold when they are nearly full."""
    space = Counter[object]()
    for disk in topology_of(views).of_class("").disks:
        if disk.takes_data and disk.disk in live and disk.disk not in avoided:
            nearly_full = count_fitting_bytes(disk.capacity, 0, config.DISK_NEARLY_FULL)
            bytes_max = min(nearly_full, disk.capacity - OPEN_CHUNKS * config.CHUNK_BYTES_MAX)
            space[disk.unit(policy.domain)] += bytes_max if live[disk.disk] < bytes_max else 0
    return list(space.values())


def _fits(space: Collection[int], policy: Policy, n_bytes: int) -> bool:
    """Return True if all replicas of `n_bytes` fit, given that a failure domain holds at most one."""
    return sum(min(available, n_bytes) for available in space) >= policy.n * n_bytes
