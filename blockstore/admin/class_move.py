"""Checks and explanations for moving a volume to another disk class."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from blockstore.admin.usable_space import find_disk_class
from blockstore.codec.messages import Status, VolumeView
from blockstore.errors import NoSpace
from blockstore.formatting import format_size
from blockstore.placement.class_needs import add_disk_command, class_name
from blockstore.placement.fit import count_fitting_bytes, find_live_bytes
from blockstore.placement.policy import Policy

_DISK_CODES = ("disk-missing", "disk-suspect", "disk-full")


def check_move_fits(status: Status, view: VolumeView, stats: Mapping[str, Any], policy_text: str) -> None:
    """Raise NoSpace if the volume certainly does not fit into the class of the new policy.

    The estimate is a lower bound: it omits data that may stay behind or may already be in that class.
    """
    old, new = Policy.parse(view.policy), Policy.parse(policy_text)
    target = next((entry for entry in status.classes if entry.name == class_name(new.disk_class)), None)
    if target is None:
        return
    live = find_live_bytes(status)
    members = [
        (capacity, live[disk])
        for node in status.nodes
        for disk, capacity, _, _ in node.disks
        if find_disk_class(node, disk) == target.name
    ]
    n_bytes = int(stats["live_bytes"]) - int(stats.get("overridden_bytes", 0))
    if (old.k, old.m) != (new.k, new.m):
        n_bytes -= int(stats.get("shared_with_clones_bytes", 0))
    needed_bytes = n_bytes * new.n // new.k
    if stats["bytes_of_former_policy"] or stats.get("kept_for_clones_chunks") or not new.disk_class:
        needed_bytes -= min(
            sum(live_bytes for _, live_bytes in members),
            int(stats["disk_bytes"]) + int(stats.get("open_disk_bytes", 0)),
        )
    free_bytes = sum(count_fitting_bytes(capacity, live_bytes) for capacity, live_bytes in members)
    if needed_bytes > free_bytes:
        error = NoSpace(
            f"the disks of class {target.name} for {view.name}: it needs at least "
            f"{format_size(needed_bytes)} including redundancy, but only {format_size(free_bytes)} is free"
        )
        error.next_step = (
            f"The policy was not changed. Delete data, run `{add_disk_command(new.disk_class)}`, or choose a "
            "policy that needs less space."
        )
        raise error


def list_stall_causes(status: Status, view: VolumeView) -> list[str]:
    """Return the problems that can block the volume's conversion, each with its advice."""
    disk_class = Policy.parse(view.policy).disk_class
    name = class_name(disk_class)
    members = [
        (node.node, disk[0])
        for node in status.nodes
        for disk in node.disks
        if find_disk_class(node, disk[0]) == name
    ]
    relevant = {(code, str(disk)) for _, disk in members for code in _DISK_CODES}
    relevant.update(("node-down", str(node)) for node, _ in members)
    causes = [
        f"{fact.what} {fact.advice}"
        for fact in status.facts
        if (fact.code, fact.subject) in relevant or fact.code == "machine-down"
    ]
    if not causes and any(repair.stuck for repair in status.repairs if repair.volume == view.volume):
        causes.append(
            f"No disk of class {name} with free space is available in a separate failure domain. Add one "
            f"with `{add_disk_command(disk_class)}`."
        )
    return causes
