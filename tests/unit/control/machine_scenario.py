"""A control plane state with named machines, and the status that its leader would report."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from blockstore.codec.messages import MachineStatus
from blockstore.control.health.assessment import why_not_stop
from blockstore.control.health.machine_stop import machine_statuses
from blockstore.control.health.observation import ClusterObservation
from blockstore.control.state.transaction_builder import TransactionBuilder
from blockstore.control.state.views import node_key
from tests.unit.control.cluster_state import ControlStateHarness


def name_machines(cluster: ControlStateHarness, layout: Sequence[str], hosts: Sequence[str] = "") -> None:
    """Put node i on the machine `layout[i - 1]`, where "-" means unnamed. `hosts` gives the host IDs."""
    draft = TransactionBuilder(cluster.views)
    for index, node in enumerate(cluster.views.nodes()):
        host_id = hosts[index] if hosts else ""
        draft.put(node_key(node.node), replace(node, machine=layout[index].strip("-"), host_id=host_id))
    cluster.apply(draft.finish(cluster.requests.next()))


def cluster_on(layout: Sequence[str], zones: tuple[tuple[str, ...], ...] = ()) -> ControlStateHarness:
    """Return a cluster with one node for each entry of `layout`. Node i has disk i."""
    cluster = ControlStateHarness(len(layout), zones=zones)
    name_machines(cluster, layout)
    return cluster


def verdicts(cluster: ControlStateHarness, seen: ClusterObservation) -> dict[str, MachineStatus]:
    """Return the status of each named machine."""
    views, safety = cluster.views, seen.safety(cluster.views)
    reasons = {node: why_not_stop(views, seen, safety, node) for node in cluster.nodes}
    return {machine.name: machine for machine in machine_statuses(views, seen, safety, reasons)}
