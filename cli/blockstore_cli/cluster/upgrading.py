"""`blockstore cluster upgrade-check`: which node is upgraded next, or what stands in the way."""

from __future__ import annotations

import click

from blockstore.api.advice.upgrade_plan import UpgradePlan, plan_upgrade
from blockstore_cli.output import answer
from blockstore_cli.settings import Command, example, settings


@click.command("upgrade-check", cls=Command, epilog=example("blockstore cluster upgrade-check"))
def upgrade_check() -> None:
    """Say which node to upgrade next while the cluster serves, or what stands in the way.

    Exit code: 0 go on, or all is done; 1 something stands in the way."""
    with settings().open() as store:
        status = store.status()
        vitals = [node.told for node in store.vitals()]
    releases = {int(node.node): node.release for node in vitals}
    plan = plan_upgrade(status, releases, levels={int(node.node): node.level for node in vitals})
    facts = {
        "release": plan.release,
        "level": plan.level,
        "old": list(plan.old),
        "next": plan.next,
        "obstacles": list(plan.obstacles),
    }
    answer(facts, _told(plan, len(status.nodes), releases))
    click.get_current_context().exit(1 if plan.obstacles else 0)


def _told(plan: UpgradePlan, n_nodes: int, releases: dict[int, str]) -> str:
    if plan.obstacles:
        return "\n".join(("Not now:", *(f"  {one}" for one in plan.obstacles)))
    if not plan.old:
        return f"All {n_nodes} nodes run {plan.release}; nothing is left to upgrade."
    if releases[plan.next] == plan.release:
        return (
            f"Next is node {plan.next}, which runs a build of {plan.release} below feature level "
            f"{plan.level}: stop it, install the newer build (with pip, pass --force-reinstall), start it, "
            f"and ask again. {len(plan.old)} of {n_nodes} nodes are left."
        )
    return (
        f"Next is node {plan.next}, which runs {releases[plan.next]}: stop it, install {plan.release}, start "
        f"it, and ask again. {len(plan.old)} of {n_nodes} nodes are left."
    )
