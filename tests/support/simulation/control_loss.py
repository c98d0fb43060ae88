"""Loss of the control plane quorum, and offline recovery with the code of `blockstore cluster recover`."""

from __future__ import annotations

import random
from collections.abc import Sequence

from blockstore.codec.files.control_record import NodeRecord
from blockstore.codec.files.recovery_report import NodeRecoveryReport
from blockstore.control.bootstrap import recover_cluster
from blockstore.control.recovery import RecoveryResult, recover
from blockstore.daemon.setup.node_directory import CONTROL
from blockstore.daemon.setup.recover import survey_node
from tests.support.simulation.cluster import SimNode
from tests.support.simulator.disk import SimDisk


def lose_control(nodes: Sequence[SimNode]) -> None:
    for sim_node in nodes:
        empty_disk(sim_node.machine.disk(CONTROL))


def empty_disk(disk: SimDisk) -> None:
    """Delete all files on a disk of a stopped machine."""
    disk.power_on()
    for folder in ("", "raft", "fragments"):
        for name in disk.names(folder):
            disk.remove(f"{folder}/{name}" if folder else name)


def recover_control(nodes: Sequence[SimNode], n_here: int, rng: random.Random) -> RecoveryResult:
    """Rebuild the control plane with the first of `nodes` as its first voter.

    Nodes after the first `n_here` keep their state, unless recovery objects because they form a majority.
    Raises AssertionError if objections remain.
    """
    recovered = _recover(nodes, n_here)
    if recovered.objections and n_here < len(nodes):
        lose_control(nodes[n_here:])
        recovered = _recover(nodes, len(nodes))
    assert not recovered.objections, recovered.objections
    lose_control(nodes[:n_here])  # The real command moves the remaining state aside.
    recover_cluster(nodes[0].machine.disk(CONTROL), recovered.snapshot, rng)
    return recovered


def force_recovery(sim_node: SimNode, rng: random.Random) -> None:
    """Rebuild the control plane from one node's disks, like `cluster recover --yes`."""
    recovered = _recover([sim_node], 1)
    assert not any(objection.is_final for objection in recovered.objections)
    lose_control([sim_node])
    recover_cluster(sim_node.machine.disk(CONTROL), recovered.snapshot, rng)


def _recover(nodes: Sequence[SimNode], n_here: int) -> RecoveryResult:
    found_nodes = list[NodeRecoveryReport]()
    for one in nodes:
        facts, disks = one.node_file, list[SimDisk]()
        for location in facts.disks:
            disks.append(one.machine.disk(location.directory))
            disks[-1].power_on()
        at = (facts.host, facts.port, facts.bus_port)
        record = NodeRecord(facts.node, 0, *at, "", "", b"", facts.zone, "", machine=one.machine_name)
        found_nodes.append(survey_node(facts.cluster, record, disks, one.machine.disk(CONTROL)))
    return recover(found_nodes, [one.node_file.node for one in nodes[:n_here]])
