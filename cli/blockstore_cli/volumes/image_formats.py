"""Recognizing disk images that must be converted before they are written to a device."""

from __future__ import annotations

import shlex
import sys
from contextlib import suppress
from pathlib import Path

from blockstore.formatting import escape_name
from blockstore_cli.output import print_notice

HEADER_BYTES = 32
_FORMATS = {b"QFI\xfb": "qcow2", b"KDMV": "VMDK", b"COWD": "VMDK", b"# Disk DescriptorFile": "VMDK"}


def warn_of_image_format(header: bytes, source: str) -> None:
    """Print a warning if `header` is the start of a disk image that is not raw."""
    for magic, name in _FORMATS.items():
        if header.startswith(magic):
            print_notice(
                f"Warning: the input is a {name} image. It is written unconverted, so a machine cannot use "
                "the device as a raw disk. To convert the image, run: qemu-img convert -O raw "
                f"{escape_name(shlex.quote('IMAGE' if source == '-' else source))} disk.raw"
            )


def peek_header(path: Path | None) -> bytes:
    """Return the first bytes of a file, or of standard input without consuming them."""
    with suppress(OSError):  # The copy reports the error.
        if path is not None:
            with path.open("rb") as file:
                return file.read(HEADER_BYTES)
        if peek := getattr(sys.stdin.buffer, "peek", None):
            return bytes(peek(HEADER_BYTES))
    return b""
