"""The release number, which is also reported to peers."""

from __future__ import annotations

import re
from typing import Final

RELEASE: Final = "0.7.0"


def parse_release(release: str) -> tuple[int, ...]:
    """Return the numbers in a release string as a tuple for comparison."""
    # The length is bounded because `int` rejects very long numbers.
    return tuple(int(part) for part in re.findall(r"[0-9]{1,100}", release))
