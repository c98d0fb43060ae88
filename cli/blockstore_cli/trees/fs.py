"""`blockstore fs`: the command group for file trees."""

from __future__ import annotations

from collections import Counter

import click

from blockstore.errors import Corrupt, InvalidRequest
from blockstore_cli.files.find import fs_find
from blockstore_cli.output import ProgressLine, print_result
from blockstore_cli.settings import CommandGroup, example, settings
from blockstore_cli.trees.cp import cp
from blockstore_cli.trees.file_commands import cat, du, ls, mkdir, mv, rm, stat_files
from blockstore_cli.trees.history import diff, log, restore
from blockstore_cli.volumes.common_commands import add_volume_commands, create_volume, new_volume_options
from blockstore_cli.volumes.kinds import TREE
from blockstore_cli.volumes.log_deletes import build_log_deletes

LINES_MAX = 100


@click.group(cls=CommandGroup)
def fs() -> None:
    """Manage file trees and the files in them.

    A file tree holds directories, files and links. A path in a tree has the form TREE[@SNAPSHOT]:/PATH.
    """


@fs.command(
    "create", epilog=example("blockstore fs create home", "blockstore fs create home --policy 'ec(4,2)'")
)
@click.argument("name")
@new_volume_options
def create(name: str, policy: str, durability: str | None, exist_ok: bool) -> None:
    """Create an empty file tree.

    If --store is a missing or empty directory, an embedded store is created there first.
    """
    tree = create_volume(TREE, name, policy=policy, durability=durability, exist_ok=exist_ok)
    print_result(
        {"name": name, "policy": tree.policy},
        f"File tree {name} is ready, with storage policy {tree.policy}.",
    )


@fs.command("check", epilog=example("blockstore fs check home", "blockstore fs check home --repair"))
@click.argument("name")
@click.option("--repair", is_flag=True, help="Repair the problems that can be fixed. The tree may be in use.")
@click.option(
    "--offline",
    is_flag=True,
    help=(
        "With --repair, also delete the data of writes that crashed clients never finished. Stop all "
        "clients that write to the tree first."
    ),
)
def check(name: str, repair: bool, offline: bool) -> None:
    """Check a file tree for inconsistencies.

    The exit code is 74 if any problem remains unrepaired. Deleted files that still use space are not damage,
    because clients reclaim them. Only --repair --offline lists them, and reclaims them immediately.
    """
    if offline and not repair:
        raise InvalidRequest("--offline requires --repair.")
    checked = ProgressLine("checked", 0, 0)
    with settings().open() as store:
        problems, n_repaired = store.file_tree(name).check(
            repair=repair,
            offline=offline,
            ignore_deleted=not offline,
            on_checked=lambda n_keys: checked.advance(n_keys, 0),
        )
    checked.end()
    n_unrepaired = len(problems) - n_repaired
    lines = [
        problem if count == 1 else f"{problem} ({count:,} times)"
        for problem, count in Counter(problems).items()
    ]
    if len(lines) > LINES_MAX:
        lines[LINES_MAX:] = ["Pass --json to list all problems."]
    text = "\n".join([*lines, f"Problems: {len(problems):,} found, {n_repaired:,} repaired."])
    print_result(
        {"name": name, "problems": problems, "mended": n_repaired},
        text if problems else f"No problems found in file tree {name}.",
    )
    if n_unrepaired:
        click.get_current_context().exit(Corrupt.exit_code)


@fs.command("enforce-acls", epilog=example("blockstore fs enforce-acls home on"))
@click.argument("name")
@click.argument("state", type=click.Choice(["on", "off"], case_sensitive=False), required=False)
def enforce_acls(name: str, state: str | None) -> None:
    """Show or set whether mounts enforce POSIX ACLs.

    The setting applies to mounts with --allow-other and to Kubernetes volumes, when they are next mounted. It
    is initially on, except in trees created before release 0.4.0.
    """
    with settings().open() as store:
        tree = store.file_tree(name)
        if state is not None:
            tree.set_acl_enforcement(state == "on")
        is_on = tree.acl_enforcement()
    advice = " Unmount the tree and mount it again wherever it is mounted." if state else ""
    print_result(
        {"name": name, "enforce_acls": is_on},
        f"ACL enforcement is {'on' if is_on else 'off'} for file tree {name}.{advice}",
    )


@fs.command("upgrade", epilog=example("blockstore fs upgrade home"))
@click.argument("name")
@click.option(
    "--yes", is_flag=True, expose_value=False, help="Has no effect, because the command never asks."
)
def upgrade(name: str) -> None:
    """Upgrade a file tree to the current format.

    The current format makes small writes to large files faster. The first write into one of the tree's files
    also upgrades it. The upgrade cannot be undone.
    """
    with settings().open() as store:
        is_new = store.file_tree(name).upgrade()
    outcome = "was upgraded. Small writes to large files are now faster"
    print_result(
        {"name": name, "upgraded": is_new}, f"File tree {name} {outcome if is_new else 'needs no upgrade'}."
    )


for command in (ls, stat_files, fs_find, du, cat, cp, mkdir, mv, rm, log, diff, restore):
    fs.add_command(command)
fs.add_command(build_log_deletes("fs", "files"))
add_volume_commands(fs, TREE)
