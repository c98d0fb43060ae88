"""Detection of leaked file descriptors."""

from __future__ import annotations

import os
from contextlib import suppress


def list_descriptors() -> set[tuple[int, str]]:
    """Return the number and the target of each open descriptor.

    The garbage of earlier tests may close descriptors at any time. That could hide a leak from a count, but
    not from a comparison of these sets.
    """
    descriptors = set[tuple[int, str]]()
    for number in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # The descriptor of the listing itself is closed by now.
            descriptors.add((int(number), os.readlink(f"/proc/self/fd/{number}")))
    return descriptors
