"""`bucket versioning`, `lock`, `retain` and `legal-hold`, and the versions in `show` and `delete`."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from typing import Any, Literal

import click

import blockstore
from blockstore.errors import InvalidRequest, Unavailable
from blockstore.formatting import escape_name, format_count
from blockstore.objects.versions.locks import DAY_SECONDS, RETENTION_DAYS_MAX
from blockstore_cli.address import ObjectAddress, parse_writable_address
from blockstore_cli.files.version_output import bypass_option, format_locks, version_fields, version_option
from blockstore_cli.output import confirm, print_notice, print_result
from blockstore_cli.settings import StoreCommand, example, settings
from blockstore_cli.timestamps import format_timestamp, parse_future_times

RetentionMode = Literal["governance", "compliance"]

COUNT_SECONDS = 5.0
"""How long `show` and `delete` wait for the number of versions, which a new clone must count first."""

_DAYS = click.IntRange(1, RETENTION_DAYS_MAX)
_mode_option = click.option(
    "--mode",
    type=click.Choice(["governance", "compliance"], case_sensitive=False),
    help="Retention mode. The role write can bypass governance, and no role can bypass compliance.",
)
_yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@click.command(cls=StoreCommand, epilog=example("blockstore bucket versioning docs on"))
@click.argument("name")
@click.argument("state", type=click.Choice(["on", "suspend"], case_sensitive=False), required=False)
def versioning(name: str, state: str | None) -> None:
    """Show or set whether a bucket keeps object versions.

    A versioned bucket keeps every overwritten or deleted object until that version is deleted or expires.
    Versioning can be suspended, but not turned off, and the bucket can no longer be archived.
    """
    with settings().open() as store:
        bucket = store.bucket(name)
        if state is not None:
            bucket.set_versioning(state == "on")
        if state == "suspend" and bucket.versioning().state == "suspended":
            print_notice(
                "Overwriting or deleting a name now destroys its null version, such as one from before "
                "versioning, even if that version is not current."
            )
        _print_setting(bucket)


@click.command(cls=StoreCommand, epilog=example("blockstore bucket lock vault --mode compliance --days 30"))
@click.argument("name")
@_mode_option
@click.option("--days", type=_DAYS, help="Retain each new version for this many days.")
@click.option(
    "--no-default", is_flag=True, help="Remove the default retention. Existing versions keep theirs."
)
@_yes_option
def lock(name: str, mode: RetentionMode | None, days: int | None, no_default: bool, yes: bool) -> None:
    """Enable Object Lock, or change the default retention.

    Object Lock also enables versioning, and cannot be turned off. The default retention applies only to
    versions that are written afterward. Use `bucket retain` for existing ones.
    """
    if (mode is None) != (days is None) or (no_default and mode):
        raise click.UsageError("Pass --mode together with --days, or --no-default, or none of them.")
    with settings().open() as store:
        bucket = store.bucket(name)
        current = bucket.versioning()
        if not current.is_locked or ((mode or no_default) and (mode, days) != (current.mode, current.days)):
            question = (
                f"Change the default retention of bucket {name}"
                if current.is_locked
                else f"Object Lock cannot be turned off. Lock bucket {name}"
            )
            confirm(f"{_describe_default(mode, days)} {question}", yes)
            bucket.set_lock(mode, days, remove_default=no_default)
        _print_setting(bucket)


@click.command(
    cls=StoreCommand, epilog=example("blockstore bucket retain vault:2026.tar --mode compliance --days 365")
)
@click.argument("target", metavar="BUCKET:NAME")
@version_option
@_mode_option
@click.option("--days", type=_DAYS, help="Retain the version for this many days from now.")
@click.option("--until", metavar="DATE", help="Retain the version until this date and time.")
@click.option("--clear", is_flag=True, help="Remove the retention.")
@bypass_option
@_yes_option
def retain(
    target: str,
    version: str | None,
    mode: RetentionMode | None,
    days: int | None,
    until: str | None,
    clear: bool,
    bypass_governance: bool,
    yes: bool,
) -> None:
    """Protect an object version from deletion until a date.

    The bucket needs Object Lock. The default is the current version. A compliance retention can never be
    shortened, so the command asks first.
    """
    if (days is not None) + (until is not None) + clear != 1 or clear == (mode is not None):
        raise click.UsageError("Pass --mode with either --days or --until, or pass --clear.")
    address = parse_writable_address(target, name_needed=True)
    end = _parse_until(until) if until is not None else days and math.floor(time.time()) + days * DAY_SECONDS
    with settings().open() as store:
        bucket = store.bucket(address.bucket)
        version = bucket.version_info(address.name, version).id
        if mode == "compliance":
            confirm(
                f"No role can shorten a compliance retention. Retain version {version} of "
                f"{escape_name(str(address))} until {format_timestamp(end or 0)}",
                yes,
            )
        bucket.retain(address.name, mode, end, version=version, bypass_governance=bypass_governance)
        _print_locks(address, bucket.version_info(address.name, version))


@click.command(
    "legal-hold", cls=StoreCommand, epilog=example("blockstore bucket legal-hold vault:2026.tar on")
)
@click.argument("target", metavar="BUCKET:NAME")
@click.argument("state", type=click.Choice(["on", "off"], case_sensitive=False), required=False)
@version_option
def legal_hold(target: str, state: str | None, version: str | None) -> None:
    """Show or set the legal hold of an object version.

    A held version cannot be deleted until the hold is released, which needs the role write. The bucket needs
    Object Lock. The default is the current version.
    """
    address = parse_writable_address(target, name_needed=True)
    with settings().open() as store:
        bucket = store.bucket(address.bucket)
        version = bucket.version_info(address.name, version).id
        if state is not None:
            bucket.set_legal_hold(address.name, state == "on", version=version)
        _print_locks(address, bucket.version_info(address.name, version))


def describe_versioning(bucket: blockstore.Bucket) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the JSON fields and the table rows for `show`. A bucket without versioning has no rows."""
    setting = bucket.versioning()
    if setting.state == "off":
        return {**_setting_to_json(setting), "versions": 0}, {}
    n_versions = None
    with suppress(Unavailable):
        n_versions = bucket.usage(timeout=COUNT_SECONDS).versions
    return {**_setting_to_json(setting), "versions": n_versions}, {
        "versioning": _format_setting(setting),
        "noncurrent versions and markers": "being counted" if n_versions is None else f"{n_versions:,}",
    }


def warn_of_versions(bucket: blockstore.Bucket) -> str:
    """Return the sentences that precede the question of `delete`, which must work without an owner."""
    warning = ""
    with suppress(blockstore.BlockStoreError):
        setting = bucket.versioning(timeout=COUNT_SECONDS)
        warning = "The bucket has Object Lock. " * setting.is_locked
        if setting.state != "off" and (n_versions := bucket.usage(timeout=COUNT_SECONDS).versions):
            warning += f"All noncurrent versions and delete markers ({n_versions:,}) will be lost. "
    return warning


def _parse_until(text: str) -> int:
    times = parse_future_times(text)
    if not times or not 1970 < times[-1].year < 9999 or times[-1].timestamp() <= time.time():
        raise InvalidRequest(
            f"{text!r} is not a date in the future. Use a form such as '2036-11-23 18:30', 'tomorrow' or "
            "'in 30 days'."
        )
    return math.floor(times[-1].timestamp())


def _describe_default(mode: RetentionMode | None, days: int | None) -> str:
    if days is None:
        return "New versions will have no retention by default."
    subject = "No role" if mode == "compliance" else "Only an explicit bypass"
    return f"{subject} will be able to delete a new version for {format_count(days, 'day')}."


def _format_setting(setting: blockstore.Versioning) -> str:
    if not setting.is_locked:
        return setting.state
    default = (
        f"a default {setting.mode} retention of {format_count(setting.days, 'day')}"
        if setting.days
        else "no default retention"
    )
    deletion = ", but writes are refused because the bucket's deletion has begun" * setting.is_deleting
    return f"enabled, with Object Lock and {default}{deletion}"


def _setting_to_json(setting: blockstore.Versioning) -> dict[str, Any]:
    return {
        "versioning": setting.state,
        "object_lock": setting.is_locked,
        "retention_mode": setting.mode,
        "retention_days": setting.days,
        "deleting": setting.is_deleting,
    }


def _print_setting(bucket: blockstore.Bucket) -> None:
    setting = bucket.versioning()
    print_result(
        {"name": bucket.name, **_setting_to_json(setting)},
        f"Versioning of {bucket.name} is {_format_setting(setting)}.",
    )


def _print_locks(address: ObjectAddress, version: blockstore.VersionInfo) -> None:
    print_result(
        {"name": address.name, **version_fields(version)},
        f"Version {version.id} of {escape_name(str(address))}: {format_locks(version) or 'no lock'}.",
    )
