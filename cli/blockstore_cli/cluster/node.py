"""The `blockstore node` commands for running and inspecting nodes."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path

import click
import trio

import blockstore
from blockstore.admin.stop_check import confirm_stop, describe_stop_warning
from blockstore.admin.usable_space import find_disk_class
from blockstore.daemon import local_cluster
from blockstore.daemon import main as daemon
from blockstore.daemon.setup import generation_files
from blockstore.daemon.setup.damaged_writes import LostTail, discard_damaged_writes
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.errors import NotFound
from blockstore.formatting import format_count, format_nodes, format_size
from blockstore.ids import NodeId
from blockstore_cli.cluster import decommission, disk_removal
from blockstore_cli.cluster.disk_check import confirm_warnings, yes_option
from blockstore_cli.cluster.disk_class import class_option, set_class
from blockstore_cli.cluster.machine_report import machine_report
from blockstore_cli.cluster.machines import set_machine
from blockstore_cli.cluster.node_report import (
    describe_liveness,
    format_node_table,
    node_info_report,
    node_status_report,
)
from blockstore_cli.cluster.rotation import rotate_key
from blockstore_cli.output import confirm, format_table, print_line, print_notice, print_result
from blockstore_cli.quantities import MEMORY_SIZE
from blockstore_cli.settings import CommandGroup, LocalCommand, example, settings


@click.command("discard-damaged", cls=LocalCommand, epilog=example("blockstore node discard-damaged ./store"))
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def discard_damaged(directory: Path, yes: bool) -> None:
    """Give up damaged last writes, so that their volumes open again.

    DIRECTORY belongs to a stopped node or a closed embedded store. Unless another disk has an intact copy,
    each affected volume returns to its state before the damaged write.
    """

    def ask(tails: Sequence[LostTail]) -> None:
        confirm(f"Permanently discard {_describe(tails)}", yes)

    tails = trio.run(discard_damaged_writes, NodeDirectory(directory), ask)
    discarded = [
        {"volume": tail.header.chunk.volume, "disk": tail.header.disk, "bytes": tail.lost_bytes}
        for tail in tails
    ]
    text = (
        f"Discarded {_describe(tails)}."
        if tails
        else "No last write is damaged. For a missing journal file, see `blockstore cluster accept-loss`."
    )
    print_result({"discarded": discarded}, text)


def _describe(tails: Sequence[LostTail]) -> str:
    locations = ", ".join(
        f"{format_size(tail.lost_bytes)} of volume {tail.header.chunk.volume} on disk {tail.header.disk}"
        for tail in tails
    )
    return f"{format_count(len(tails), 'damaged write')} ({locations})"


@click.group(cls=CommandGroup)
def node() -> None:
    """Start, inspect and remove nodes.

    NUMBER is a node's ID, as shown by `node list`.
    """


@node.command("start", cls=LocalCommand, epilog=example("blockstore node start /var/lib/blockstore"))
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option(
    "--metrics",
    metavar="HOST:PORT",
    help="New address for Prometheus metrics. `default` selects a free port on loopback.",
)
@click.option(
    "--metrics-token-file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Private file with the bearer token that reveals names in metrics.",
)
@click.option("--listen", metavar="HOST:PORT", help="New address to listen on.")
@click.option(
    "--advertise",
    metavar="HOST:PORT",
    help="New address that clients and other nodes connect to, if it differs from --listen.",
)
@click.option(
    "--ready-json", is_flag=True, help="Print one line of JSON when the node is ready. Same as --json."
)
@click.option(
    "--until-stdin-ends",
    is_flag=True,
    help="Stop when standard input is closed. Useful for a supervising process.",
)
@click.option(
    "--accept-empty-disks",
    is_flag=True,
    help=(
        "Use an empty disk directory as a new disk, even if the old one had the last copy of some data. "
        "Without this option, the node assumes that an empty "
        "disk directory outside DIRECTORY is not mounted, and refuses to start."
    ),
)
@click.option(
    "--from-copy",
    is_flag=True,
    help=(
        "Declare that DIRECTORY was restored from a backup or another copy. Nodes usually detect this "
        "automatically."
    ),
)
@click.option(
    "--memory",
    type=MEMORY_SIZE,
    help=(
        "Memory budget of this node, such as 4G. The minimum is 256M. By default, the nodes of a machine "
        "share a quarter of its memory or of their cgroup's limit."
    ),
)
def start(
    directory: Path,
    metrics: str | None,
    metrics_token_file: Path | None,
    listen: str | None,
    advertise: str | None,
    ready_json: bool,
    until_stdin_ends: bool,
    accept_empty_disks: bool,
    from_copy: bool,
    memory: int | None,
) -> None:
    """Run a node in the foreground.

    DIRECTORY holds the node's files. The node saves --listen, --advertise and --metrics for later starts.
    SIGTERM or Ctrl-C stops it cleanly.

    The exit code is 75 if the listen address is not available on this machine, and 66 if a disk is not
    mounted. A node that has another usable disk starts without it, and attaches it when it appears.
    """
    if until_stdin_ends:
        threading.Thread(target=local_cluster.stop_on_stdin_eof, name="stdin", daemon=True).start()
    daemon.run_node(
        directory,
        metrics_at=metrics,
        metrics_token_file=metrics_token_file,
        ready_json=ready_json or settings().json,
        accept_empty_disks=accept_empty_disks,
        listen=listen,
        advertise=advertise,
        from_copy=from_copy,
        memory_bytes=memory,
    )


@node.command("rejoin", cls=LocalCommand, epilog=example("blockstore node rejoin /var/lib/blockstore"))
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
def rejoin(directory: Path) -> None:
    """Mark a stopped node's directory as restored from a copy.

    At its next start, the node keeps the data that passes verification and fetches the rest from other nodes.
    A node usually detects that DIRECTORY was restored, but it can miss a restore from a copy that is less
    than an hour old. Run this command if the node has not detected the restore.
    """
    node_config = generation_files.rejoin(NodeDirectory(directory))
    print_result(
        {"node": node_config.node},
        f"Node {node_config.node} will fetch missing data from the other nodes when it starts. Next, run:\n  "
        f"blockstore node start {directory}",
    )


@node.command("add-disk", epilog=example("blockstore node add-disk /mnt/disk3 --node 2"))
@click.argument("directory", type=click.Path(path_type=Path))
@click.option(
    "--node",
    "number",
    type=int,
    metavar="NUMBER",
    help="ID of the node. Defaults to the node on this machine.",
)
@class_option
@yes_option
def add_disk(directory: Path, number: int | None, disk_class: str, yes: bool) -> None:
    """Add a disk to a running node.

    DIRECTORY is a path on the node's machine. It must be empty and owned by the user that runs the node. Data
    is rebalanced onto the new disk in the background.

    The command warns if DIRECTORY is on the root file system or shares a file system with another disk of the
    machine. On a terminal, it then asks for confirmation.
    """
    with settings().open() as store:
        if number is None:
            number = disk_removal.find_local_node(store)
        confirm_warnings(store.check_disk(number, directory.absolute()), yes)
        added = store.add_disk(number, directory.absolute(), disk_class=disk_class)
    print_result(
        {"node": added.node, "disk": added.disk, "capacity_bytes": added.capacity_bytes},
        f"Added {directory} to node {added.node} as disk {added.disk} ({format_size(added.capacity_bytes)}).",
    )


@node.command("list", epilog=example("blockstore node list"))
def list_nodes() -> None:
    """List the nodes of the cluster."""
    with settings().open() as store:
        status = store.status()
        vitals = {member.told.node: member for member in store.vitals()}
    nodes = [
        node_status_report(member, status) | node_info_report(vitals.get(member.node))
        for member in status.nodes
    ]
    print_result({"nodes": nodes}, format_node_table(status))


@node.command("show", epilog=example("blockstore node show 3"))
@click.argument("number", type=int)
def show(number: int) -> None:
    """Show a node, its disks and the volumes that it owns."""
    with settings().open() as store:
        status = store.status()
        vitals = {member.told.node: member for member in store.vitals()}
        member = next((member for member in status.nodes if member.node == number), None)
        if member is None:
            raise NotFound(f"node {number}", "node", str(number))
        offline_reason = "" if member.live else store.why_silent(number)
    report = node_status_report(member, status) | node_info_report(vitals.get(member.node))
    if offline_reason:
        report["why_silent"] = offline_reason
    print_result(report)
    if settings().json:
        return
    state = describe_liveness(member, status)
    role = "the leader" if member.node == status.leader else "a voter" if member.voter else "a learner"
    times = "once" if member.incarnation == 1 else f"{member.incarnation} times"
    print_line(f"Node {number} at {member.address} is {state}. It is {role} and has been started {times}.")
    if report["metrics"]:
        print_line(
            f"It runs release {report['release']} and serves metrics at http://{report['metrics']}/metrics."
        )
    if member.machine:
        print_line(f"Machine: {member.machine}.")
    print_line(
        f"Zone: {'/'.join(member.zone) or '(none)'}. Owns {', '.join(report['owns']) or 'no volumes'}.\n"
    )
    data = report["data_bytes"]
    rows = [
        (
            disk,
            state,
            *([find_disk_class(member, disk)] if status.classes else []),
            format_size(data[disk]) if disk in data else "?",
            format_size(used),
            format_size(capacity),
        )
        for disk, capacity, used, state in member.disks
    ]
    header = ("DISK", "STATE", *(["CLASS"] if status.classes else []), "DATA", "USED", "CAPACITY")
    print_line(format_table(header, rows, right="DISK,DATA,USED,CAPACITY"))
    if member.live:
        print_line(f"\nIt {_describe_stop_safety(member)}.")
    else:
        print_line(f"\nThe node is not participating in the cluster. {offline_reason}")


@node.command(
    "may-stop",
    epilog=example(
        "blockstore node may-stop 3", "blockstore node may-stop --machine host-3 && ssh host-3 reboot"
    ),
)
@click.argument("number", type=int, required=False)
@click.option(
    "--machine", metavar="NAME", help="Check all nodes of this machine together, instead of NUMBER."
)
def may_stop(number: int | None, machine: str | None) -> None:
    """Check whether a node or machine can be stopped safely.

    The exit code is 0 if all data stays readable without the node, the control plane keeps its quorum, and
    all other live nodes are reachable. Otherwise the command prints the reason and exits with code 1.
    It warns if writes to some volume would fail. Before you reboot a machine with several nodes, use
    --machine, which also exits with code 1 if writes would fail.
    """
    if machine is not None and number is None:
        _check_machine_stop(machine)
        return
    if number is None or machine is not None:
        raise click.UsageError("Specify either NUMBER or --machine.")
    with settings().open() as store:
        nodes_by_id = {member.node: member for member in store.status().nodes}
        if number not in nodes_by_id:
            raise NotFound(f"node {number}", "node", str(number))
        member = nodes_by_id[NodeId(number)]
        if member.live and member.may_stop:
            member = confirm_stop(member, nodes_by_id.values(), store.vitals(check_disks=True))
    if member.may_stop and member.machine and not settings().json:
        machines = [peer.machine for peer in nodes_by_id.values()]
        if 1 < machines.count(member.machine) < len(machines):
            print_notice(
                f"Machine {member.machine} has further nodes. Before you stop all of them, run `blockstore "
                f"node may-stop --machine {member.machine}`."
            )
    warning = member.stop_warning if member.may_stop else ""
    if warning and not settings().json:
        print_notice(describe_stop_warning(number, warning))
    print_result(
        {"node": number, "may_stop": member.may_stop, "why_not": member.why_not_stop, "warning": warning},
        f"Node {number} {_describe_stop_safety(member)}.",
    )
    click.get_current_context().exit(0 if member.may_stop else 1)


def _check_machine_stop(name: str) -> None:
    """Print whether all nodes of a machine can be stopped together, and exit with the answer."""
    with settings().open() as store:
        machine = store.check_machine_stop(name)
    text = f"Machine {name} ({format_nodes(machine.nodes)}) {_describe_stop_safety(machine)}."
    if machine.stops_only_writes:
        text += (
            " All data would stay readable. Add nodes on other machines, or check each node with "
            "`blockstore node may-stop NUMBER` and stop one at a time."
        )
    print_result(machine_report(machine), text)
    click.get_current_context().exit(0 if machine.may_stop else 1)


def _describe_stop_safety(node: blockstore.NodeStatus | blockstore.MachineStatus) -> str:
    """Return a phrase that says whether the node or machine can be stopped now, and why."""
    if node.may_stop:
        return "can be stopped now. All data will stay readable, and the control plane will keep its quorum"
    reason = (
        node.why_not_stop or "some data would become unreadable, or the control plane would lose its quorum"
    )
    return f"must not be stopped now: {reason}"


for command in (
    decommission.drain,
    decommission.pause,
    decommission.keep,
    decommission.move,
    decommission.remove,
    decommission.replace,
    disk_removal.remove_disk,
    disk_removal.keep_disk,
    set_class,
    set_machine,
    discard_damaged,
):
    node.add_command(command)
node.add_command(rotate_key)
