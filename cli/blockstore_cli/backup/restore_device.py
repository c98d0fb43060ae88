"""Restoring a block device from a backup to a file, standard output or a device in the store."""

from __future__ import annotations

import os
import stat
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path
from typing import BinaryIO

import click

from blockstore.api.admin.stored_policy import pin_stored_domain
from blockstore.backup.histories import VersionFile
from blockstore.backup.pack_reader import UnreadableRange, read_device_size, read_device_spans
from blockstore.backup.repository import Repository
from blockstore.backup.restore.device import (
    has_readable_header,
    read_span,
    replace_header,
    zero_unreadable_tail,
)
from blockstore.backup.volume import BackupVolume
from blockstore.errors import Corrupt, of_path
from blockstore.formatting import format_size
from blockstore.ids import KiB, MiB
from blockstore_cli.address import is_object_address, parse_writable_address
from blockstore_cli.output import ProgressLine, confirm, print_notice, print_result
from blockstore_cli.settings import settings
from blockstore_cli.timestamps import format_timestamp
from blockstore_cli.volumes.device_guards import (
    check_claim,
    fence_gateway,
    fetch_status,
    open_unclaimed,
    report_fence,
)

ZEROS = bytes(MiB)
HOLE_BYTES = 64 * KiB

Write = Callable[[int, bytes], object]


def restore_device(
    repository: Repository, selected: VersionFile, target: str, dry_run: bool, yes: bool, force: bool
) -> None:
    """Restore a device backup to `target`, and report any ranges that could not be read."""
    version = selected.version
    with ThreadPoolExecutor(3) as pool:
        n_bytes = read_device_size(repository, version, pool)
        if dry_run:
            print_result(
                {"size_bytes": n_bytes},
                f"Would restore {version.name} ({format_size(n_bytes)}) as of "
                f"{format_timestamp(version.taken)}. Nothing was changed.",
            )
            return
        holes: list[UnreadableRange] = []
        spans = _truncate_spans(read_device_spans(repository, version, pool, holes), n_bytes)
        progress = ProgressLine("restored", 0, n_bytes)
        if target == "-":
            _write_to_stream(spans, n_bytes, sys.stdout.buffer)
            _report_holes(holes)
            return
        if is_object_address(target):
            name = parse_writable_address(target).bucket
            _write_to_device(spans, n_bytes, name, version.policy, yes, force, progress)
        else:
            _write_to_file(spans, n_bytes, Path(target), progress)
        progress.end()
    print_result(
        {"size_bytes": n_bytes, "written_bytes": progress.bytes},
        f"Restored {version.name} as of {format_timestamp(version.taken)}: {format_size(n_bytes)}, "
        f"of which {format_size(progress.bytes)} were written.",
    )
    _report_holes(holes)


def _report_holes(holes: list[UnreadableRange]) -> None:
    """Report each unreadable range, and exit with the code of Corrupt if there are any."""
    for hole in holes:
        print_notice(
            f"Wrote zeros in place of {hole.length:,} unreadable bytes at offset {hole.start:,}: "
            f"{hole.reason}"
        )
    if holes:
        click.get_current_context().exit(Corrupt.exit_code)


def _truncate_spans(spans: Iterator[tuple[int, bytes]], n_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Truncate the spans to the device size, since the last span may extend past the end."""
    for start, content in spans:
        if start < n_bytes:
            yield start, content[: n_bytes - start]


def _write_to_stream(spans: Iterator[tuple[int, bytes]], n_bytes: int, out: BinaryIO) -> None:
    """Write the device sequentially, filling the gaps between spans with zeros."""
    position = 0
    for start, content in chain(spans, [(n_bytes, b"")]):
        while position < start:
            position += out.write(ZEROS[: start - position])
        out.write(content)
        position += len(content)


def _write_to_file(
    spans: Iterator[tuple[int, bytes]], n_bytes: int, path: Path, progress: ProgressLine
) -> None:
    """Write the device to a path. Long runs of zeros become holes, but only in a regular file."""
    try:
        with path.open("wb") as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):  # Seeking on a disk would leave old data.
                _write_to_stream(spans, n_bytes, file)
                progress.advance(0, n_bytes)
                return
            for start, content in spans:
                for offset in range(0, len(content), HOLE_BYTES):
                    piece = content[offset : offset + HOLE_BYTES]
                    if not ZEROS.startswith(piece):
                        file.seek(start + offset)
                        file.write(piece)
                progress.advance(0, len(content))
            file.truncate(n_bytes)
    except OSError as error:
        raise of_path(error, str(path)) from error


def _write_to_device(
    spans: Iterator[tuple[int, bytes]],
    n_bytes: int,
    name: str,
    policy: str,
    yes: bool,
    force: bool,
    progress: ProgressLine,
) -> None:
    """Restore into a block device in the store, skipping spans that are readable and already match.

    A missing device is created. An existing device is saved in a snapshot first, and its current writer loses
    write access. If an NBD gateway is using it, it is refused unless `force` is set.
    """
    with settings().open() as store:
        views = {view.name: view for view in store.block_devices()}
        if name in views:
            volume = BackupVolume(store.bridge, views[name])
            warning = check_claim(name, fetch_status(volume), force)
            confirm(
                f"{warning}Block device {name} will be saved in a snapshot, and its current writer will lose "
                "write access. Overwrite the device",
                yes,
            )
            if not has_readable_header(volume):
                fence_gateway(volume, force)
                volume.take_safety_snapshot(time.time(), "before-restore")  # The old header may return.
                replace_header(volume)
            device = open_unclaimed(store, views[name], force)
            report_fence(device)
            volume.take_safety_snapshot(time.time(), "before-restore")
            zero_unreadable_tail(volume, device, n_bytes)
            if device.size != n_bytes:
                device.resize(n_bytes)
        else:
            device = store.create_block_device(
                name, n_bytes, policy=pin_stored_domain(policy, len(store.nodes()))
            )
            volume = BackupVolume(store.bridge, {view.name: view for view in store.block_devices()}[name])
        position = 0
        for start, content in spans:
            device.write_zeroes(position, start - position)
            current = read_span(volume, start)
            if current is None or not current.startswith(content):
                device.write(start, content)
                progress.advance(0, len(content))
            position = start + len(content)
        device.write_zeroes(position, n_bytes - position)
