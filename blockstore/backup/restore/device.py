"""Restoring a block device to a stream, a file, or a device whose current data may be lost or damaged."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Iterator
from itertools import chain
from pathlib import Path
from typing import BinaryIO

from blockstore.api.blocking_device import BlockDevice
from blockstore.backup.restore.plan import OnStep
from blockstore.backup.volume import BackupVolume
from blockstore.codec.checksum import crc32c
from blockstore.codec.messages import ANY, KeyWrite
from blockstore.config import OPERATION_SECONDS
from blockstore.devices.guards import fence_claim
from blockstore.errors import BlockStoreError, of_path
from blockstore.ids import KiB, MiB
from blockstore.models import block
from blockstore.sync.output_file import open_output

ZEROS = bytes(MiB)
HOLE_BYTES = 64 * KiB


def truncate_spans(spans: Iterator[tuple[int, bytes]], n_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Truncate the spans to the device size, since the last span may extend past the end."""
    for start, content in spans:
        if start < n_bytes:
            yield start, content[: n_bytes - start]


def write_to_stream(spans: Iterator[tuple[int, bytes]], n_bytes: int, out: BinaryIO) -> None:
    """Write the device sequentially, filling the gaps between spans with zeros."""
    position = 0
    for start, content in chain(spans, [(n_bytes, b"")]):
        while position < start:
            position += out.write(ZEROS[: start - position])
        out.write(content)
        position += len(content)


def write_to_file(spans: Iterator[tuple[int, bytes]], n_bytes: int, path: Path, on_progress: OnStep) -> None:
    """Write the device to a path. Long runs of zeros become holes, but only in a regular file."""
    try:
        with open_output(path, mode=0o600) as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):  # Seeking on a disk would leave old data.
                write_to_stream(spans, n_bytes, file)
                on_progress(0, n_bytes)
                return
            for start, content in spans:
                for offset in range(0, len(content), HOLE_BYTES):
                    piece = content[offset : offset + HOLE_BYTES]
                    if not ZEROS.startswith(piece):
                        file.seek(start + offset)
                        file.write(piece)
                on_progress(0, len(content))
            file.truncate(n_bytes)
    except BlockStoreError:
        raise
    except OSError as error:
        raise of_path(error, str(path)) from error


def prepare_overwrite(
    volume: BackupVolume, n_bytes: int, take_over: Callable[[], BlockDevice], *, force: bool
) -> BlockDevice:
    """Open an existing device with `take_over`, save it in a snapshot, and give it the backup's size.

    An unreadable header is replaced first. If a gateway uses the device, that requires `force` and fences it.
    """
    if not has_readable_header(volume):
        volume.run(lambda session: fence_claim(session, OPERATION_SECONDS, force=force))
        volume.take_safety_snapshot(time.time(), "before-restore")  # The old header may return.
        replace_header(volume)
    device = take_over()
    volume.take_safety_snapshot(time.time(), "before-restore")
    zero_unreadable_tail(volume, device, n_bytes)
    if device.size != n_bytes:
        device.resize(n_bytes)
    return device


def write_to_device(
    spans: Iterator[tuple[int, bytes]],
    n_bytes: int,
    volume: BackupVolume,
    device: BlockDevice,
    on_progress: OnStep,
) -> None:
    """Write the spans that are unreadable or differ, and zero the gaps between the spans."""
    position = 0
    for start, content in spans:
        device.write_zeroes(position, start - position)
        current = read_span(volume, start)
        if current is None or not current.startswith(content):
            device.write(start, content)
            on_progress(0, len(content))
        position = start + len(content)
    device.write_zeroes(position, n_bytes - position)


def read_span(volume: BackupVolume, offset: int) -> bytes | None:
    """Return the current content of the span at `offset`, or None if part of it cannot be read."""
    span = offset // block.SPAN_BYTES
    pages = volume.head(block.span_key(span), block.span_key(span + 1))
    ranges = [(entry.key, 0, entry.size) for page in pages for entry in page]
    content = bytearray(block.SPAN_BYTES)
    for (key, _, _), value in zip(ranges, volume.read_ranges(ranges), strict=True):
        if value is None:
            return None
        start = max(block.split_key(key)[1], 0) * block.BLOCK_BYTES  # The base sorts before its blocks.
        value = value or bytes(block.BLOCK_BYTES)
        content[start : start + len(value)] = value
    return bytes(content)


def has_readable_header(volume: BackupVolume) -> bool:
    """Return True if the header, which is needed to open the device, can be read."""
    return volume.read_ranges([(block.HEADER_KEY, 0, -1)]) != [None]


def replace_header(volume: BackupVolume) -> None:
    """Write a header with the largest size, so that the resize that must follow zeroes all excess data."""
    header = block.encode_header(block.DEVICE_BYTES_MAX)
    volume.change([KeyWrite(block.HEADER_KEY, b"", len(header), crc32c(header), ANY)], [header])


def zero_unreadable_tail(volume: BackupVolume, device: BlockDevice, size: int) -> None:
    """Zero the span in which a device of `size` bytes ends, if it is partial and unreadable.

    Writing part of a block reads it first, which would fail. The caller must then resize the device.
    """
    span, n_used = divmod(size, block.SPAN_BYTES)
    if n_used and read_span(volume, size) is None:
        device.resize((span + 1) * block.SPAN_BYTES)
        device.write_zeroes(span * block.SPAN_BYTES, block.SPAN_BYTES)
