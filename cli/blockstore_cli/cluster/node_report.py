"""Formatting of nodes and their disks for `cluster status`, `node list` and `node show`."""

from __future__ import annotations

from typing import Any

import blockstore
from blockstore.admin.machine_groups import machine_groups
from blockstore.admin.usable_space import find_disk_class
from blockstore.formatting import format_size
from blockstore_cli.output import format_table


def describe_liveness(node: blockstore.NodeStatus, status: blockstore.Status) -> str:
    """Return "live", "offline", or "evicted" for a node that runs but cannot serve."""
    if any((fact.code, fact.subject) == ("node-evicted", str(node.node)) for fact in status.facts):
        return "evicted"
    return "live" if node.live else "offline"


def node_status_report(node: blockstore.NodeStatus, status: blockstore.Status) -> dict[str, Any]:
    """Convert a node's status, disks and owned volumes to a dictionary for JSON output."""
    return {
        "id": node.node,
        "live": node.live,
        "evicted": describe_liveness(node, status) == "evicted",
        "state": node.state,
        "may_stop": node.may_stop,
        "leader": node.node == status.leader,
        "voter": node.voter,
        "incarnation": node.incarnation,
        "address": node.address,
        "zone": list(node.zone),
        "machine": node.machine,
        "disks": [
            {"id": disk, "capacity_bytes": capacity, "used_bytes": used, "state": state}
            | ({"class": find_disk_class(node, disk)} if status.classes else {})
            for disk, capacity, used, state in node.disks
        ],
        "owns": [volume.name for volume in status.volumes if volume.owner == node.node],
    }


def node_info_report(vitals: blockstore.NodeVitals | None) -> dict[str, Any]:
    """Return the JSON fields that a node reports about itself, with empty values if it did not respond."""
    if vitals is None:
        return {"release": "", "metrics": "", "data_bytes": {}}
    node_info = vitals.told
    return {
        "release": node_info.release,
        "metrics": node_info.metrics,
        "data_bytes": dict(node_info.data_bytes),
    }


def format_node_table(status: blockstore.Status) -> str:
    """Format one row per node, with its machine if machines group the nodes."""
    has_machines = bool(machine_groups(status))
    rows = [
        (
            node.node,
            describe_liveness(node, status) + ("" if node.state == "active" else f", {node.state}"),
            "leader" if node.node == status.leader else "voter" if node.voter else "learner",
            node.address,
            *([node.machine or "-"] if has_machines else []),
            "/".join(node.zone) or "-",
            len(node.disks),
            format_size(sum(used for _, _, used, _ in node.disks)),
            format_size(sum(capacity for _, capacity, _, _ in node.disks)),
        )
        for node in status.nodes
    ]
    return format_table(
        (
            "NODE",
            "STATE",
            "ROLE",
            "ADDRESS",
            *(["MACHINE"] if has_machines else []),
            "ZONE",
            "DISKS",
            "USED",
            "CAPACITY",
        ),
        rows,
        right="NODE,DISKS,USED,CAPACITY",
    )
