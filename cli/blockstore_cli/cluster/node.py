"""`blockstore node …`: run a daemon; see the nodes of a cluster."""

from __future__ import annotations

import threading
from pathlib import Path

import click

import blockstore
from blockstore.api.advice.stopping import confirm_stop
from blockstore.daemon import local_cluster
from blockstore.daemon import main as daemon
from blockstore.daemon.setup import age_files
from blockstore.daemon.setup.node_directory import NodeDirectory, host_id
from blockstore.errors import InvalidRequest, NotFound
from blockstore.ids import NodeId
from blockstore_cli.cluster import leaving
from blockstore_cli.cluster.health import node_facts, node_table, vital_facts
from blockstore_cli.output import answer, say, size, table
from blockstore_cli.settings import LocalCommand, Noun, example, settings


@click.group(cls=Noun)
def node() -> None:
    """Nodes: daemons and their disks."""


@node.command("start", cls=LocalCommand, epilog=example("blockstore node start /var/lib/blockstore"))
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option(
    "--metrics",
    metavar="HOST:PORT",
    help="Where scrapers ask from now on, without a key. `default` is loopback, at a free port.",
)
@click.option("--listen", metavar="HOST:PORT", help="From now on, instead of where it listened before.")
@click.option(
    "--advertise", metavar="HOST:PORT", help="Where others reach it from now on, if that is not --listen."
)
@click.option("--ready-json", is_flag=True, help="Print one line of JSON when it serves, as --json does.")
@click.option(
    "--until-stdin-ends", is_flag=True, help="Stop when standard input ends: for whoever started it."
)
@click.option(
    "--accept-empty-disks",
    is_flag=True,
    help="What is empty where a disk was, outside DIRECTORY, is a new disk.",
)
@click.option(
    "--from-copy",
    is_flag=True,
    help="DIRECTORY was put back from an older copy. As a rule a node notices that itself.",
)
def start(
    directory: Path,
    metrics: str | None,
    listen: str | None,
    advertise: str | None,
    ready_json: bool,
    until_stdin_ends: bool,
    accept_empty_disks: bool,
    from_copy: bool,
) -> None:
    """Run the daemon whose files are in DIRECTORY, in the foreground. SIGTERM and Ctrl-C stop it cleanly."""
    if until_stdin_ends:
        threading.Thread(target=local_cluster.end_with_stdin, name="stdin", daemon=True).start()
    daemon.run_node(
        directory,
        metrics_at=metrics,
        ready_json=ready_json or settings().json,
        accept_empty_disks=accept_empty_disks,
        listen=listen,
        advertise=advertise,
        from_copy=from_copy,
    )


@node.command("rejoin", cls=LocalCommand, epilog=example("blockstore node rejoin /var/lib/blockstore"))
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
def rejoin(directory: Path) -> None:
    """Tell a node whose daemon is stopped that DIRECTORY was put back from an older copy.

    It keeps all that verifies, and gets the rest from the other nodes when it is started. As a rule a node
    notices that itself; it cannot if the copy is less than an hour old."""
    facts = age_files.rejoin(NodeDirectory(directory))
    answer(
        {"node": facts.node},
        f"Node {facts.node} will ask the others for all that it may have forgotten:\n"
        f"  blockstore node start {directory}",
    )


@node.command("add-disk", epilog=example("blockstore node add-disk /mnt/disk3 --node 2"))
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--node", "number", type=int, metavar="NUMBER", help="The one on this machine if left out.")
def add_disk(directory: Path, number: int | None) -> None:
    """Let a running node take DIRECTORY, on its own machine, as one more disk.

    It must be empty, and the daemon's user must own it. Data moves there in the background."""
    with settings().open() as store:
        if number is None:
            here = [one.node for one in store.nodes() if one.host_id in ("", host_id())]
            if len(here) != 1:
                raise InvalidRequest(f"{len(here)} nodes run on this machine: name one with --node.")
            number = here[0]
        added = store.add_disk(number, directory.absolute())
    answer(
        {"node": added.node, "disk": added.disk, "capacity_bytes": added.capacity_bytes},
        f"Node {added.node} has {directory} as disk {added.disk}, with {size(added.capacity_bytes)}.",
    )


@node.command("list", epilog=example("blockstore node list"))
def list_nodes() -> None:
    """List the nodes of the cluster."""
    with settings().open() as store:
        status = store.status()
        vitals = {one.told.node: one for one in store.vitals()}
    nodes = [node_facts(one, status) | vital_facts(vitals.get(one.node)) for one in status.nodes]
    answer({"nodes": nodes}, node_table(status))


@node.command("show", epilog=example("blockstore node show 3"))
@click.argument("number", type=int)
def show(number: int) -> None:
    """One node, its disks and what it owns."""
    with settings().open() as store:
        status = store.status()
        vitals = {one.told.node: one for one in store.vitals()}
        one = next((one for one in status.nodes if one.node == number), None)
        if one is None:
            raise NotFound(f"node {number}", "node", str(number))
        why_silent = "" if one.live else store.why_silent(number)
    facts = node_facts(one, status) | vital_facts(vitals.get(one.node))
    if why_silent:
        facts["why_silent"] = why_silent
    answer(facts)
    if settings().json:
        return
    state = "live" if one.live else "silent"
    role = "leads control" if one.node == status.leader else "votes" if one.voter else "follows as a learner"
    say(f"Node {number} at {one.address} is {state} and {role}; this is run {one.incarnation} of its daemon.")
    if facts["metrics"]:
        say(f"It runs release {facts['release']} and tells its metrics at http://{facts['metrics']}/metrics.")
    say(f"Zone {'/'.join(one.zone) or '(none)'}; owns {', '.join(facts['owns']) or 'no volumes'}.\n")
    data = facts["data_bytes"]
    rows = [
        (disk, state, size(data[disk]) if disk in data else "?", size(used), size(capacity))
        for disk, capacity, used, state in one.disks
    ]
    say(table(("DISK", "STATE", "DATA", "USED", "CAPACITY"), rows, right="DISK,DATA,USED,CAPACITY"))
    if one.live:
        say(f"\nIt {_stopping(one)}.")
    else:
        say(f"\nIt does not take part. {why_silent}")


@node.command("may-stop", epilog=example("blockstore node may-stop 3 && ssh host-3 reboot"))
@click.argument("number", type=int)
def may_stop(number: int) -> None:
    """Whether a node can be stopped now: exit code 0 if everything stays readable, else 1."""
    with settings().open() as store:
        found = {one.node: one for one in store.status().nodes}
        if number not in found:
            raise NotFound(f"node {number}", "node", str(number))
        one = found[NodeId(number)]
        if one.live and one.may_stop:
            one = confirm_stop(one, found.values(), store.vitals())
    answer(
        {"node": number, "may_stop": one.may_stop, "why_not": one.why_not_stop},
        f"Node {number} {_stopping(one)}.",
    )
    click.get_current_context().exit(0 if one.may_stop else 1)


def _stopping(node: blockstore.NodeStatus) -> str:
    if node.may_stop:
        return "may be stopped now: everything stays readable, and control keeps its majority"
    why = node.why_not_stop or "some data could not be read, or control would lose its majority"
    return f"must not be stopped now: {why}"


for command in (leaving.drain, leaving.pause, leaving.keep, leaving.move, leaving.remove, leaving.replace):
    node.add_command(command)
