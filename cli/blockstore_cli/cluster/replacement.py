"""The options and the output of `cluster join --replace`."""

from __future__ import annotations

import click

from blockstore.daemon.setup.replacement_plan import ReplacementPlan
from blockstore_cli.cluster.machines import is_default
from blockstore_cli.output import confirm, print_notice

replace_option = click.option(
    "--replace",
    "targets",
    multiple=True,
    metavar="NODE|MACHINE",
    help="Permanently remove this dead node, or all nodes of this dead machine. Can be repeated.",
)
accept_loss_option = click.option(
    "--accept-loss",
    is_flag=True,
    help="With --replace, give up data that only the old nodes have. Requires an admin credential.",
)


def confirm_loss(plan: ReplacementPlan, yes: bool) -> None:
    """Ask before data is given up."""
    confirm(f"Replace {_describe(plan)}, and permanently lose any data that cannot be rebuilt", yes)


def take_over_location(
    plan: ReplacementPlan, machine: str, zone: tuple[str, ...]
) -> tuple[str, tuple[str, ...]]:
    """Return the machine and zone for the new nodes, by default those of the old ones."""
    return (
        plan.machine if plan.machine and is_default("machine") else machine,
        plan.zone if is_default("zone") else zone,
    )


def report_replaced(plan: ReplacementPlan | None) -> dict[str, list[int]]:
    """Print which nodes were replaced, and return the JSON field that lists them."""
    if plan is None:
        return {}
    if not plan.nodes:
        print_notice("No node was left to replace.")
        return {"replaced": []}
    print_notice(f"Replaced {_describe(plan)}. Run `blockstore cluster status` to follow the rebuild.")
    return {"replaced": list(plan.nodes)}


def _describe(plan: ReplacementPlan) -> str:
    return f"node{'' if len(plan.nodes) == 1 else 's'} {', '.join(map(str, plan.nodes))}"
