"""`set-policy`: converting a volume to another storage policy.

The command only shows the progress. The conversion continues if the command exits.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Sequence
from typing import Any

import click

import blockstore
from blockstore.admin.class_move import check_move_fits, list_stall_causes
from blockstore.admin.stored_policy import find_class_name
from blockstore.errors import InvalidRequest, NoSpace, Unavailable
from blockstore_cli.output import ProgressLine, print_notice, print_result
from blockstore_cli.volumes.clones import format_clone_names

POLL_SECONDS = 0.5
SPACE_CHECK_POLLS = 20
"""After this many polls without progress, the command looks for the cause."""
STALL_NOTICE_POLLS = 120
"""After this many polls without progress, the command says so, whatever the cause."""

policy_argument = click.argument("policy", default="")
durability_option = click.option(
    "--durability", help="Set a durability target, such as '9 nines', instead of POLICY."
)
no_wait_option = click.option(
    "--no-wait", is_flag=True, help="Return immediately and convert the data in the background."
)


def convert(
    store: blockstore.Store,
    fetch_stats: Callable[[], dict[str, Any]],
    noun: str,
    name: str,
    policy: str,
    durability: str | None,
    *,
    wait: bool,
) -> None:
    """Change the volume's policy and, with `wait`, show progress until all data is converted.

    Raises:
        NoSpace: The volume cannot fit into the target class, and nothing was changed. Or the conversion has
            stalled because that class is full, and the new policy stays in effect.
    """
    if not policy and not durability:
        raise InvalidRequest(
            "Specify a storage policy, such as 'replicated(3)', or a durability target, such as "
            "--durability '9 nines'."
        )
    list_views = {"bucket": store.buckets, "fs": store.file_trees, "block": store.block_devices}[noun]
    views = list_views()
    previous = next((view for view in views if view.name == name), None)
    class_note = ""
    if previous and policy and find_class_name(policy) != find_class_name(previous.policy):
        check_move_fits(store.status(), previous, fetch_stats(), policy)
        class_note = _describe_shared_move(noun, previous, views, find_class_name(policy))
    view = store.change_policy(name, policy or None, durability=durability)
    report = {"name": name, "policy": view.policy}
    if not wait:
        print_result(
            report,
            f"{name} now uses storage policy {view.policy}. Existing data is being converted in the "
            + (
                f"background. {class_note}"
                if class_note
                else "background, except data that a clone shares with its source."
            ),
        )
        return
    while int((stats := fetch_stats())["epoch"]) < view.epoch:
        time.sleep(POLL_SECONDS / 10)  # The previous owner is still responding and knows only the old policy.
    n_bytes = remaining = int(stats["bytes_of_former_policy"])
    progress = ProgressLine("converted", 1, n_bytes)
    n_stalled_polls = 0
    reported: set[str] = set()
    try:
        while remaining:
            time.sleep(POLL_SECONDS)
            stats = fetch_stats()
            before, remaining = remaining, int(stats["bytes_of_former_policy"])
            progress.advance(0, max(n_bytes - remaining - progress.bytes, 0))
            n_stalled_polls = 0 if remaining < before else n_stalled_polls + 1
            if n_stalled_polls and n_stalled_polls % SPACE_CHECK_POLLS == 0:
                _explain_stall(store, noun, view, previous, reported)
            if n_stalled_polls == STALL_NOTICE_POLLS and not reported:
                print_notice(
                    f"The conversion of {name} is making no progress. Check `blockstore cluster status` and "
                    "`blockstore df`. If you interrupt this command, the conversion continues."
                )
    except KeyboardInterrupt:
        print_notice(f"The conversion of {name} continues in the background.")
        raise
    finally:
        progress.end()
    print_result(report, _describe_result(name, view.policy, stats, class_note))


def _explain_stall(
    store: blockstore.Store,
    noun: str,
    view: blockstore.VolumeView,
    previous: blockstore.VolumeView | None,
    reported: set[str],
) -> None:
    """Print the causes of a stall that are not in `reported` and add them, or raise NoSpace."""
    try:
        status = store.status()
    except Unavailable:  # The next check tries again.
        return
    _check_space(status, noun, view, previous)
    for cause in list_stall_causes(status, view):
        if cause not in reported:
            reported.add(cause)
            print_notice(
                f"The conversion of {view.name} is making no progress. {cause} If you interrupt this "
                "command, the conversion continues."
            )


def _check_space(
    status: blockstore.Status, noun: str, view: blockstore.VolumeView, previous: blockstore.VolumeView | None
) -> None:
    """Raise NoSpace, with the way forward and the way back, if the class of the new policy is full."""
    disk_class = find_class_name(view.policy)
    if not any(entry.is_full for entry in status.classes if entry.name == disk_class):
        return
    is_known = previous is not None and previous.policy != view.policy
    former = shlex.quote(previous.policy) if previous and is_known else "FORMER_POLICY"
    option = f" --class {disk_class}" if disk_class != "default" else ""
    error = NoSpace(f"the disks of class {disk_class}, so the conversion of {view.name} has stalled")
    error.next_step = (
        f"All data is still readable, but {view.name} keeps the policy {view.policy}, so writes to it can "
        f"fail. The conversion resumes when you delete data or run `blockstore node add-disk{option}`. To go "
        f"back, run `blockstore {noun} set-policy {view.name} {former}`."
    )
    raise error


def _describe_shared_move(
    noun: str, source: blockstore.VolumeView, views: Sequence[blockstore.VolumeView], disk_class: str
) -> str:
    """Say what a move to another class means for the volume's clones, or return "" if it has none."""
    clones = sorted(view.name for view in views if source.volume in view.bases)
    if not clones:
        return ""
    return (
        f"Data that it shares with its clones ({format_clone_names(clones)}) keeps its number of copies or "
        f"shards. If the new policy has the same number, that data moves to class {disk_class} too, and the "
        "clones read it there. Otherwise it stays where it is. To give a clone its own copy in its own "
        f"class, run `blockstore {noun} flatten CLONE`."
    )


def _describe_result(name: str, policy: str, stats: dict[str, Any], class_note: str) -> str:
    """Describe a finished conversion, which skips the chunks that clones share with their source."""
    exceptions: list[str] = []
    if class_note:
        exceptions.append(class_note)
    elif stats.get("kept_for_clones_chunks"):
        exceptions.append(
            "Data that it shares with its clones keeps its current redundancy and disk space until those "
            "clones are flattened or deleted."
        )
    if stats.get("foreign_chunks"):
        exceptions.append(
            f"Data that it shares with its source keeps its current policy until you flatten {name}."
        )
    if not exceptions:
        return f"All data in {name} now uses storage policy {policy}."
    return " ".join([f"{name} now uses storage policy {policy}.", *exceptions])
