"""The `blockstore mirror` commands that never affect the other site."""

from __future__ import annotations

import click

from blockstore.errors import NotFound
from blockstore_cli.output import confirm, print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings


@click.command(
    "cancel-demotion", cls=StoreCommand, epilog=example("blockstore mirror cancel-demotion photos")
)
@click.argument("names", nargs=-1, required=True)
def cancel_demotion(names: tuple[str, ...]) -> None:
    """Make a demoted volume the primary again.

    The command is refused once the other site has begun to take over, and never makes that site step down.
    """
    with settings().open() as store:
        for name in names:
            store.cancel_demotion(name)
            print_result({"name": name, "role": "primary"}, f"{name} is the primary and accepts writes.")


@click.command(cls=StoreCommand, epilog=example("blockstore mirror detach photos"))
@click.argument("names", nargs=-1, required=True)
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
def detach(names: tuple[str, ...], yes: bool) -> None:
    """Turn one side of a pair into an ordinary, writable volume.

    The volume keeps the data that it shows now. The volume at the other site keeps its data and role, and the
    two can never be paired again.
    """
    with settings().open() as store:
        confirm(f"A detached volume can never rejoin its pair.\nDetach {', '.join(names)}", yes)
        for name in names:
            store.detach(name)
            print_result({"name": name, "role": None}, f"{name} is an ordinary volume and accepts writes.")


@click.command(
    "lost-writes",
    cls=StoreCommand,
    epilog=example("blockstore mirror lost-writes photos", "blockstore mirror lost-writes home@diverged-1"),
)
@click.argument("target", metavar="NAME[@SNAPSHOT]")
@click.pass_context
def lost_writes(context: click.Context, target: str) -> None:
    """List the writes that never reached the other site.

    Run this at the site that has the snapshot diverged-N or unverified-N. It lists the changes from the last
    state that both sites had to that snapshot, in the format of `snapshot diff`, `fs diff` or `block diff`.
    """
    from blockstore.mirroring.continuity import base_name
    from blockstore_cli.trees import history
    from blockstore_cli.volumes import block, snapshot

    name, _, chosen = target.partition("@")
    kind, names = _fetch_snapshot_names(name)
    kept = _choose_kept(name, chosen, names)
    diff, group = {
        "bucket": (snapshot.diff, "snapshot"),
        "tree": (history.diff, "fs"),
        "block": (block.diff, "block"),
    }[kind]
    if base_name(kept) not in names:
        error = NotFound(f"common base of {name}@{kept}", "snapshot", base_name(kept))
        error.next_step = (
            "It was deleted, the sites had no common snapshot, or an earlier release kept the state. Compare "
            f"with the current state instead: `blockstore {group} diff {name}@{kept}`."
        )
        raise error
    print_notice(f"Changes in {name}@{kept} since the last state that both sites had:")
    context.invoke(diff, since=f"{name}@{base_name(kept)}", until=f"{name}@{kept}")


def _fetch_snapshot_names(name: str) -> tuple[str, list[str]]:
    """Return the volume's kind and the names of its snapshots."""
    from blockstore.api.store import Store
    from blockstore.client.history import fetch_snapshots
    from blockstore.config import OPERATION_SECONDS

    async def fetch(opened: Store) -> tuple[str, list[str]]:
        session = await opened._find_session(name, OPERATION_SECONDS)
        return session.kind, [record.name for record in await fetch_snapshots(session, OPERATION_SECONDS)]

    with settings().open() as store:
        return store.bridge.run(fetch)


def _choose_kept(name: str, chosen: str, snapshots: list[str]) -> str:
    from blockstore.mirroring.pair import is_diverged_name

    kept = [snapshot for snapshot in snapshots if is_diverged_name(snapshot) and chosen in ("", snapshot)]
    if not kept:
        what = f"snapshot {chosen!r}" if chosen else "snapshot"
        error = NotFound(f"{what} of {name!r} with diverged writes", "snapshot", chosen)
        error.next_step = (
            "Only the site that gave way has one, once it has reached the other site. `blockstore mirror "
            "status` there names it."
        )
        raise error
    if len(kept) > 1:
        choices = ", ".join(f"{name}@{snapshot}" for snapshot in kept)
        raise click.UsageError(f"{name} has diverged several times. Name one of {choices}.")
    return kept[0]
