"""`blockstore block`: the command group for block devices.

A device has one writer. `write`, `discard` and a shrinking `resize` take over the device, and the previous
writer loses write access. Without --force, they refuse a device that an NBD gateway is using.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, cast

import click

from blockstore.api.internal import view_of
from blockstore.api.sync.local_source import open_source
from blockstore.errors import BlockStoreError, InvalidRequest
from blockstore.formatting import format_size
from blockstore.ids import KiB
from blockstore_cli.address import parse_object_address
from blockstore_cli.files.copy_messages import check_regular_file
from blockstore_cli.gateways.attach import attach, detach
from blockstore_cli.output import ProgressLine, confirm, print_notice, print_result
from blockstore_cli.quantities import BYTES, DEVICE_SIZE
from blockstore_cli.settings import CommandGroup, example, settings
from blockstore_cli.volumes.common_commands import add_volume_commands, create_volume, new_volume_options
from blockstore_cli.volumes.device_copy import (
    copy_from_file,
    copy_from_stream,
    copy_to_file,
    copy_to_stream,
)
from blockstore_cli.volumes.device_guards import (
    check_claim,
    force_option,
    open_unclaimed,
    report_fence,
    warn_of_takeover,
)
from blockstore_cli.volumes.kinds import BLOCK

PLAUSIBLE_SIZE_MIN = 4 * KiB
"""One disk block. A smaller size probably lacks its unit."""


@click.group(cls=CommandGroup)
def block() -> None:
    """Manage block devices.

    A block device is a thin-provisioned virtual disk. It uses space only for the data written to it.
    """


@block.command("create", epilog=example("blockstore block create vm1 20G --policy 'replicated(3)'"))
@click.argument("name")
@click.argument("n_bytes", metavar="SIZE", type=DEVICE_SIZE)
@new_volume_options
def create(name: str, n_bytes: int, policy: str, durability: str | None, exist_ok: bool) -> None:
    """Create a block device.

    SIZE can be up to 64T. If --store is a missing or empty directory, an embedded store is created there
    first.
    """
    if exist_ok:
        with suppress(BlockStoreError), settings().open() as store:  # Neither has to exist yet.
            warn_of_takeover(store.block_device(name))
    device = create_volume(BLOCK, name, n_bytes, policy=policy, durability=durability, exist_ok=exist_ok)
    print_result(
        {"name": device.name, "size_bytes": n_bytes, "policy": device.policy},
        f"Block device {device.name} ({format_size(n_bytes)}) is ready, with storage policy {device.policy}.",
    )
    if n_bytes < PLAUSIBLE_SIZE_MIN:
        print_notice(
            "The device is smaller than one disk block. If you meant GiB, run `blockstore block resize "
            f"{name} {n_bytes}G`."
        )


@block.command("resize", epilog=example("blockstore block resize vm1 40G"))
@click.argument("name")
@click.argument("n_bytes", metavar="SIZE", type=DEVICE_SIZE)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation before shrinking the device.")
@force_option
def resize(name: str, n_bytes: int, yes: bool, force: bool) -> None:
    """Grow or shrink a block device.

    Growing does not interrupt the client that is writing to the device. Shrinking revokes that client's write
    access and discards the data past the new end. Snapshots are not affected. Without --force, a device that
    an NBD gateway is using is not shrunk.
    """
    with settings().open() as store:
        device = store.block_device(name)
        old_size = device.size
        if not n_bytes:
            raise InvalidRequest(
                "The size must be at least one byte. To delete the device, run `blockstore block delete "
                f"{name}`."
            )
        if n_bytes < min(old_size, PLAUSIBLE_SIZE_MIN):
            print_notice(f"A size without a unit is in bytes. For {n_bytes} GiB, the size is {n_bytes}G.")
        if n_bytes < old_size:
            warning = check_claim(name, device.claim_status(), force)
            confirm(
                f"{warning}Shrink block device {name!r} from {format_size(old_size)} to "
                f"{format_size(n_bytes)}, and revoke the write access of any client that uses it",
                yes,
            )
            device = open_unclaimed(store, view_of(device), force)
        device.resize(n_bytes)
        if n_bytes < old_size:
            report_fence(device)
    print_result(
        {"name": name, "size_bytes": n_bytes}, f"Resized block device {name} to {format_size(n_bytes)}."
    )


@block.command("read", epilog=example("blockstore block read vm1@monday disk.img"))
@click.argument("source", metavar="DEVICE[@SNAPSHOT]")
@click.argument("target", metavar="[FILE|-]", default="-")
@click.option("--offset", type=BYTES, default=0, help="Start reading at this byte offset.")
@click.option("--length", type=BYTES, help="Read this many bytes. By default, read to the end of the device.")
def read(source: str, target: str, offset: int, length: int | None) -> None:
    """Copy a block device to a file or standard output.

    The file is sparse: ranges of zeros take up no disk space.
    """
    name, snapshot = _parse_device(source)
    with settings().open() as store:
        device = store.block_device(name)
        reader = device.at(snapshot) if snapshot else device
        n_bytes = max(0, reader.size - offset) if length is None else length
        _check_range(source, offset, n_bytes, reader.size)
        if target == "-":
            copy_to_stream(reader, offset, n_bytes, sys.stdout.buffer)
            return
        progress = ProgressLine("read", 1, n_bytes)
        copy_to_file(reader, offset, n_bytes, Path(target), progress)
        progress.end()
    print_result(
        {"name": name, "file": target, "bytes": n_bytes}, f"Wrote {target} ({format_size(n_bytes)})."
    )


@block.command("write", epilog=example("blockstore block write vm1 disk.img"))
@click.argument("name", metavar="DEVICE")
@click.argument("source", metavar="FILE|-")
@click.option("--offset", type=BYTES, default=0, help="Start writing at this byte offset.")
@force_option
def write(name: str, source: str, offset: int, force: bool) -> None:
    """Write a file or standard input to a block device.

    The data is durable when the command returns. Any other client that is writing to the device loses write
    access. Without --force, a device that an NBD gateway is using is refused.
    """
    path = None if source == "-" else Path(source)
    if path is not None:
        check_regular_file(path)
    with settings().open() as store:
        reader = store.block_device(name)  # Check the size before taking over from the current writer.
        n_bytes = path.stat().st_size if path is not None else 0
        if offset + n_bytes > reader.size:
            raise InvalidRequest(
                f"{n_bytes:,} bytes at offset {offset:,} do not fit into {name}, which has {reader.size:,} "
                "bytes."
            )
        device = open_unclaimed(store, view_of(reader), force)
        report_fence(device)
        progress = ProgressLine("written", 1, n_bytes)
        if path is None:
            n_bytes = copy_from_stream(device, sys.stdin.buffer, offset)
        else:
            with open_source(path, progress) as file:
                n_bytes = copy_from_file(device, cast("BinaryIO", file), offset)
        progress.end()
    print_result(
        {"name": name, "offset": offset, "bytes": n_bytes}, f"Wrote {format_size(n_bytes)} to {name}."
    )


@block.command("discard", epilog=example("blockstore block discard vm1 --offset 1G --length 512M --yes"))
@click.argument("name", metavar="DEVICE")
@click.option("--offset", type=BYTES, required=True, help="Start at this byte offset.")
@click.option("--length", type=BYTES, required=True, help="Discard this many bytes.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@force_option
def discard(name: str, offset: int, length: int, yes: bool, force: bool) -> None:
    """Discard a range of a block device to free its space.

    The range reads as zeros afterward. Any other client that is writing to the device loses write access.
    Without --force, a device that an NBD gateway is using is refused.
    """
    with settings().open() as store:
        reader = store.block_device(name)
        _check_range(name, offset, length, reader.size)
        warning = check_claim(name, reader.claim_status(), force)
        confirm(f"{warning}Discard {format_size(length)} of {name!r} at offset {offset:,}", yes)
        device = open_unclaimed(store, view_of(reader), force)
        report_fence(device)
        device.discard(offset, length)
    print_result(
        {"name": name, "offset": offset, "bytes": length}, f"Discarded {format_size(length)} of {name}."
    )


@block.command(
    "diff", epilog=example("blockstore block diff vm1@monday", "blockstore block diff vm1@monday vm1@friday")
)
@click.argument("since", metavar="DEVICE@SNAPSHOT")
@click.argument("until", metavar="[DEVICE@SNAPSHOT]", default="")
def diff(since: str, until: str) -> None:
    """List the ranges written or zeroed since a snapshot.

    Compares the snapshot with a second snapshot, or with the current state.
    """
    name, old = _parse_device(since)
    until_device, new = _parse_device(until) if until else (name, None)
    if not old or (until and not new):
        raise InvalidRequest(
            "`block diff` needs a snapshot in each argument. Use the form DEVICE@SNAPSHOT, such as "
            "vm1@monday."
        )
    if until_device != name:
        raise InvalidRequest(
            f"Cannot compare {name} with {until_device}. Both snapshots must belong to the same block device."
        )
    totals = {"written": 0, "zeroed": 0}
    with settings().open() as store:
        device = store.block_device(name)
        old_size, new_size = device.at(old).size, (device.at(new) if new else device).size
        for change in device.diff(old, new):
            totals[change.kind] += change.length
            print_result(
                {"change": change.kind, "offset": change.offset, "length": change.length},
                f"{change.kind:8}{change.offset:>20,}{change.length:>20,}",
            )
    summary = f"{format_size(totals['written'])} written, {format_size(totals['zeroed'])} zeroed."
    if new_size != old_size:
        summary += (
            f" The device {'grew' if new_size > old_size else 'shrank'} from {format_size(old_size)} to "
            f"{format_size(new_size)} (by {abs(new_size - old_size):,} bytes)."
        )
    print_result({"written_bytes": totals["written"], "zeroed_bytes": totals["zeroed"]}, summary)


def _parse_device(text: str) -> tuple[str, str]:
    """Parse `DEVICE[@SNAPSHOT]` into its two names."""
    address = parse_object_address(text)
    if address.name:
        raise InvalidRequest(
            f"{text!r} refers to an object, not a block device. Use the form DEVICE or DEVICE@SNAPSHOT."
        )
    return address.bucket, address.snapshot


def _check_range(name: str, offset: int, n_bytes: int, device_bytes: int) -> None:
    """Raise InvalidRequest if the range exceeds the device.

    Call this before prompting or overwriting a file.
    """
    if offset > device_bytes:
        raise InvalidRequest(
            f"Offset {offset:,} is past the end of {name}, which has {device_bytes:,} bytes."
        )
    if offset + n_bytes > device_bytes:
        raise InvalidRequest(
            f"The {n_bytes:,}-byte range at offset {offset:,} extends past the end of {name}, which has "
            f"{device_bytes:,} bytes."
        )


add_volume_commands(block, BLOCK)
block.add_command(attach)
block.add_command(detach)
