"""Checks of a cluster that is installed by following the guide, with two nodes on each machine."""

from __future__ import annotations

import re
import time
from collections import Counter
from contextlib import closing
from functools import partial
from http.client import HTTPConnection

from blockstore.daemon.default_memory import MACHINE_SHARE
from blockstore.runtime.machine.memory import memory_bytes
from blockstore.volume.memory.shares import BUDGET_BYTES_MIN
from tests.system.machines import install_guide, prometheus
from tests.system.machines.cluster import UNITS, MachineCluster, unit_property, wait_until_serving
from tests.system.machines.machine import NUMBERS, MachineCommandFailed, NspawnMachine
from tests.system.machines.report import TIMEOUT_SECONDS, wait_for

COMMANDS_MAX = {1: 9, 2: 4, 3: 4}
EXPOSURE_MAX = 2.0
WATCHDOG_SECONDS = 5
ALL_NODES = "'blockstore-node*'"


def install_guide_creates_a_cluster(cluster: MachineCluster, package: str = "new") -> str:
    cluster.distribute_package(package)
    cluster.n_nodes = len(NUMBERS) * len(UNITS)
    n_typed = Counter[int]()
    for numbers, commands in install_guide.blocks("Three machines"):
        for number in numbers:
            type_commands = partial(cluster.type, cluster.machines[number - 1], commands)
            if commands == ["blockstore cluster status"]:  # it fails while nodes join or voters change
                cluster.wait_until_healthy()
                wait_for("the status is good", lambda run=type_commands: not run(), (MachineCommandFailed,))
            else:
                type_commands()
            n_typed[number] += len(commands)
    assert all(n_typed[number] <= COMMANDS_MAX[number] for number in NUMBERS), n_typed
    status = cluster.wait_until_healthy()
    machines = [machine.name for machine in cluster.machines]
    assert sorted(node.machine for node in status.nodes) == sorted(machines * len(UNITS))
    assert sorted(node.machine for node in status.nodes if node.voter) == machines
    for _, commands in install_guide.blocks("Services, logs and settings"):
        cluster.type(cluster.first, commands)
    return ", ".join(f"{n_typed[number]} commands on node-{number}" for number in NUMBERS)


def install_guide_starts_the_s3_gateway(cluster: MachineCluster) -> str:
    machine, content = cluster.first, b"served" * 100_000
    with cluster.connect() as store:
        store.create_bucket("site").put("page", content)
    ((_, commands),) = install_guide.blocks("Gateways")
    cluster.type(machine, commands)
    machine.type(
        "echo S3_OPTIONS=--listen 0.0.0.0:9000 --plain --public site >>/etc/blockstore/s3.env\n"
        "systemctl restart blockstore-s3"
    )
    assert fetch(machine, 9000, "/site/page") == content
    return "it serves an object"


def the_units_are_confined(cluster: MachineCluster) -> str:
    machine, exposures = cluster.first, []
    for unit in ("blockstore-node", UNITS[0], "blockstore-s3"):
        rating = machine.type(f"systemd-analyze security {unit}")
        exposures.append(float(re.search(r"Overall exposure level for \S+ ([\d.]+)", rating)[1]))
        assert exposures[-1] <= EXPOSURE_MAX, rating
    for unit, user in ((UNITS[0], "blockstore"), ("blockstore-s3", "blockstore-s3")):
        assert machine.type(f"stat -c %U /proc/{unit_property(machine, unit, 'MainPID')}") == user
    for unit in ("blockstore-node", "blockstore-nbd", "blockstore-s3"):
        assert unit_property(cluster.machines[1], unit, "UnitFileState") == "disabled"
    return f"exposures {exposures}"


def nodes_share_the_memory(cluster: MachineCluster) -> str:
    """The total is read on the machine, which may see other cgroup limits than this process."""
    machine = cluster.machines[1]
    program = f"from {memory_bytes.__module__} import memory_bytes; print(memory_bytes())"
    total_bytes = int(machine.type(f"/opt/blockstore/current/bin/python -c '{program}'"))
    share_bytes = max(BUDGET_BYTES_MIN, total_bytes // len(UNITS) // MACHINE_SHARE)
    for port in (7442, 7452):
        wait_for("the node has its share", lambda port=port: fetch_budget_bytes(machine, port) <= share_bytes)
    return f"{share_bytes >> 20} MiB each"


def a_reboot_with_a_late_disk_goes_unnoticed(cluster: MachineCluster) -> str:
    punctual, late = UNITS
    with cluster.program.running():
        leader = cluster.leader()
        leader.type("sed -i.working '/disk2/s/none bind/ext4 defaults/' /etc/fstab")  # the mount fails
        leader.reboot()
        wait_until_serving(leader, punctual)
        wait_for("the node has failed", lambda: unit_property(leader, late, "ExecMainStatus") == "66")
        assert leader.type("ls -A /mnt/disk2") == ""
        leader.type("mv /etc/fstab.working /etc/fstab; systemctl daemon-reload; mount /mnt/disk2")
        wait_until_serving(leader, late)
        cluster.wait_until_healthy()
    return f"{leader.name}, the leader; {cluster.program.check_no_errors()}"


def one_command_stops_the_nodes_of_a_machine(cluster: MachineCluster) -> str:
    """The nodes start again with a setting for both, which one of them overrides."""
    with cluster.program.running():
        machine, began = cluster.leader(), time.monotonic()
        machine.type(f"systemctl stop {ALL_NODES}")
        seconds = time.monotonic() - began
        for unit in UNITS:
            assert unit_property(machine, unit, "ActiveState") == "inactive"
            assert unit_property(machine, unit, "Result") == "success"
        machine.type(
            "echo OPTIONS=--memory 1G >/etc/default/blockstore-nodes\n"
            f"echo OPTIONS=--memory 512M >/etc/default/{UNITS[1]}\n"
            f"systemctl start --all {ALL_NODES}; rm /etc/default/{UNITS[1]}"
        )
        for unit in UNITS:
            wait_until_serving(machine, unit)
        assert [fetch_budget_bytes(machine, port) for port in (7442, 7452)] == [1 << 30, 512 << 20]
        cluster.wait_until_healthy()
    return f"in {seconds:.1f} s; {cluster.program.check_no_errors()}"


def prometheus_finds_every_metric(cluster: MachineCluster) -> str:
    with prometheus.running(cluster.supplies / "prometheus", cluster.folder / "prometheus"):
        wait_for("all nodes are scraped", lambda: len(prometheus.query("up == 1")) == cluster.n_nodes)
        alerts, panels = [alert["query"] for alert in prometheus.alerts()], prometheus.panel_queries()
        installed = cluster.machines[0].type(f"cat /usr/share/blockstore/{prometheus.RULES.name}")
        assert len(alerts) == installed.count("- alert:") > 0
        metrics = {
            metric for expression in (*alerts, *panels) for metric in prometheus.METRIC.findall(expression)
        }
        with cluster.connect() as store:  # Only a volume with a quota exports the quota metrics.
            store.bucket("site").set_quota(bytes=1 << 40, objects=1_000_000)
        last = cluster.machines[-1]
        last.type(f"systemctl stop {UNITS[1]}")  # a healthy cluster exports no `blockstore_health_fact`
        for expression in (*sorted(metrics), *panels):
            wait_for(
                f"Prometheus finds {expression}", lambda expression=expression: prometheus.query(expression)
            )
        for alert in ("BlockstoreNotScraped", "BlockstoreDegraded"):
            wait_for(
                f"{alert} is pending",
                lambda expression=alert: prometheus.query(f'ALERTS{{alertname="{expression}"}}'),
            )
    last.type(f"systemctl start {UNITS[1]}")
    cluster.wait_until_healthy()
    return f"{len(metrics)} metrics of {len(alerts)} alerts and {len(panels)} queries of the dashboard"


def the_watchdog_restarts_a_frozen_node(cluster: MachineCluster) -> str:
    machine, unit = cluster.machines[1], UNITS[0]
    drop_in = f"/run/systemd/system/{unit}.service.d"
    machine.type(
        f"mkdir {drop_in}; printf '[Service]\\nWatchdogSec={WATCHDOG_SECONDS}\\n' >{drop_in}/watchdog.conf\n"
        f"systemctl daemon-reload; systemctl restart {unit}"
    )
    frozen = unit_property(machine, unit, "MainPID")

    def shown_life_us() -> int:
        return int(unit_property(machine, unit, "WatchdogTimestampMonotonic"))

    with cluster.program.running():
        outlived = shown_life_us() + WATCHDOG_SECONDS * 1_000_000
        wait_for("the node outlives the watchdog's time", lambda: shown_life_us() > outlived)
        assert unit_property(machine, unit, "MainPID") == frozen, "The watchdog killed a healthy node."
        began = time.monotonic()
        machine.type(f"kill -STOP {frozen}")
        wait_for(
            "the node is restarted", lambda: unit_property(machine, unit, "MainPID") not in (frozen, "0")
        )
        seconds = time.monotonic() - began
        for message in ("Watchdog timeout", "(most recent call first)"):  # the second shows where it hung
            wait_for(
                f"the journal says {message}",
                lambda expected=message: expected in machine.type(f"journalctl -u {unit}"),
            )
        wait_until_serving(machine, unit)
        machine.type(f"rm -r {drop_in}; systemctl daemon-reload; systemctl restart {unit}")
        wait_until_serving(machine, unit)
        cluster.wait_until_healthy()
    return f"after {seconds:.0f} s; {cluster.program.check_no_errors()}"


def fetch(machine: NspawnMachine, port: int, path: str) -> bytes:
    with closing(HTTPConnection(machine.name, port, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request("GET", path)
        return connection.getresponse().read()


def fetch_budget_bytes(machine: NspawnMachine, port: int) -> float:
    metrics = fetch(machine, port, "/metrics").decode()
    return float(re.search(r"^blockstore_memory_budget_bytes\S* (\S+)", metrics, re.MULTILINE)[1])
