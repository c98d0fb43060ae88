"""Checks of a cluster that starts with the previous release's package, with two nodes on each machine."""

from __future__ import annotations

import blockstore
from blockstore.codec.feature_level import LEVEL
from tests.system.machines.cluster import UNITS, MachineCluster
from tests.system.machines.installed_cluster import install_guide_creates_a_cluster
from tests.system.machines.report import wait_for
from tests.system.machines.upgraded_cluster import change_package, installed_version


def previous_package_creates_a_cluster(cluster: MachineCluster) -> str:
    install_guide_creates_a_cluster(cluster, "previous")
    return installed_version(cluster.first)


def a_machine_returns_to_the_previous_release(cluster: MachineCluster) -> str:
    machine, previous = cluster.machines[-1], installed_version(cluster.first)
    with cluster.program.running():
        change_package(cluster, machine, "new", "Upgrading", UNITS)
        cluster.wait_until_healthy()
        change_package(cluster, machine, "previous", "Downgrading", UNITS)
        cluster.wait_until_healthy()
    assert installed_version(machine) == previous
    return f"{cluster.program.check_no_errors()}; {cluster.program.compare()}"


def an_upgrade_reaches_the_new_feature_level(cluster: MachineCluster) -> str:
    previous = installed_version(cluster.first)
    with cluster.program.running():
        leader = cluster.leader()
        for machine in sorted(cluster.machines, key=lambda machine: machine is leader):
            change_package(cluster, machine, "new", "Upgrading", UNITS)
            assert installed_version(machine) != previous
            cluster.wait_until_healthy()
        with cluster.connect() as store:
            wait_for(
                "the cluster has the new feature level",
                lambda: store.status().level == LEVEL,
                (blockstore.BlockStoreError,),
            )
    return f"to {installed_version(cluster.first)}; {cluster.program.check_no_errors()}"
