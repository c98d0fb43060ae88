"""Checks of a cluster that starts with the flat package of release 0.2.0, with one node on each machine."""

from __future__ import annotations

from collections.abc import Sequence

import blockstore
from tests.system.machines import gateways, install_guide
from tests.system.machines.cluster import (
    PACKAGE,
    STORE,
    MachineCluster,
    outdated_processes,
    unit_property,
    wait_until_serving,
)
from tests.system.machines.machine import NspawnMachine
from tests.system.machines.report import wait_for

UNIT = "blockstore-node"
INSTALL = f"apt install ./{PACKAGE}_*.deb"


def flat_package_creates_a_cluster(cluster: MachineCluster) -> str:
    """Type the commands of that release's install page."""
    cluster.distribute_package("flat")
    # An edited conffile must not make dpkg ask, and this address must not reach a node that is added later.
    settings = f"echo OPTIONS=--metrics 0.0.0.0:7442 >/etc/default/{UNIT}"
    cluster.on_all(lambda machine: machine.type(f"{INSTALL}; {settings}"))
    addresses = "--listen 0.0.0.0:7440 --advertise $HOSTNAME:7440"
    enable = f"systemctl enable --now {UNIT}"
    cluster.type(
        cluster.first,
        [
            f"blockstore cluster init /var/lib/blockstore {addresses} --credentials-out admin.pem",
            enable,
            f"export BLOCKSTORE={STORE} BLOCKSTORE_CREDENTIALS=~/admin.pem",
        ],
    )
    for machine in cluster.machines[1:]:
        cluster.type(cluster.first, [f"blockstore credential create {machine.name} --role join"])
        join = "blockstore cluster join /var/lib/blockstore --store tcp://node-1:7440"
        cluster.type(
            machine, ["scp node-1:$HOSTNAME.pem .", f"{join} --credentials $HOSTNAME.pem {addresses}", enable]
        )
    cluster.n_nodes = len(cluster.machines)
    cluster.wait_until_healthy()
    return installed_version(cluster.first)


def a_machine_can_be_downgraded(cluster: MachineCluster) -> str:
    machine, previous = cluster.machines[-1], installed_version(cluster.first)
    with cluster.program.running():
        change_package(cluster, machine, "new", "Upgrading")
        cluster.program.go_on()
        change_package(cluster, machine, "flat", "Downgrading")
        cluster.wait_until_healthy()
    assert installed_version(machine) == previous
    return f"{cluster.program.check_no_errors()}; {cluster.program.compare()}"


def a_unit_that_the_old_package_disabled_is_reported(cluster: MachineCluster) -> str:
    """The old `prerm` leaves the same state as an operator who disabled the unit."""
    machine = cluster.machines[-1]
    cluster.distribute_package("new")
    machine.type(f"apt remove {PACKAGE}")
    output = machine.type(INSTALL)
    assert unit_property(machine, UNIT, "UnitFileState") == "disabled"
    assert unit_property(machine, UNIT, "ActiveState") == "inactive"
    (command,) = (line.rpartition(": ")[2] for line in output.splitlines() if "systemctl enable" in line)
    machine.type(command)
    wait_until_serving(machine, UNIT)
    cluster.wait_until_healthy()
    return command


def an_upgrade_goes_unnoticed(cluster: MachineCluster) -> str:
    """The first machine also runs a mount and an NBD gateway, which must keep their files and clients."""
    first, previous = cluster.first, installed_version(cluster.first)
    gateways.set_up(cluster)
    first.type(f"grep ' opt/' /var/lib/dpkg/info/{PACKAGE}.md5sums >old.md5sums")
    with cluster.program.running(), gateways.open_clients(cluster) as clients:
        clients.write()
        leader = cluster.leader()
        for machine in sorted(cluster.machines[:-1], key=lambda machine: machine is leader):
            change_package(cluster, machine, "new", "Upgrading")
            assert unit_property(machine, UNIT, "UnitFileState") == "enabled"
            cluster.wait_until_healthy()
            clients.write()
        with cluster.connect() as store:
            wait_for(
                "the cluster accepts what only the new release knows",
                lambda: store.set_machine(1, first.name) or True,
                (blockstore.BlockStoreError,),
            )
        clients.write()
    clients.compare(cluster)
    assert installed_version(first) != previous
    first.type("cd /; md5sum --check --quiet /root/old.md5sums")
    assert outdated_processes(first) == ["mount", "nbd"]
    first.type(f"systemctl restart blockstore-nbd; umount {gateways.MOUNT_POINT}")
    wait_for("the mount process has exited", lambda: not outdated_processes(first))
    first.type(f"dpkg-reconfigure {PACKAGE}")
    assert first.type("ls /opt/blockstore").split() == ["builds", "current", "packaged"]
    return f"to {installed_version(first)}; {cluster.program.check_no_errors()}"


def install_guide_adds_a_disk_beside_the_old_node(cluster: MachineCluster) -> str:
    ((_, commands),) = install_guide.blocks("Adding a disk")
    cluster.type(cluster.first, commands)
    cluster.n_nodes += 1
    status = cluster.wait_until_healthy()
    assert [node.address for node in status.nodes if node.machine == "node-1"] == [
        "tcp://node-1:7440",
        "tcp://node-1:7450",
    ]
    return "node-1 has two nodes"


def change_package(
    cluster: MachineCluster,
    machine: NspawnMachine,
    package: str,
    heading: str,
    units: Sequence[str] = (UNIT,),
) -> None:
    """Follow a section of the guide, and check that only its `systemctl` command restarts the nodes."""
    cluster.distribute_package(package)
    ((_, (installing, *restarting)),) = install_guide.blocks(heading)
    daemons = {unit: unit_property(machine, unit, "MainPID") for unit in units}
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
