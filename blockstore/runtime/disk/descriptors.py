"""Closing descriptors where an error must not interrupt the caller."""

from __future__ import annotations

import os
from contextlib import suppress


def close_quietly(fd: int) -> None:
    """Close a descriptor that has no unsynced writes of value.

    Linux releases it even if `close(2)` fails. The error concerns earlier writes, whose sync reports it too.
    """
    with suppress(OSError):
        os.close(fd)
