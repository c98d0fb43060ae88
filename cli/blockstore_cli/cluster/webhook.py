"""`blockstore webhook`: the HTTP receivers of changes."""

from __future__ import annotations

import click
from msgspec.structs import asdict

import blockstore
from blockstore.errors import InvalidRequest
from blockstore_cli.address import parse_writable_address
from blockstore_cli.output import format_table, print_result
from blockstore_cli.settings import CommandGroup, example, settings

SECRET_BYTES_MAX = 16_384
_ADD = "blockstore webhook add indexer https://indexer.example/events --volumes 'photos*' --token-file token"
_SUBSCRIBE = "blockstore webhook subscribe indexer photos:incoming/"


@click.group(cls=CommandGroup, epilog=example(_ADD, _SUBSCRIBE))
def webhook() -> None:
    """Post changes to HTTP receivers."""


@webhook.command(epilog=example(_ADD))
@click.argument("name")
@click.argument("url")
@click.option("--volumes", metavar="PATTERN", required=True, help="Volumes that may use it.")
@click.option("--token-file", metavar="FILE", help="Read a bearer token from FILE.")
def add(name: str, url: str, volumes: str, token_file: str | None) -> None:
    """Add or replace a webhook.

    To keep a secret URL out of the arguments, pass - and write it to standard input.
    """
    token = None if token_file is None else _read_secret(token_file, "the token")
    url = _read_secret(url, "the URL") if url == "-" else url
    with settings().open(create=True) as store:
        added = store.add_webhook(name, url, volumes=volumes, token=token)
    print_result(asdict(added), f"Added webhook {name}. S3 clients refer to it as {added.arn}.")


def _read_secret(path: str, subject: str) -> str:
    try:
        with click.open_file(path, "rb") as file:
            content: bytes = file.read(SECRET_BYTES_MAX)
    except OSError as error:  # The path may be a token that was passed by mistake.
        raise InvalidRequest(f"Cannot read the file with {subject}: {error.strerror}.") from None
    if not (secret := content.decode("utf-8-sig", errors="replace").strip()):
        raise InvalidRequest(f"The file with {subject} is empty.")
    return secret


@webhook.command(epilog=example(_SUBSCRIBE))
@click.argument("name")
@click.argument("address", metavar="VOLUME[:PREFIX]")
@click.option("--existing", is_flag=True, help="First report what exists.")
def subscribe(name: str, address: str, existing: bool) -> None:
    """Post a bucket's or file tree's changes."""
    source = parse_writable_address(address)
    with settings().open() as store:
        subscription = store.subscribe_webhook(name, source.bucket, prefix=source.name, existing=existing)
    print_result(
        {"webhook": name, "volume": source.bucket, "subscription": subscription},
        f"Webhook {name} receives the changes of {source} through subscription {subscription}.",
    )


@webhook.command("list", epilog=example("blockstore webhook list"))
def list_webhooks() -> None:
    """List webhooks, backlogs and errors."""
    with settings().open() as store:
        webhooks, deliveries = store.webhooks(), store.webhook_deliveries()
    rows = [(each.name, each.origin or "hidden", each.volumes, each.arn) for each in webhooks]
    text = format_table(("NAME", "RECEIVER", "VOLUMES", "ARN"), rows) if rows else "There are no webhooks."
    if deliveries:
        header = ("WEBHOOK", "SOURCE", "SUBSCRIPTION", "BACKLOG", "STATE", "LAST ERROR")
        text += "\n\n" + format_table(header, map(_format_delivery, deliveries), right="BACKLOG")
    print_result({"webhooks": [*map(asdict, webhooks)], "deliveries": [*map(asdict, deliveries)]}, text)


def _format_delivery(each: blockstore.WebhookDelivery) -> tuple[str, ...]:
    state = ("failing" if each.is_failing else "ok") + (", missed changes" if each.overflowed_at else "")
    source = f"{each.volume}:{each.prefix}"
    return each.webhook, source, each.subscription, f"{each.backlog:,}", state, each.last_error or ""


@webhook.command(epilog=example("blockstore webhook remove indexer"))
@click.argument("name")
@click.option("--force", is_flag=True, help="Also delete its subscriptions and undelivered events.")
def remove(name: str, force: bool) -> None:
    """Remove a webhook that has no subscriptions."""
    with settings().open() as store:
        store.remove_webhook(name, force=force)
    print_result({"name": name, "removed": True}, f"Removed webhook {name}.")
