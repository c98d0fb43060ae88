"""Formatting of machines for `cluster status` and `node may-stop`."""

from __future__ import annotations

from typing import Any

import blockstore
from blockstore.admin.machine_groups import MachineGroup, machine_groups
from blockstore.formatting import format_count, format_ranges, format_size
from blockstore_cli.output import format_table


def machine_report(machine: blockstore.MachineStatus) -> dict[str, Any]:
    """Convert a machine's status to a dictionary for JSON output."""
    return {
        "machine": machine.name,
        "nodes": list(machine.nodes),
        "may_stop": machine.may_stop,
        "why_not": machine.why_not_stop,
        "stops_only_writes": machine.stops_only_writes,
    }


def machines_report(status: blockstore.Status) -> dict[str, Any]:
    """Return the JSON fields of `cluster status` that describe machines."""
    margins = status.machine_margins
    return {
        "machines": [machine_report(machine) for machine in status.machines],
        "machine_margins": None
        if margins is None
        else {"without_loss": margins.without_loss, "without_outage": margins.without_outage},
    }


def format_machine_table(status: blockstore.Status) -> str:
    """Format one row per machine, or return "" if there is only one machine or each has one node."""
    return format_table(
        ("MACHINE", "STATE", "NODES", "ROLE", "ZONE", "DISKS", "USED", "CAPACITY"),
        [_machine_row(machine, status) for machine in machine_groups(status)],
        right="DISKS,USED,CAPACITY",
    )


def _machine_row(machine: MachineGroup, status: blockstore.Status) -> tuple[object, ...]:
    disks = [disk for node in machine.nodes for disk in node.disks]
    n_voters = sum(node.voter for node in machine.nodes)
    role = format_count(n_voters, "voter") if n_voters else "-"
    return (
        machine.name or "-",
        ", ".join((machine.describe_liveness(), *machine.describe_drains())),
        format_ranges(machine.ids),
        f"{role}, leader" if status.leader in machine.ids else role,
        ", ".join(machine.zones) or "-",
        len(disks),
        format_size(sum(used for _, _, used, _ in disks)),
        format_size(sum(capacity for _, capacity, _, _ in disks)),
    )
