"""Recognizing disk images that must be converted before they are written to a device."""

from __future__ import annotations

import shlex
import sys
from contextlib import suppress
from pathlib import Path

from blockstore.errors import InvalidRequest
from blockstore.formatting import escape_name

HEADER_BYTES = 32
_FORMATS = {
    b"QFI\xfb": "qcow2", b"KDMV": "VMDK", b"COWD": "VMDK", b"# Disk DescriptorFile": "VMDK",
    b"vhdxfile": "VHDX", b"conectix": "VHD", b"<<< Oracle VM Virtual": "VDI", b"<<< QEMU VM Virtual": "VDI",
}  # fmt: skip


def check_raw_image(header: bytes, source: str) -> None:
    """Raise `InvalidRequest` if `header` is the start of a disk image that is not raw."""
    for magic, name in _FORMATS.items():
        if header.startswith(magic):
            error = InvalidRequest(
                f"The input is a {name} image, which a machine cannot use as a disk. Nothing was written."
            )
            image = escape_name(shlex.quote("IMAGE" if source == "-" else source))
            error.next_step = (
                f"Convert it with `qemu-img convert -O raw {image} disk.raw`, and write disk.raw. To store "
                "the image's own bytes, pass --unconverted."
            )
            raise error


def peek_header(path: Path | None) -> bytes:
    """Return the first bytes of a file, or of standard input without consuming them."""
    with suppress(OSError):  # The copy reports the error.
        if path is not None:
            with path.open("rb") as file:
                return file.read(HEADER_BYTES)
        if peek := getattr(sys.stdin.buffer, "peek", None):
            return bytes(peek(HEADER_BYTES))
    return b""
