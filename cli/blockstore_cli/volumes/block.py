"""`blockstore block …`: virtual disks: make, fill, read, snapshot, compare and delete them.

A device has one writer. `write`, `discard` and `resize` take it over: whoever wrote to it until then is
refused.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, BinaryIO, cast

import click

from blockstore.errors import InvalidRequest
from blockstore.ids import KiB
from blockstore_cli.address import parse_place
from blockstore_cli.doors.attach import attach, detach
from blockstore_cli.files.source_tree import open_source
from blockstore_cli.files.tree import regular_file
from blockstore_cli.output import Progress, answer, confirm, note, size
from blockstore_cli.settings import Noun, example, settings
from blockstore_cli.volumes.device_copying import (
    copy_from_file,
    copy_from_stream,
    copy_to_file,
    copy_to_stream,
)
from blockstore_cli.volumes.kinds import BLOCK
from blockstore_cli.volumes.verbs import add_verbs, make_volume, new_volume_options

SIZE_USUAL_MIN = 4 * KiB
"""One block of a disk: whoever asks for less probably left out the unit."""

UNITS = {"K": 1, "M": 2, "G": 3, "T": 4}


class Bytes(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.4
    """`4096`, `512M`, `10GiB`: units are powers of 1,024."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):  # a default
            return value
        text = str(value).strip().upper().removesuffix("B").removesuffix("I")
        unit = UNITS.get(text[-1:], 0)
        digits = text[:-1] if unit else text
        if not (digits.isascii() and digits.isdigit() and len(digits) <= 20):
            self.fail(f"{value!r} is no number of bytes; write it like 4096, 512M or 10GiB.", param, ctx)
        n_bytes: int = int(digits) << 10 * unit
        return n_bytes


BYTES = Bytes()


@click.group(cls=Noun)
def block() -> None:
    """Block devices: virtual disks that take the space of what was written to them."""


@block.command("create", epilog=example("blockstore block create vm1 20G --policy 'replicated(3)'"))
@click.argument("name")
@click.argument("n_bytes", metavar="SIZE", type=BYTES)
@new_volume_options
def create(name: str, n_bytes: int, policy: str, durability: str | None, exist_ok: bool) -> None:
    """Make a device of SIZE bytes, up to 64T; with --store at a new directory, the store in it."""
    made = make_volume(BLOCK, name, n_bytes, policy=policy, durability=durability, exist_ok=exist_ok)
    answer(
        {"name": made.name, "size_bytes": n_bytes, "policy": made.policy},
        f"Block device {made.name} is there, {size(n_bytes)}, {made.policy}.",
    )
    if n_bytes < SIZE_USUAL_MIN:
        note(
            "That is less than one block of a disk. "
            f"If you meant GiB: `blockstore block resize {name} {n_bytes}G`."
        )


@block.command("resize", epilog=example("blockstore block resize vm1 40G"))
@click.argument("name")
@click.argument("n_bytes", metavar="SIZE", type=BYTES)
@click.option("--yes", is_flag=True, help="Do not ask before cutting off data.")
def resize(name: str, n_bytes: int, yes: bool) -> None:
    """Make a device larger, or smaller: what is cut off is gone, save for snapshots.

    Whoever writes to it goes on while it grows. To make it smaller, it is taken over from them.
    """
    with settings().open() as store:
        device = store.block_device(name)
        former = device.size
        if not n_bytes:
            raise InvalidRequest(
                f"A device has one byte at least; `blockstore block delete {name}` deletes it."
            )
        if n_bytes < former:
            confirm(
                f"Cut block device {name!r} from {size(former)} to {size(n_bytes)}, and take it over from "
                "whoever writes to it",
                yes,
            )
            device = store.block_device(name, writable=True)
        device.resize(n_bytes)
    answer({"name": name, "size_bytes": n_bytes}, f"Block device {name} has {size(n_bytes)} now.")


@block.command("read", epilog=example("blockstore block read vm1@monday disk.img"))
@click.argument("source", metavar="DEVICE[@SNAPSHOT]")
@click.argument("target", metavar="[FILE|-]", default="-")
@click.option("--offset", type=BYTES, default=0, help="First byte wanted.")
@click.option("--length", type=BYTES, help="How many; left out, up to the end.")
def read(source: str, target: str, offset: int, length: int | None) -> None:
    """Write a device's bytes to a file, or to standard output. Where they are zeros the file has holes."""
    name, snapshot = _parse_device(source)
    with settings().open() as store:
        device = store.block_device(name)
        found = device.at(snapshot) if snapshot else device
        n_bytes = max(0, found.size - offset) if length is None else length
        _check_range(source, offset, n_bytes, found.size)
        if target == "-":
            copy_to_stream(found, offset, n_bytes, sys.stdout.buffer)
            return
        progress = Progress("read", 1, n_bytes)
        copy_to_file(found, offset, n_bytes, Path(target), progress)
        progress.end()
    answer({"name": name, "file": target, "bytes": n_bytes}, f"{target} is written, {size(n_bytes)}.")


@block.command("write", epilog=example("blockstore block write vm1 disk.img"))
@click.argument("name", metavar="DEVICE")
@click.argument("source", metavar="FILE|-")
@click.option("--offset", type=BYTES, default=0, help="Where the first byte goes.")
def write(name: str, source: str, offset: int) -> None:
    """Write a file, or standard input, to a device. When it returns, all is durable."""
    path = None if source == "-" else Path(source)
    if path is not None:
        regular_file(path)
    with settings().open() as store:
        found = store.block_device(name)  # before its writer is turned away
        n_bytes = path.stat().st_size if path is not None else 0
        if offset + n_bytes > found.size:
            raise InvalidRequest(
                f"{n_bytes:,} bytes at offset {offset:,} do not fit into {name}, which has {found.size:,}."
            )
        device = store.block_device(name, writable=True)
        progress = Progress("written", 1, n_bytes)
        if path is None:
            n_bytes = copy_from_stream(device, sys.stdin.buffer, offset)
        else:
            with open_source(path, progress) as file:
                n_bytes = copy_from_file(device, cast("BinaryIO", file), offset)
        progress.end()
    answer({"name": name, "offset": offset, "bytes": n_bytes}, f"{size(n_bytes)} are written to {name}.")


@block.command("discard", epilog=example("blockstore block discard vm1 --offset 1G --length 512M --yes"))
@click.argument("name", metavar="DEVICE")
@click.option("--offset", type=BYTES, required=True, help="First byte.")
@click.option("--length", type=BYTES, required=True, help="How many.")
@click.option("--yes", is_flag=True, help="Do not ask.")
def discard(name: str, offset: int, length: int, yes: bool) -> None:
    """Give back what a range takes; it reads as zeros afterwards."""
    with settings().open() as store:
        _check_range(name, offset, length, store.block_device(name).size)
        confirm(f"Discard {size(length)} of {name!r} at offset {offset:,}", yes)
        store.block_device(name, writable=True).discard(offset, length)
    answer({"name": name, "offset": offset, "bytes": length}, f"{size(length)} of {name} are discarded.")


@block.command(
    "diff", epilog=example("blockstore block diff vm1@monday", "blockstore block diff vm1@monday vm1@friday")
)
@click.argument("since", metavar="DEVICE@SNAPSHOT")
@click.argument("until", metavar="[DEVICE@SNAPSHOT]", default="")
def diff(since: str, until: str) -> None:
    """Name the ranges written and zeroed since a snapshot, up to another or up to now."""
    name, old = _parse_device(since)
    other, new = _parse_device(until) if until else (name, None)
    if not old or (until and not new):
        raise InvalidRequest("A diff begins at a snapshot: DEVICE@SNAPSHOT, and a second one or none.")
    if other != name:
        raise InvalidRequest(f"A diff is within one device; {name} and {other} are two.")
    totals = {"written": 0, "zeroed": 0}
    with settings().open() as store:
        for change in store.block_device(name).diff(old, new):
            totals[change.kind] += change.length
            answer(
                {"change": change.kind, "offset": change.offset, "length": change.length},
                f"{change.kind:8}{change.offset:>20,}{change.length:>20,}",
            )
    answer(
        {"written_bytes": totals["written"], "zeroed_bytes": totals["zeroed"]},
        f"{size(totals['written'])} written, {size(totals['zeroed'])} zeroed.",
    )


def _parse_device(text: str) -> tuple[str, str]:
    """`DEVICE[@SNAPSHOT]`."""
    place = parse_place(text)
    if place.name:
        raise InvalidRequest(f"{text!r} names an object; write DEVICE or DEVICE@SNAPSHOT.")
    return place.bucket, place.snapshot


def _check_range(what: str, offset: int, n_bytes: int, n_bytes_there: int) -> None:
    """Before a file is overwritten, or anybody is asked."""
    if offset > n_bytes_there:
        raise InvalidRequest(
            f"Offset {offset:,} lies past the end of {what}, which has {n_bytes_there:,} bytes."
        )
    if offset + n_bytes > n_bytes_there:
        raise InvalidRequest(
            f"{what} has {n_bytes_there:,} bytes; there are no {n_bytes:,} bytes at offset {offset:,}."
        )


add_verbs(block, BLOCK)
block.add_command(attach)
block.add_command(detach)
