"""The `blockstore watch` and `blockstore subscription` commands."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Sequence
from typing import Any

import click
from msgspec.structs import asdict

import blockstore
from blockstore.errors import InvalidRequest, of_path
from blockstore.formatting import escape_name, format_duration, format_size
from blockstore_cli.address import parse_writable_address
from blockstore_cli.output import confirm, format_table, print_notice, print_result
from blockstore_cli.settings import CommandGroup, StoreCommand, example, settings
from blockstore_cli.signals import interrupt_on_termination
from blockstore_cli.volumes.kinds import open_volume

type Watchable = blockstore.Bucket | blockstore.FileTree

KINDS = "added", "changed", "removed", "attributes", "renamed"
EXISTING_HELP = "Begin a new subscription with what exists. This is the default if it has a name."


def _open(store: blockstore.Store, name: str) -> Watchable:
    _, volume = open_volume(store, name)
    if isinstance(volume, blockstore.BlockDevice):
        raise InvalidRequest(f"{name!r} is a block device, which has no subscriptions.")
    return volume


@click.command(
    cls=StoreCommand,
    is_server=True,
    epilog=example("blockstore watch photos:incoming/ --subscription thumbnails -- ./resize"),
)
@click.argument("address", metavar="VOLUME[:PREFIX]")
@click.argument("command", nargs=-1, metavar="[-- COMMAND]")
@click.option("--subscription", metavar="NAME", help="Keep the position in the store under this name.")
@click.option("--existing/--no-existing", default=None, help=EXISTING_HELP)
@click.option("--kind", "kinds", multiple=True, type=click.Choice(KINDS), help="Skip other kinds.")
@click.option("--catch-up", is_flag=True, help="After an overflow, report what was written since.")
@click.option("--no-wait", is_flag=True, help="Exit when no change is left.")
def watch(
    address: str,
    command: tuple[str, ...],
    subscription: str | None,
    existing: bool | None,
    kinds: tuple[str, ...],
    catch_up: bool,
    no_wait: bool,
) -> None:
    """Print each change of a bucket or file tree, or run a command for it.

    Without --kind, COMMAND runs for each new or changed file that is closed and still exists. It gets
    VOLUME:NAME as its last argument, without a shell, and each JSON field in a variable such as CHANGE_KIND.
    If it fails, the watch exits with its code, and the change stays unconfirmed. A printed change is
    confirmed even if the pipe's reader never handles it.
    """
    place = parse_writable_address(address)
    with interrupt_on_termination(), settings().open() as store:
        volume = _open(store, place.bucket)
        with volume.watch(
            place.name,
            subscription=subscription,
            existing=existing,
            catch_up=catch_up,
            renames="renamed" in kinds if kinds else not command,
            idle_timeout=0 if no_wait else None,
        ) as changes:
            print_notice(f"Watching {escape_name(address)}.")
            for change in changes:
                if kinds and change.kind not in kinds:
                    continue
                if not command:
                    was = f"{escape_name(change.was)} -> " if change.was else ""
                    print_result(_report(change), f"{change.kind} {was}{escape_name(change.name)}")
                elif kinds:
                    _exit_if_failed(_run(command, volume.name, change), change)
                else:
                    _handle_arrival(command, volume, change)


def _handle_arrival(command: Sequence[str], volume: Watchable, change: blockstore.FeedChange) -> None:
    """Run the command for a complete file. If the file is gone, a later change says where it went."""
    if change.kind not in ("added", "changed") or change.is_directory:
        return
    if not change.is_closed:
        print_notice(f"Skipping {escape_name(change.name)}, which is still open or incomplete.")
    elif volume.exists(change.name):
        _exit_if_failed(_run(command, volume.name, change), change)


def _report(change: blockstore.FeedChange) -> dict[str, Any]:
    fields = ("id", "kind", "name", "was", "sequence", "time", "version_id", "is_directory", "is_closed")
    size = change.info.size if change.info else change.stat.st_size if change.stat else None
    return {field: getattr(change, field) for field in fields} | {"size": size}


def _run(command: Sequence[str], volume: str, change: blockstore.FeedChange) -> int:
    """Return the command's exit code. The volume's name keeps its argument from looking like an option."""
    fields = _report(change).items()
    variables = {f"CHANGE_{field.upper()}": _format_variable(value) for field, value in fields}
    try:
        return subprocess.call(
            [*command, f"{volume}:{change.name}"], env=os.environ | variables, stdin=subprocess.DEVNULL
        )
    except OSError as error:
        raise of_path(error, command[0]) from error


def _format_variable(value: object) -> str:
    return value if isinstance(value, str) else "" if value is None else json.dumps(value)


def _exit_if_failed(code: int, change: blockstore.FeedChange) -> None:
    if code:
        print_notice(f"The command failed for {escape_name(change.name)}, so that change is not confirmed.")
        raise click.exceptions.Exit(code if code > 0 else 128 - code)


@click.group(cls=CommandGroup)
def subscription() -> None:
    """Manage the subscriptions to a volume's changes."""


@subscription.command(epilog=example("blockstore subscription create photos:incoming/ thumbnails"))
@click.argument("address", metavar="VOLUME[:PREFIX]")
@click.argument("name")
@click.option("--existing/--no-existing", default=True, help="Begin with what exists. This is the default.")
@click.option(
    "--consumer", metavar="CREDENTIAL", help="Let this credential read it, even with the role read."
)
def create(address: str, name: str, existing: bool, consumer: str | None) -> None:
    """Start collecting changes before their consumer runs."""
    place = parse_writable_address(address)
    with settings().open() as store:
        _open(store, place.bucket).create_subscription(name, place.name, existing=existing, consumer=consumer)
    print_result({"volume": place.bucket, "name": name}, f"Created subscription {name}.")


@subscription.command("list", epilog=example("blockstore subscription list photos"))
@click.argument("volume")
def list_subscriptions(volume: str) -> None:
    """List a volume's subscriptions and their backlogs."""
    with settings().open() as store:
        subscriptions = _open(store, volume).subscriptions()
    header = "NAME", "PREFIX", "CONSUMER", "BACKLOG", "STATE"
    rows = [
        (each.name, escape_name(each.prefix), each.webhook or each.consumer, *_describe_backlog(each))
        for each in subscriptions
    ]
    text = format_table(header, rows) if rows else f"{volume} has no subscriptions."
    print_result([asdict(each) for each in subscriptions], text)


def _describe_backlog(each: blockstore.Subscription) -> tuple[str, str]:
    state = "overflowed" if each.is_overflowed else "listing" if each.is_listing else "current"
    if state == "current" and each.waiting_since is not None:
        state = f"waiting for {format_duration(max(0.0, time.time() - each.waiting_since))}"
    return f"{each.backlog:,} ({format_size(each.backlog_bytes)})", state


@subscription.command(epilog=example("blockstore subscription delete photos thumbnails"))
@click.argument("volume")
@click.argument("name")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
def delete(volume: str, name: str, yes: bool) -> None:
    """Delete a subscription and the changes that it has not delivered."""
    with settings().open() as store:
        opened = _open(store, volume)
        confirm(f"Delete subscription {escape_name(name)} of {volume} with its backlog", yes)
        opened.delete_subscription(name)
    print_result({"volume": volume, "name": name}, f"Deleted subscription {name}.")
