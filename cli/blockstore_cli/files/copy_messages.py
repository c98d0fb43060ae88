"""Messages and checks that the copy commands share."""

from __future__ import annotations

import stat
from collections.abc import Sequence
from pathlib import Path

from blockstore.errors import InvalidRequest
from blockstore.sync.reporting import SkippedEntry

NAMES_SHOWN = 5

CHANGE_SYMBOLS = {"added": "+", "changed": "~", "removed": "-"}
"""The symbol printed before the name for each kind of change."""


def uncopyable_files_error(skipped: Sequence[SkippedEntry], n_copied: int) -> InvalidRequest:
    """Return the error that lists the files that cannot be copied, before anything has been copied."""
    first = "; ".join(f"{entry.name!r}: {entry.reason}" for entry in skipped[:NAMES_SHOWN])
    more = f"; and {len(skipped) - NAMES_SHOWN:,} more" if len(skipped) > NAMES_SHOWN else ""
    return InvalidRequest(
        f"{len(skipped):,} of {len(skipped) + n_copied:,} files cannot be copied ({first}{more}). Nothing "
        "was copied. Pass --skip to copy the rest."
    )


def format_deletion_prompt(names: Sequence[str]) -> str:
    """Return the confirmation prompt for deleting `names` from the target."""
    first = ", ".join(map(repr, names[:NAMES_SHOWN]))
    more = f" and {len(names) - NAMES_SHOWN:,} more" if len(names) > NAMES_SHOWN else ""
    return f"These files are not in the source: {first}{more}. Delete them from the target"


def check_regular_file(path: Path) -> int:
    """Return the size of a regular file. Raise InvalidRequest if the path is missing or of another type."""
    try:
        stat_result = path.stat()
    except OSError as error:
        raise InvalidRequest(f"{path} cannot be read: {error.strerror}.") from error
    if stat.S_ISDIR(stat_result.st_mode):
        raise InvalidRequest(f"{path} is a directory. Use `blockstore cp -r` to copy its contents.")
    if not stat.S_ISREG(stat_result.st_mode):
        raise InvalidRequest(f"{path} is not a regular file.")
    return stat_result.st_size
