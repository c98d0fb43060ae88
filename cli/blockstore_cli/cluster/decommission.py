"""Commands for decommissioning and moving nodes.

These are `node drain`, `keep`, `pause`, `move`, `remove` and `replace`, and `plan apply`.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from typing import Any

import click

import blockstore
from blockstore.admin.node_plan import Action, NodePlan
from blockstore.errors import BlockStoreError, Unavailable
from blockstore.formatting import format_short_duration, format_size
from blockstore_cli.cluster.commands import parse_zone_levels
from blockstore_cli.output import ProgressLine, confirm, print_notice, print_result
from blockstore_cli.settings import CommandGroup, StoreCommand, example, settings

POLL_SECONDS = 0.5

_plan_option = click.option(
    "--dry-run",
    "only_plan",
    is_flag=True,
    help=(
        "Show what would happen, without changing anything. The output includes a plan ID that you can pass "
        "to `plan apply`."
    ),
)
_wait_option = click.option("--wait", is_flag=True, help="Wait until all data has moved off the node.")
_loss_option = click.option(
    "--accept-loss",
    is_flag=True,
    help="Proceed even if the node has the only copy of some data. That data is lost.",
)
_yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@click.command(
    "drain",
    cls=StoreCommand,
    epilog=example("blockstore node drain 3 --dry-run", "blockstore node drain 3 --wait"),
)
@click.argument("number", type=int)
@_plan_option
@_wait_option
def drain(number: int, only_plan: bool, wait: bool) -> None:
    """Move all data off a node.

    The node remains a member of the cluster. Use `node keep` to cancel the drain.
    """
    with settings().open() as store:
        plan = store.plan_node("drain", number)
        if only_plan:
            _print_plan(plan)
            return
        store.drain_node(number)
        _finish(store, plan, wait=wait)


@click.command("keep", cls=StoreCommand, epilog=example("blockstore node keep 3"))
@click.argument("number", type=int)
def keep(number: int) -> None:
    """Cancel a drain or removal.

    Data that has already moved is not moved back.
    """
    with settings().open() as store:
        store.keep_node(number)
    print_result({"node": number, "state": "active"}, f"Node {number} is active again and accepts new data.")


@click.command("pause", cls=StoreCommand, epilog=example("blockstore node pause 3"))
@click.argument("number", type=int)
def pause(number: int) -> None:
    """Pause a drain or removal.

    Resume with `node drain` or `node remove`, or cancel with `node keep`.
    """
    with settings().open() as store:
        store.pause_node(number)
    print_result(
        {"node": number, "state": "paused"},
        f"Paused moving data off node {number}. The node receives no new data.",
    )


@click.command("move", cls=StoreCommand, epilog=example("blockstore node move 3 --zone hall-1/rack-7"))
@click.argument("number", type=int)
@click.option(
    "--zone",
    required=True,
    metavar="A/B/C",
    help="New zone (failure domain) of the node, such as room/rack/host.",
)
def move(number: int, zone: str) -> None:
    """Change the zone of a node.

    If the change leaves replicas or fragments in one zone that the storage policy requires to be in separate
    zones, they are moved in the background.
    """
    levels = parse_zone_levels(zone)
    with settings().open() as store:
        store.move_node(number, levels)
    print_result({"node": number, "zone": list(levels)}, f"Node {number} is now in {zone or 'no zone'}.")


@click.command(
    "remove",
    cls=StoreCommand,
    epilog=example("blockstore node remove 3 --dry-run", "blockstore node remove 3 --yes"),
)
@click.argument("number", type=int)
@_plan_option
@_wait_option
@_loss_option
@_yes_option
def remove(number: int, only_plan: bool, wait: bool, accept_loss: bool, yes: bool) -> None:
    """Remove a node from the cluster.

    A running node is drained first. An unreachable node is removed immediately, and its data is rebuilt from
    the other nodes. To put a new node in the place of a dead one, use `cluster join --replace` instead.
    """
    _remove("remove", number, 0, only_plan=only_plan, wait=wait, accept_loss=accept_loss, yes=yes)


@click.command("replace", cls=StoreCommand, epilog=example("blockstore node replace 3 --with 7 --yes"))
@click.argument("number", type=int)
@click.option(
    "--with",
    "successor",
    type=int,
    required=True,
    help="ID of the replacement node, which must already have joined.",
)
@_plan_option
@_wait_option
@_loss_option
@_yes_option
def replace(number: int, successor: int, only_plan: bool, wait: bool, accept_loss: bool, yes: bool) -> None:
    """Remove a node after its replacement has joined.

    The old node may be running or unreachable. To reuse the address of a dead node, use `cluster join
    --replace` instead.
    """
    _remove("replace", number, successor, only_plan=only_plan, wait=wait, accept_loss=accept_loss, yes=yes)


@click.group(cls=CommandGroup)
def plan() -> None:
    """Apply a plan to drain, remove or replace a node."""


@plan.command("apply", epilog=example("blockstore plan apply remove-3-0-1f2e3d4c5b"))
@click.argument("digest")
@_wait_option
@_loss_option
@_yes_option
def apply(digest: str, wait: bool, accept_loss: bool, yes: bool) -> None:
    """Apply a plan from a command such as `node remove --dry-run`.

    If the cluster has changed since the plan was created, the command fails and changes nothing.
    """
    with settings().open() as store:
        if not digest.startswith("drain-"):
            confirm(f"Apply plan {digest}", yes)
        applied = store.apply_plan(digest, accept_loss=accept_loss)
        _finish(store, applied, wait=wait, accept_loss=accept_loss)


def _remove(
    action: Action, number: int, successor: int, *, only_plan: bool, wait: bool, accept_loss: bool, yes: bool
) -> None:
    """Remove a node after confirmation, or only print the plan if `only_plan` is set."""
    with settings().open() as store:
        node_plan = store.plan_node(action, number, successor)
        if only_plan:
            _print_plan(node_plan)
            return
        loss = (
            f" and permanently lose data ({', '.join(node_plan.last_copies)})"
            if accept_loss and node_plan.last_copies
            else ""
        )
        if node_plan.backups:
            print_notice(_backup_warning(node_plan))
        confirm(f"Remove node {number} from the cluster{loss}", yes)
        store.remove_node(number, accept_loss=accept_loss)
        _finish(store, node_plan, wait=wait, accept_loss=accept_loss)


def _plan_report(plan: NodePlan) -> dict[str, Any]:
    """Convert a node plan to a dictionary for JSON output."""
    return {
        "action": plan.action,
        "node": plan.node,
        "with": plan.successor,
        "bytes": plan.n_bytes,
        "seconds": round(plan.seconds),
        "receivers": plan.n_nodes,
        "safety": plan.safety,
        "last_copies": list(plan.last_copies),
        "backups": list(plan.backups),
        "digest": plan.digest,
    }


def _print_plan(plan: NodePlan) -> None:
    """Print how much data a node plan moves, its risks and the command that applies it."""
    print_result(
        _plan_report(plan),
        f"{format_size(plan.n_bytes)} will move from node {plan.node} to {plan.n_nodes} other nodes in about "
        f"{format_short_duration(plan.seconds)}.\n"
        + "".join(f"{line}\n" for line in (plan.safety, _backup_warning(plan)) if line)
        + f"To apply this plan, run: blockstore plan apply {plan.digest}",
    )


def _backup_warning(plan: NodePlan) -> str:
    """Return a warning about the scheduled backups that the node runs, or "" if there are none."""
    if not plan.backups:
        return ""
    return (
        f"This node runs the backups to {', '.join(plan.backups)}, which will stop when it is removed. Run "
        "`blockstore backup schedule` again with a different --node."
    )


def _finish(store: blockstore.Store, plan: NodePlan, *, wait: bool, accept_loss: bool = False) -> None:
    """Report that data is moving or, with `wait`, wait for the move to finish and report the result."""
    if wait:
        lost = _wait_until_drained(store, plan, accept_loss=accept_loss)
        text = f"No data remains on node {plan.node}."
        if lost:
            text = (
                f"Removed node {plan.node}. It had the only copy of some data ({', '.join(lost)}), and "
                "that data is lost. All other data was rebuilt."
            )
    else:
        text = (
            f"Data is moving off node {plan.node} in the background. Run `blockstore cluster status` to see "
            "the progress."
        )
    print_result(_plan_report(plan) | {"done": wait}, text)


def _wait_until_drained(store: blockstore.Store, plan: NodePlan, *, accept_loss: bool) -> tuple[str, ...]:
    """Wait until no data remains on the node, and return the names of any data that was lost with it."""
    progress = ProgressLine("moved", 1, plan.n_bytes)
    lost, connections = plan.last_copies, ExitStack()
    try:
        while True:
            status = store.status()
            if not status.leader:
                store = _connect_to_other_nodes(store, status, plan.node, connections)
                time.sleep(POLL_SECONDS)
                continue
            offline_node = next(
                (node for node in status.nodes if node.node == plan.node and not node.live), None
            )
            if offline_node is not None:  # The node went offline before it was empty.
                if plan.action == "drain":
                    raise Unavailable(f"Node {plan.node} became unreachable before the drain finished.")
                lost = offline_node.last_copies
                store.remove_node(plan.node, accept_loss=accept_loss)
                continue
            n_left, is_done = _remaining_work(status, plan)
            progress.n_bytes = max(progress.n_bytes, n_left)
            progress.advance(0, max(0, progress.n_bytes - n_left - progress.bytes))
            if is_done:
                break
            time.sleep(POLL_SECONDS)
    except KeyboardInterrupt:
        progress.end()
        print_notice(
            f"Data continues to move off node {plan.node}. To cancel, run `blockstore node keep {plan.node}`."
        )
        raise
    finally:
        connections.close()
    progress.end()
    if accept_loss and not lost:  # The plan treats a node that just died as live.
        return tuple(check.subject for check in status.facts if check.code == "data-lost")
    return lost


def _connect_to_other_nodes(
    store: blockstore.Store, status: blockstore.Status, leaving: int, connections: ExitStack
) -> blockstore.Store:
    """Connect to the store through the other nodes, or return `store` if that fails.

    A status without a leader may come from the removed node, which the cluster no longer contacts.
    """
    addresses = ",".join(node.address.removeprefix("tcp://") for node in status.nodes if node.node != leaving)
    try:
        reconnected = blockstore.connect(f"tcp://{addresses}", credentials=settings().credentials or None)
    except BlockStoreError:
        return store
    connections.close()
    return connections.enter_context(reconnected)


def _remaining_work(status: blockstore.Status, plan: NodePlan) -> tuple[int, bool]:
    """Return the number of bytes left to move and whether the plan is complete.

    Once the node has left the cluster, the count is the bytes still to be rebuilt. A node is removed shortly
    after it becomes empty and should keep running until then, so an empty node completes only a drain.
    """
    for node in status.nodes:
        if node.node == plan.node:
            n_left = sum(used for _, _, used, _ in node.disks)
            return n_left, not n_left and plan.action == "drain"
    n_left = sum(repair.n_bytes for repair in status.repairs)
    return n_left, not n_left if status.is_unfinished is None else not status.is_unfinished
