"""The command `cluster accept-loss`."""

from __future__ import annotations

import click

import blockstore
from blockstore.admin.accept_loss import find_problems
from blockstore_cli.output import confirm, print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings


@click.command(
    "accept-loss",
    cls=StoreCommand,
    epilog=example(
        "blockstore cluster accept-loss photos", "blockstore cluster accept-loss photos --discard"
    ),
)
@click.argument("volume")
@click.option(
    "--discard", is_flag=True, help="Delete the records of writes that status reports as `writes-lost`."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def accept_loss(volume: str, discard: bool, yes: bool) -> None:
    """Let a volume continue from the available copies of its latest writes.

    Use this if status reports `volume-waiting` and you cannot start any of the nodes that it names. Writes
    are then lost only if the disk with the available copy is damaged.

    Use it for `volume-damaged` if the newest journal file is missing, short or unreadable, and you cannot put
    it back. The writes and snapshots that it lacks are then given up, and their data is deleted.
    """
    with settings().open() as store:
        problems = find_problems(store.status(), volume, discard=discard)
        for fact in problems:
            print_notice(fact.what)
        is_waiting = any(fact.code == "volume-waiting" for fact in problems)
        if discard:
            confirm(f"Permanently delete the records of the writes that {volume!r} has lost", yes)
        elif is_waiting:
            confirm(f"Continue without waiting, and risk losing the latest writes to {volume!r}", yes)
        else:
            confirm(f"Permanently give up the writes and snapshots that the journal of {volume!r} lacks", yes)
        earlier = _fetch_losses(store, volume)
        store.accept_loss(volume, discard=discard)
        losses = [loss for loss in _fetch_losses(store, volume) if loss not in earlier]
    if discard:
        text = f"Discarded the lost writes of {volume!r}."
    elif losses:
        text = f"{' '.join(losses)} Those writes and snapshots are undone. Check any clones and mirrors."
    else:
        text = f"Volume {volume!r} continues from the available copy of its journal."
    print_result({"volume": volume, "discarded": discard}, text)


def _fetch_losses(store: blockstore.Store, volume: str) -> list[str]:
    """Return the descriptions of the volume's accepted losses."""
    return [event.text for event in store.audit_trail(volume=volume, kind="loss-accepted").events]
