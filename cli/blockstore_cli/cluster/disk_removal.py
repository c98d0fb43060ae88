"""The commands `node remove-disk` and `node keep-disk`."""

from __future__ import annotations

import os
import time
from typing import Any

import click

import blockstore
from blockstore.daemon.setup.node_directory import host_id
from blockstore.errors import InvalidRequest, Unavailable
from blockstore.formatting import format_size
from blockstore_cli.cluster.decommission import POLL_SECONDS
from blockstore_cli.output import ProgressLine, confirm, print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings

_node_option = click.option(
    "--node",
    "number",
    type=int,
    metavar="NUMBER",
    help="ID of the node, if DISK is a directory. Defaults to the node on this machine.",
)


@click.command(
    "remove-disk",
    cls=StoreCommand,
    epilog=example(
        "blockstore node remove-disk /mnt/disk2 --wait", "blockstore node remove-disk 5 --dry-run"
    ),
)
@click.argument("disk")
@_node_option
@click.option(
    "--dry-run",
    "only_plan",
    is_flag=True,
    help="Show what would happen, without changing anything.",
)
@click.option("--wait", is_flag=True, help="Wait until the disk is drained and can be unmounted.")
@click.option(
    "--accept-loss",
    is_flag=True,
    help="Give up a dead disk even if it has the only copy of some data. That data is lost.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def remove_disk(
    disk: str, number: int | None, only_plan: bool, wait: bool, accept_loss: bool, yes: bool
) -> None:
    """Remove a disk from a running node.

    DISK is the ID of the disk, or its directory on the node's machine. A usable disk is drained first. A
    missing disk is given up immediately, and its data is rebuilt from the other disks.
    """
    with settings().open() as store:
        plan = store.plan_disk_removal(*_find_disk(store, disk, number))
        if plan.state == "removed":  # The cluster does not record which node had the disk.
            print_result(_report(plan) | {"node": number}, f"Disk {plan.disk} has already been removed.")
            return
        if only_plan:
            print_result(_report(plan), _describe_plan(plan))
            return
        at_risk = (*plan.last_copies, *plan.unknown)
        loss = f" and permanently lose data ({', '.join(at_risk)})" if accept_loss and at_risk else ""
        confirm(f"Remove {_name(plan)}{loss}", yes)
        # The flag covers only a loss that the question named.
        result = store.remove_disk(plan.node, plan.disk, accept_loss=bool(loss))
        if wait and result.state != "removed":
            result = _wait_until_removed(store, result)
    print_result(_report(result) | {"directory": plan.directory}, _describe_result(plan, result))


@click.command("keep-disk", cls=StoreCommand, epilog=example("blockstore node keep-disk 5"))
@click.argument("disk")
@_node_option
def keep_disk(disk: str, number: int | None) -> None:
    """Cancel the removal of a disk.

    DISK is the ID of the disk, or its directory on the node's machine.
    """
    with settings().open() as store:
        result = store.keep_disk(*_find_disk(store, disk, number))
    print_result(_report(result), f"Keeping {_name(result)}.")


def _find_disk(store: blockstore.Store, disk: str, number: int | None) -> tuple[int, int | str]:
    """Return the node to ask about the disk, and the disk's ID or absolute path."""
    if disk.isascii() and disk.isdecimal():
        if number is None:
            # Any live node can tell whether a disk that no node has was removed or never existed.
            number = max(store.nodes(), key=lambda member: (int(disk) in member.disks, member.live)).node
        return number, int(disk)
    return find_local_node(store) if number is None else number, os.path.abspath(disk)


def find_local_node(store: blockstore.Store) -> int:
    """Return the ID of the only node on this machine."""
    local_nodes = [member.node for member in store.nodes() if member.host_id in ("", host_id())]
    if len(local_nodes) != 1:
        raise InvalidRequest(f"{len(local_nodes)} nodes run on this machine. Pass --node to select a node.")
    return local_nodes[0]


def _wait_until_removed(store: blockstore.Store, removal: blockstore.DiskRemoval) -> blockstore.DiskRemoval:
    """Show the progress of a drain until the node has released the disk. The node may restart meanwhile."""
    progress, is_unreachable = ProgressLine("moved", 1, removal.used_bytes), False
    try:
        while removal.state != "removed":
            time.sleep(POLL_SECONDS)
            try:
                removal = store.plan_disk_removal(removal.node, removal.disk)
            except Unavailable:
                if not is_unreachable:
                    print_notice(f"Waiting for node {removal.node}. The drain resumes when it is back.")
                is_unreachable = True
                continue
            is_unreachable = False
            if removal.state == "active":
                raise InvalidRequest(f"The removal of disk {removal.disk} was canceled.")
            if removal.state == "missing" and removal.last_copies:
                raise InvalidRequest(
                    f"Disk {removal.disk} went missing with the only copy of some data "
                    f"({', '.join(removal.last_copies)}). Mount it again to resume the drain."
                )
            progress.n_bytes = max(progress.n_bytes, removal.used_bytes)
            progress.advance(0, max(0, progress.n_bytes - removal.used_bytes - progress.bytes))
    except KeyboardInterrupt:
        progress.end()
        print_notice(f"The drain continues. To cancel, run `blockstore node keep-disk {removal.disk}`.")
        raise
    progress.end()
    return removal


def _name(removal: blockstore.DiskRemoval) -> str:
    directory = f" ({removal.directory})" if removal.directory else ""
    return f"disk {removal.disk}{directory} of node {removal.node}"


def _report(removal: blockstore.DiskRemoval) -> dict[str, Any]:
    """Convert a disk's state to a dictionary for JSON output."""
    return {
        "node": removal.node,
        "disk": removal.disk,
        "directory": removal.directory,
        "state": removal.state,
        "bytes": removal.used_bytes,
        "last_copies": list(removal.last_copies),
        "unknown": list(removal.unknown),
    }


def _describe_plan(plan: blockstore.DiskRemoval) -> str:
    if plan.state == "missing":
        lines = [f"The missing {_name(plan)} will be given up, and its data rebuilt from the other disks."]
    else:
        lines = [f"{format_size(plan.used_bytes)} will move from {_name(plan)} to other disks."]
    if plan.last_copies:
        lines.append(f"It has the only copy of some data: {', '.join(plan.last_copies)}.")
    if plan.unknown:
        lines.append(f"It may have the only copy of some data: {', '.join(plan.unknown)}.")
    return "\n".join(lines)


def _describe_result(plan: blockstore.DiskRemoval, result: blockstore.DiskRemoval) -> str:
    if result.state != "removed":
        return (
            f"Data is moving off {_name(plan)} in the background. Run `blockstore cluster status` to see the "
            "progress. The disk can be unmounted once it is no longer listed."
        )
    if at_risk := (*result.last_copies, *result.unknown):
        return f"Gave up {_name(plan)}. Data that only it had is lost: {', '.join(at_risk)}."
    if plan.state == "missing":
        return f"Gave up {_name(plan)}. Its data is rebuilt in the background."
    return f"Removed {_name(plan)}. It can be unmounted now."
