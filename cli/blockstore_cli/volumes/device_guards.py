"""The checks and messages of commands that change a block device which an NBD gateway may be using."""

from __future__ import annotations

import click

import blockstore
from blockstore.api.internal import bridge_of, resources_of
from blockstore.backup.volume import BackupVolume
from blockstore.config import OPERATION_SECONDS
from blockstore.devices.claims import DeviceClaim, device_in_use
from blockstore.devices.guards import ClaimStatus, fetch_claim_status, take_over_guarded
from blockstore.formatting import escape_name
from blockstore_cli.output import print_notice
from blockstore_cli.timestamps import format_timestamp

force_option = click.option(
    "--force",
    is_flag=True,
    help=(
        "Continue even if an NBD gateway is using the block device. Its client loses the disk, and every "
        "gateway refuses the device until you run `nbd forget`."
    ),
)


def fetch_status(volume: BackupVolume) -> ClaimStatus:
    """Return the claim of a device that need not have a readable header."""
    return volume.run(lambda session: fetch_claim_status(session, OPERATION_SECONDS))


def check_claim(name: str, status: ClaimStatus, force: bool) -> str:
    """Refuse a device that is in use unless `force` is set. Return the warning that starts the prompt."""
    if not status.in_use:
        return ""
    if not force:
        raise device_in_use(name, DeviceClaim(status.host, status.server, status.since))
    return f"The NBD client on host {escape_name(status.host)} will lose its disk. "


def open_unclaimed(
    store: blockstore.Store, view: blockstore.VolumeView, force: bool
) -> blockstore.BlockDevice:
    """Open a device for writing, atomically refusing it if it is in use, or fencing it with `force`."""
    bridge = bridge_of(store)
    writer = bridge.run(
        lambda opened: take_over_guarded(
            resources_of(opened).find_session(view), bridge.new_wake, OPERATION_SECONDS, force=force
        )
    )
    return blockstore.BlockDevice(bridge, view, writer.size, writer)


def report_fence(device: blockstore.BlockDevice) -> None:
    """Say how to serve the device again, if it is fenced."""
    status = device.claim_status()
    if status.fenced:
        guest = f"the guest on host {escape_name(status.host)}" if status.host else "its guest"
        print_notice(
            f"Every NBD gateway now refuses {device.name}. Stop {guest}, then run `blockstore nbd forget "
            f"{device.name}` there, with the gateway's --state directory."
        )


def describe_claim(device: blockstore.BlockDevice) -> tuple[dict[str, object], dict[str, str]]:
    """Return the JSON fields and the table rows for `block show`."""
    status = device.claim_status()
    gateway = escape_name(f"host {status.host} ({status.server})")
    rows = {"in use by": "no NBD gateway"}
    if status.in_use:
        rows = {"in use by": f"{gateway} since {format_timestamp(status.since)}"}
    if status.fenced:
        cause = (
            f"an operation was forced while {gateway} used it" if status.host else "a delete did not finish"
        )
        rows["fenced"] = f"{cause}; run `blockstore nbd forget {device.name}`"
    user = {"host": status.host, "server": status.server, "since": status.since}
    return {"in_use": user if status.in_use else None, "fenced": status.fenced}, rows
