"""Checks of the Debian package on two clusters.

The first cluster is installed by following the guide. The second starts from the package of the previous
release, and is upgraded. Each check starts with a healthy cluster and returns a summary. A failure skips the
remaining checks of that cluster.
"""

from __future__ import annotations

import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from tests.system.machines import installed_cluster, package_changes, previous_release, replacements
from tests.system.machines.cluster import MachineCluster
from tests.system.machines.machine import MachineCommandFailed, boot, create_network, cut_power
from tests.system.machines.report import FAILED, passed

Check = Callable[[MachineCluster], str]


def run_all_checks(supplies: Path, work: Path, group: str) -> None:
    create_network(work)
    installed = (
        bare_machines_boot,
        installed_cluster.install_guide_creates_a_cluster,
        installed_cluster.install_guide_starts_the_s3_gateway,
        installed_cluster.the_units_are_confined,
        installed_cluster.nodes_share_the_memory,
        installed_cluster.a_reboot_with_a_late_disk_goes_unnoticed,
        installed_cluster.one_command_stops_the_nodes_of_a_machine,
        installed_cluster.prometheus_finds_every_metric,
        installed_cluster.the_watchdog_restarts_a_frozen_node,
        package_changes.socket_buffers_are_only_raised,
        package_changes.processes_keep_their_build,
        package_changes.reinstalling_starts_the_enabled_units,
        package_changes.a_purge_keeps_the_data,
        replacements.the_guide_replaces_a_dead_disk,
        replacements.the_guide_replaces_a_dead_machine,
        a_power_cut_loses_nothing,
    )
    from_previous = (
        bare_machines_boot,
        previous_release.previous_package_creates_a_cluster,
        previous_release.a_machine_returns_to_the_previous_release,
        previous_release.an_upgrade_reaches_the_new_feature_level,
        previous_release.install_guide_adds_a_disk,
        a_power_cut_loses_nothing,
    )
    run_checks(MachineCluster(supplies, work / "installed", group), installed)
    run_checks(MachineCluster(supplies, work / "one-release-old", group), from_previous)


def run_checks(cluster: MachineCluster, checks: Sequence[Check]) -> None:
    print(f"== the cluster that is {cluster.folder.name}")
    for check in checks:
        began, name = time.monotonic(), check.__name__.replace("_", " ")
        try:
            passed(f"{name}: {check(cluster)}", began)
        except Exception:
            print(f"{FAILED}{name}\n{traceback.format_exc()}")
            for machine in cluster.machines:
                with suppress(MachineCommandFailed):
                    journal = machine.type("journalctl --lines=60 --unit='blockstore-*'")
                    print(f"== {machine.name}\n{journal}")
            break
    cut_power(cluster.machines)


def bare_machines_boot(cluster: MachineCluster) -> str:
    for machine in cluster.machines:
        machine.make(cluster.supplies / "root")
    boot(cluster.machines)
    return cluster.first.type(". /etc/os-release; echo $PRETTY_NAME")


def a_power_cut_loses_nothing(cluster: MachineCluster) -> str:
    with cluster.program.running():
        cluster.program.check_no_errors()
        cut_power(cluster.machines)  # interrupts a call, which may fail
        cluster.program.finish()
        began = time.monotonic()
        boot(cluster.machines[:1])  # a machine must not need the others to finish booting
        boot(cluster.machines[1:])
        cluster.wait_until_healthy()
    return f"whole after {time.monotonic() - began:.0f} s; {cluster.program.compare()}"
