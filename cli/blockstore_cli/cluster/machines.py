"""Commands and options that concern machines: `node set-machine` and `cluster join --per-disk`."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import click
from click.core import ParameterSource

from blockstore.daemon.setup.machine_name import choose_machine_name, find_name_conflicts
from blockstore.daemon.setup.node_directory import NodeDirectory
from blockstore.daemon.setup.per_disk import DiskNode, fetch_sibling
from blockstore.daemon.setup.setup import fetch_view_as_node
from blockstore.errors import BlockStoreError
from blockstore.formatting import escape_name
from blockstore_cli.output import print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings

PACKAGE_NODES_DIRECTORY = Path("/var/lib/blockstore-nodes")
"""The directory in which the unit `blockstore-node@NAME` expects the node `NAME`."""


def _choose_machine(context: click.Context, parameter: click.Parameter, name: str | None) -> str:
    """Return the validated value of --machine, or the host name."""
    return choose_machine_name(name)


machine_option = click.option(
    "--machine",
    metavar="NAME",
    callback=_choose_machine,
    help="Name of this machine. Nodes with the same name fail together. Defaults to the host name.",
)


@click.command("set-machine", cls=StoreCommand, epilog=example("blockstore node set-machine 3 storage-1"))
@click.argument("number", type=int)
@click.argument("name")
def set_machine(number: int, name: str) -> None:
    """Name the machine that a node runs on.

    Nodes with the same machine name count as failing together, and a node without a name counts as a machine
    of its own. If the change leaves too many fragments of a chunk on one machine, they are moved in the
    background.
    """
    with settings().open() as store:
        store.set_machine(number, name)
    print_result({"node": number, "machine": name}, f"Node {number} is now on machine {name}.")


def is_default(option: str) -> bool:
    """Return True if the user did not pass the option."""
    return click.get_current_context().get_parameter_source(option) is ParameterSource.DEFAULT


def inherit_location(
    parent: Path, store: str, machine: str, zone: tuple[str, ...]
) -> tuple[str, tuple[str, ...]]:
    """Return the machine and zone for new nodes in `parent`, by default those of the nodes that are there."""
    sibling = fetch_sibling(parent, store)
    if sibling is None:
        return machine, zone
    return (
        sibling.machine if sibling.machine and is_default("machine") else machine,
        sibling.zone if is_default("zone") else zone,
    )


def warn_about_machine_name(directory: Path, store: str) -> None:
    """Warn if the host name, which a new node took as its machine name, does not identify the machine."""
    if not is_default("machine"):
        return
    node = NodeDirectory(directory)
    with suppress(BlockStoreError):  # The node has joined, so the command must not fail.
        for warning in find_name_conflicts(fetch_view_as_node(node, store).nodes, node.read().node):
            print_notice(warning)


def print_joined(node: DiskNode) -> None:
    print_notice(f"{escape_name(str(node.disk))} joined as node {node.node} at {node.address}.")


def print_disk_nodes(
    parent: Path, machine: str, nodes: Sequence[DiskNode], more_fields: Mapping[str, object]
) -> None:
    """Print the result of `cluster join --per-disk`, with the commands that start the nodes."""
    report = [
        {
            "node": node.node, "address": node.address, "dir": str(node.directory), "disk": str(node.disk),
            "new": node.is_new,
        }
        for node in nodes
    ]  # fmt: skip
    lines = [
        f"{escape_name(str(node.disk))} already belongs to node {node.node}."
        for node in nodes
        if not node.is_new
    ]
    lines.append(f"Machine {machine} has a node for each of these disks. Start those that are not running:")
    if parent.resolve() == PACKAGE_NODES_DIRECTORY.resolve():
        units = (f"blockstore-node@{node.directory.name}" for node in nodes)
        lines.append("  " + shlex.join(("systemctl", "enable", "--now", *units)))
    else:
        lines += [f"  blockstore node start {shlex.quote(str(node.directory))}" for node in nodes]
    print_result({"machine": machine, "nodes": report, **more_fields}, "\n".join(lines))
