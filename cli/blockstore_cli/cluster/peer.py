"""`blockstore peer`: the other clusters with which a store mirrors volumes."""

from __future__ import annotations

from dataclasses import asdict

import click

from blockstore.formatting import format_size
from blockstore_cli.output import format_table, print_notice, print_result
from blockstore_cli.settings import CommandGroup, example, settings

_ADD = "blockstore peer add berlin tcp://b1:7440,b2:7440 --peer-credentials munich.pem --rate 50MB/s"


@click.group(cls=CommandGroup, epilog=example(_ADD, "blockstore peer list"))
def peer() -> None:
    """Manage the clusters that volumes are mirrored with."""


@peer.command(epilog=example(_ADD))
@click.argument("name")
@click.argument("address")
@click.option(
    "--peer-credentials",
    metavar="FILE",
    help="Credential that the peer issued with the role mirror. Required if the peer uses TLS.",
)
@click.option("--rate", metavar="RATE", help="Limit copying from the peer, such as 50MB/s.")
def add(name: str, address: str, peer_credentials: str | None, rate: str | None) -> None:
    """Add a peer, or replace all its settings.

    The command connects to ADDRESS first, and then stores the credential in this store. The nodes of this
    store must be able to reach every node of the peer.
    """
    with settings().open(create=True) as store:
        added = store.add_peer(name, address, credentials=peer_credentials, rate=rate)
    if added.credential_role not in (None, "mirror"):
        print_notice(
            f"Warning: the credential has the role {added.credential_role} at peer {name}, but mirroring "
            "needs the role mirror, which can copy volumes and cannot change their data. At the peer, run "
            "`blockstore credential create NAME --role mirror --out NAME.pem`. Then repeat this command with "
            "that file."
        )
    print_result(
        asdict(added),
        f"Added peer {name}. To copy a volume from it, run `blockstore mirror add VOLUME --peer {name}`.",
    )


@peer.command("list", epilog=example("blockstore peer list"))
def list_peers() -> None:
    """List the peers."""
    with settings().open() as store:
        peers = store.peers()
    rows = [
        (
            entry.name,
            entry.address,
            f"{format_size(entry.rate)}/s" if entry.rate else "unlimited",
            "yes" if entry.has_credential else "no",
        )
        for entry in peers
    ]
    table = format_table(("NAME", "ADDRESS", "RATE", "TLS"), rows)
    report = [asdict(entry) for entry in peers]
    for fields in report:
        del fields["credential_role"]  # A listing does not contact the peers.
    print_result(report, table or "There are no peers.")


@peer.command(epilog=example("blockstore peer remove berlin"))
@click.argument("name")
def remove(name: str) -> None:
    """Remove a peer that no mirror uses.

    The stored credential is deleted, but stays valid until the peer revokes it.
    """
    with settings().open() as store:
        store.remove_peer(name)
    print_result({"name": name, "removed": True}, f"Removed peer {name}.")
