"""The `cluster upgrade-check` command, which shows the next step of a rolling upgrade."""

from __future__ import annotations

import click

import blockstore
from blockstore.admin.upgrade_plan import UpgradePlan, plan_upgrade
from blockstore.client.cluster import OutdatedCluster
from blockstore.formatting import format_nodes
from blockstore_cli.output import print_result
from blockstore_cli.settings import StoreCommand, example, settings


@click.command("upgrade-check", cls=StoreCommand, epilog=example("blockstore cluster upgrade-check"))
def upgrade_check() -> None:
    """Show the next step of a rolling upgrade.

    The command names the next machine whose nodes can restart together, or the next node. The exit code is 0
    if there is one or the upgrade is complete. If something blocks the upgrade, the command prints the reason
    and exits with code 1.
    """
    try:
        with settings().open() as store:
            status = store.status()
            vitals = [node.told for node in store.vitals()]
            hosts = {int(node.node): node.host_id for node in store.nodes()}
    except OutdatedCluster as error:
        releases, n_nodes = dict[int, str](), 0
        plan = UpgradePlan(blockstore.__version__, (), 0, (f"{error} {error.next_step}",))
    else:
        releases, n_nodes = {int(node.node): node.release for node in vitals}, len(status.nodes)
        levels = {int(node.node): node.level for node in vitals}
        plan = plan_upgrade(status, releases, levels=levels, hosts=hosts)
    report = {
        "release": plan.release,
        "level": plan.level,
        "old": list(plan.old),
        "next": plan.next,
        "next_nodes": list(plan.next_nodes),
        "next_machine": plan.next_machine,
        "obstacles": list(plan.obstacles),
        "warnings": list(plan.warnings),
    }
    print_result(report, "\n".join((_format_next_step(plan, n_nodes, releases), *plan.warnings)))
    click.get_current_context().exit(1 if plan.obstacles else 0)


def _format_next_step(plan: UpgradePlan, n_nodes: int, releases: dict[int, str]) -> str:
    """Return text that names the next nodes to upgrade, lists obstacles or reports completion."""
    if plan.obstacles:
        return "\n".join(
            ("The upgrade cannot continue yet:", *(f"  {obstacle}" for obstacle in plan.obstacles))
        )
    if not plan.old:
        return f"All {n_nodes} nodes run {plan.release}. The upgrade is complete."
    if len(plan.next_nodes) > 1:
        build = " (with pip, pass --force-reinstall)" if releases[plan.next] == plan.release else ""
        return (
            f"Upgrade machine {plan.next_machine} ({format_nodes(plan.next_nodes)}) next. Stop its nodes, "
            f"install {plan.release}{build}, start them, and run this command again. {len(plan.old)} of "
            f"{n_nodes} nodes remain."
        )
    if releases[plan.next] == plan.release:
        return (
            f"Upgrade node {plan.next} next. It runs an earlier build of {plan.release} that does not "
            f"support feature level {plan.level}. Stop the node, install the newer build (with pip, "
            f"pass --force-reinstall), start the node, and run this command again. {len(plan.old)} of "
            f"{n_nodes} nodes remain."
        )
    return (
        f"Upgrade node {plan.next} next. It runs {releases[plan.next]}. Stop the node, install "
        f"{plan.release}, start the node, and run this command again. {len(plan.old)} of {n_nodes} nodes "
        "remain."
    )
