"""Checks of a cluster that starts with the previous release's package, with two nodes on each machine."""

from __future__ import annotations

import blockstore
from blockstore.codec.feature_level import LEVEL
from tests.system.machines import gateways, install_guide
from tests.system.machines.cluster import (
    PACKAGE,
    UNITS,
    MachineCluster,
    outdated_processes,
    unit_property,
    wait_until_serving,
)
from tests.system.machines.installed_cluster import install_guide_creates_a_cluster
from tests.system.machines.machine import NspawnMachine
from tests.system.machines.report import wait_for


def previous_package_creates_a_cluster(cluster: MachineCluster) -> str:
    install_guide_creates_a_cluster(cluster, "previous")
    return installed_version(cluster.first)


def a_machine_returns_to_the_previous_release(cluster: MachineCluster) -> str:
    machine, previous = cluster.machines[-1], installed_version(cluster.first)
    with cluster.program.running():
        change_package(cluster, machine, "new", "Upgrading")
        cluster.wait_until_healthy()
        change_package(cluster, machine, "previous", "Downgrading")
        cluster.wait_until_healthy()
    assert installed_version(machine) == previous
    return f"{cluster.program.check_no_errors()}; {cluster.program.compare()}"


def an_upgrade_reaches_the_new_feature_level(cluster: MachineCluster) -> str:
    """The first machine also runs a mount and an NBD gateway, which must keep their files and clients."""
    first, previous = cluster.first, installed_version(cluster.first)
    gateways.set_up(cluster)
    with cluster.program.running(), gateways.open_clients(cluster) as clients:
        clients.write()
        leader = cluster.leader()
        for machine in sorted(cluster.machines, key=lambda machine: machine is leader):
            change_package(cluster, machine, "new", "Upgrading")
            assert installed_version(machine) != previous
            assert {unit_property(machine, unit, "UnitFileState") for unit in UNITS} == {"enabled"}
            cluster.wait_until_healthy()
            clients.write()
        with cluster.connect() as store:
            wait_for(
                "the cluster has the new feature level",
                lambda: store.status().level == LEVEL,
                (blockstore.BlockStoreError,),
            )
        clients.write()
    clients.compare(cluster)
    assert outdated_processes(first) == ["mount", "nbd"]
    first.type(f"systemctl restart blockstore-nbd; umount {gateways.MOUNT_POINT}")
    wait_for("the mount process has exited", lambda: not outdated_processes(first))
    return f"to {installed_version(first)}; {cluster.program.check_no_errors()}"


def install_guide_adds_a_disk(cluster: MachineCluster) -> str:
    ((_, commands),) = install_guide.blocks("Adding a disk")
    cluster.type(cluster.first, commands)
    cluster.n_nodes += 1
    status = cluster.wait_until_healthy()
    addresses = [node.address for node in status.nodes if node.machine == "node-1"]
    assert addresses == [f"tcp://node-1:{port}" for port in (7440, 7450, 7460)]
    return "node-1 has three nodes"


def change_package(cluster: MachineCluster, machine: NspawnMachine, package: str, heading: str) -> None:
    """Follow a section of the guide, and check that only its `systemctl` command restarts the nodes."""
    cluster.distribute_package(package)
    ((_, (installing, *restarting)),) = install_guide.blocks(heading)
    daemons = {unit: unit_property(machine, unit, "MainPID") for unit in UNITS}
    machine.type(installing)
    cluster.program.go_on()
    for unit, daemon in daemons.items():
        assert unit_property(machine, unit, "MainPID") == daemon, "Installing restarted the node."
    cluster.type(machine, restarting)
    for unit, daemon in daemons.items():
        assert unit_property(machine, unit, "MainPID") != daemon
        wait_until_serving(machine, unit)


def installed_version(machine: NspawnMachine) -> str:
    return machine.type(f"dpkg-query --show --showformat='${{Version}}' {PACKAGE}")
